package server

import (
	"fmt"

	"github.com/kvd-io/kvd/server/audit"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
)

// openAudit opens the node's audit log, if one is configured. The error is a *ConfigError.
func (n *Node) openAudit() error {
	level, _ := audit.ParseLevel(n.cfg.AuditLevel) // Validate has checked it
	log, err := audit.Open(audit.Config{
		Path:    n.cfg.AuditLog,
		Level:   level,
		Node:    n.cfg.Name,
		Now:     n.cfg.WallClock,
		Logger:  n.log,
		Metrics: n.cfg.Registry,
	})
	if err != nil {
		return configErrorf("audit-log", "%v", err)
	}

	n.auditLog.Store(log)
	n.auditor.Store(grpcapi.NewAuditor(log, n.auth, n.cfg.WallClock))
	return nil
}

// auditWarning returns why the audit log cannot be written now, or nil.
func (n *Node) auditWarning() error {
	if err := n.auditLog.Load().Err(); err != nil {
		return fmt.Errorf("the audit log cannot be written: %w", err)
	}
	return nil
}
