package grpcapi

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/audit"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// This file audits the requests that a node serves without its gRPC services.

// LogPage writes the line for a page of the HTTP port that requires a grant. denial is nil if the caller has the grant.
// The line names the pattern of the page, because its path may be anything.
func (a *Auditor) LogPage(r *http.Request, grant kvdpb.Grant_Kind, denial error) {
	level, result := audit.LevelAll, auditResultOf(denial)
	if grant == kvdpb.Grant_KIND_OPERATE {
		level = audit.LevelAdmin
	}
	if a == nil || (!a.log.Enabled(level) && !isDenial(result)) {
		return
	}

	e := &audit.Entry{Time: a.now(), CallerAddr: r.RemoteAddr, Call: r.Pattern, Result: result}
	if denial != nil {
		note, ok := a.failedLogins.allow(r.RemoteAddr, e.Time)
		if !ok {
			return
		}
		e.Description = strings.TrimSpace(note)
	}
	if c := a.auth.HTTPCaller(r); c != nil {
		e.User, e.Credential = c.Name(), c.AuditCredential()
	}
	a.log.Add(e)
}

// LogGatewayRead writes the line for a read that a gateway serves from its own memory.
func (a *Auditor) LogGatewayRead(c *authz.Caller, call, op string, denied bool, keys []string) {
	isAudited := func(key string) bool { return c.User() != nil && c.User().IsAudited([]byte(key)) }
	if !denied && !a.log.Enabled(audit.LevelAll) && !slices.ContainsFunc(keys, isAudited) {
		return
	}

	e := a.newEntry(c, call, op, auditResultOf(nil), time.Now())
	e.Keys = keys
	if denied {
		e.Result = resultDenied
	}
	if denied && !c.OnlyCountsDenials() && !c.HasLogin() {
		note, ok := a.failedLogins.allow(c.Addr(), e.Time)
		if !ok {
			return
		}
		e.Result, e.Description = resultUnauthenticated, strings.TrimSpace(note)
	}
	a.log.Add(e)
}
