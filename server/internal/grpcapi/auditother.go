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

// This file audits the requests that a node serves outside its gRPC services.

// LogPage logs a request for an HTTP page that requires a grant. denial is nil if the caller holds the grant. The entry
// records the route pattern, because the path is arbitrary client input.
func (a *Auditor) LogPage(r *http.Request, grant kvdpb.Grant_Kind, denial error) {
	level := audit.LevelAll
	result := auditResultOf(denial)
	if grant == kvdpb.Grant_KIND_OPERATE {
		level = audit.LevelAdmin
	}
	if a == nil {
		return
	}
	if !a.log.Enabled(level) && !isDenial(result) {
		return
	}

	e := &audit.Entry{
		Time:       a.now(),
		CallerAddr: r.RemoteAddr,
		Call:       r.Pattern,
		Result:     result,
	}
	if denial != nil {
		note, ok := a.failedLogins.allow(r.RemoteAddr, e.Time)
		if !ok {
			return
		}
		e.Description = strings.TrimSpace(note)
	}
	if c := a.auth.HTTPCaller(r); c != nil {
		e.User = c.Name()
		e.Credential = c.AuditCredential()
	}
	a.log.Add(e)
}

// LogGatewayRead logs a read that a gateway serves from its own memory.
func (a *Auditor) LogGatewayRead(c *authz.Caller, call, op string, denied bool, keys []string) {
	isAudited := func(key string) bool { return c.User() != nil && c.User().IsAudited([]byte(key)) }
	wanted := denied || a.log.Enabled(audit.LevelAll) || slices.ContainsFunc(keys, isAudited)
	if !wanted {
		return
	}

	e := a.newEntry(c, call, op, auditResultOf(nil), time.Now())
	e.Keys = keys
	if denied {
		e.Result = resultDenied
	}
	unauthenticated := denied && !c.OnlyCountsDenials() && !c.HasLogin()
	if unauthenticated {
		note, ok := a.failedLogins.allow(c.Addr(), e.Time)
		if !ok {
			return
		}
		e.Result = resultUnauthenticated
		e.Description = strings.TrimSpace(note)
	}
	a.log.Add(e)
}
