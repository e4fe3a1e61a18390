package server

import (
	"fmt"
	"net/http"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/audit"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
)

// openAudit opens the node's audit log, if it is to have one. The error is a *ConfigError.
func (n *Node) openAudit() error {
	level, _ := audit.ParseLevel(n.cfg.AuditLevel) // Validate has checked it
	log, err := audit.Open(audit.Config{
		Path: n.cfg.AuditLog, Level: level, Node: n.cfg.Name, Now: n.cfg.WallClock, Logger: n.log, Metrics: n.cfg.Registry,
	})
	if err != nil {
		return configErrorf("audit-log", "%v", err)
	}
	n.auditLog.Store(log)
	return nil
}

// auditWarning returns why the audit log cannot be written now, or nil.
func (n *Node) auditWarning() error {
	if err := n.auditLog.Load().Err(); err != nil {
		return fmt.Errorf("the audit log cannot be written: %w", err)
	}
	return nil
}

// auditPage writes the line for a page of the HTTP port that requires a grant. denial is nil if the caller has the grant.
// The line names the pattern of the page, because its path may be anything.
func (n *Node) auditPage(r *http.Request, grant kvdpb.Grant_Kind, denial error) {
	level, result := audit.LevelAll, grpcapi.AuditResultOf(denial)
	if grant == kvdpb.Grant_KIND_OPERATE {
		level = audit.LevelAdmin
	}
	log := n.auditLog.Load()
	if !log.Enabled(level) && !grpcapi.IsDenial(result) {
		return
	}
	e := &audit.Entry{Time: n.cfg.WallClock(), CallerAddr: r.RemoteAddr, Call: r.Pattern, Result: result}
	if denial != nil {
		note, ok := n.auth.FailedLogins.Allow(r.RemoteAddr, e.Time)
		if !ok {
			return
		}
		e.Description = strings.TrimSpace(note)
	}
	if c := n.auth.HTTPCaller(r); c != nil {
		e.User, e.Credential = c.Name(), grpcapi.AuditCredential(c)
	}
	log.Add(e)
}
