package grpcapi

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/audit"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard/access"
)

// A request gets an audit entry in any of three cases:
//
//   - The log's level includes the request. A forced lock release counts as audit.LevelAdmin, and a repetition (see
//     repeatedCalls) as audit.LevelAll.
//   - The request was denied. Entries for failed logins are rate-limited per address, except on an open Batch stream.
//   - It touches an audited key, that is, a key for which every request by this user is logged.
//
// The third case needs the request's keys (its callTarget). Collecting them allocates, so entryForCall and logBatch first
// return early if the other cases do not apply and the user has no audited keys.

// Auditor writes an audit log entry for each request or stream message. Its interceptors run before the authenticator's so
// that denied requests are logged too. It is nil on a node without an audit log.
type Auditor struct {
	log           *audit.Log
	auth          *authz.Authenticator
	now           func() time.Time
	failedLogins  failedLoginLimiter
	repeatedCalls repeatedCalls
}

// NewAuditor returns an Auditor that writes to log, or nil if log is nil.
func NewAuditor(log *audit.Log, auth *authz.Authenticator, now func() time.Time) *Auditor {
	if log == nil {
		return nil
	}
	return &Auditor{log: log, auth: auth, now: now}
}

// permissionChangeLogTimeout bounds how long a permission change waits for its audit entry to be written.
const permissionChangeLogTimeout = 5 * time.Second

func (a *Auditor) interceptUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	start := time.Now()
	ctx = a.auth.WithLogin(ctx) // the authenticator reuses this login
	resp, err := handler(ctx, req)

	entry := a.entryForCall(ctx, info.FullMethod, req, err, start)
	if entry == nil {
		return resp, err
	}

	if r, ok := resp.(interface{ GetRevision() uint64 }); ok && err == nil {
		entry.Revision = r.GetRevision()
	}
	if changed, ok := resp.(*kvdpb.ChangeAccessResponse); ok && err == nil {
		a.logChange(ctx, entry, changed)
	} else {
		a.log.Add(entry)
	}
	return resp, err
}

// logChange writes the audit entry of a permission change before the response is sent. If that fails, the response says
// so, and the change remains in force: a full disk must not keep a stolen token valid.
func (a *Auditor) logChange(ctx context.Context, e *audit.Entry, resp *kvdpb.ChangeAccessResponse) {
	if resp.TokenId != "" {
		e.Description += " " + resp.TokenId
	}
	ctx, cancel := context.WithTimeout(ctx, permissionChangeLogTimeout)
	defer cancel()
	if err := a.log.AddAndWait(ctx, e); err != nil {
		resp.Notes = append(resp.Notes, fmt.Sprintf("this change may be missing from the node's audit log: %v", err))
	}
}

func (a *Auditor) interceptStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	s := &auditedStream{
		ServerStream: ss,
		ctx:          a.auth.WithLogin(ss.Context()),
		auditor:      a,
		method:       info.FullMethod,
		startTime:    time.Now(),
		lineWritten:  info.IsClientStream, // each message is logged separately
	}
	err := handler(srv, s)
	if !s.lineWritten || isDenial(auditResultOf(err)) {
		s.writeLine(err)
	}
	return err
}

// auditedStream is a streaming RPC, which may last for days. Its entry is written with the first response. If the stream
// is denied later, it gets another entry.
type auditedStream struct {
	grpc.ServerStream
	ctx         context.Context //nolint:containedctx // scoped to the stream
	auditor     *Auditor
	method      string
	startTime   time.Time
	req         any
	lineWritten bool
}

func (s *auditedStream) Context() context.Context { return s.ctx }

func (s *auditedStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil && !s.lineWritten {
		s.req = m
	}
	return err
}

func (s *auditedStream) SendMsg(m any) error {
	if !s.lineWritten {
		s.lineWritten = true
		s.writeLine(nil)
	}
	return s.ServerStream.SendMsg(m)
}

func (s *auditedStream) writeLine(err error) {
	if e := s.auditor.entryForCall(s.ctx, s.method, s.req, err, s.startTime); e != nil {
		s.auditor.log.Add(e)
	}
}

// entryForCall returns the audit entry for a request, or nil if it needs none.
func (a *Auditor) entryForCall(ctx context.Context, method string, req any, err error, start time.Time) *audit.Entry {
	level, known := authz.AuditLevel(method)
	if lock, ok := req.(*kvdpb.LockRequest); ok && isForcedRelease(lock.Op) {
		level = audit.LevelAdmin
	}
	caller := a.caller(ctx)
	result := auditResultOf(err)
	if a.repeatedCalls.isRepetition(method, caller, req, result, a.now()) {
		level = audit.LevelAll
	}

	wanted := (known && a.log.Enabled(level)) || isDenial(result)
	if !wanted && !hasAuditedKeys(caller.User()) {
		return nil
	}
	target := targetOfRequest(req)
	if !wanted && !target.isAudited(caller.User()) {
		return nil
	}

	skippedNote := ""
	if result == resultUnauthenticated {
		note, ok := a.failedLogins.allow(caller.Addr(), a.now())
		if !ok {
			return nil
		}
		skippedNote = note
	}

	e := a.newEntry(caller, authz.CallName(method), target.op, result, start)
	e.Description = target.description
	if result == resultUnauthenticated {
		e.Description = status.Convert(err).Message() + skippedNote // says why the login failed
	}
	e.AddKeys(target.keys, target.ranges)
	return e
}

// newEntry returns an entry without keys.
func (a *Auditor) newEntry(c *authz.Caller, call, op, result string, start time.Time) *audit.Entry {
	return &audit.Entry{
		Time:       a.now(),
		User:       c.Name(),
		Credential: c.AuditCredential(),
		CallerAddr: c.Addr(),
		Call:       call,
		Op:         op,
		Result:     result,
		AllKeys:    a.log.Enabled(audit.LevelWrite),
		Duration:   time.Since(start),
	}
}

// caller identifies the caller, even while authentication is disabled.
func (a *Auditor) caller(ctx context.Context) *authz.Caller {
	return a.auth.Login(ctx).AuditedCaller()
}

// logWatch writes the entry for a new watch, which the node may have rejected.
func (a *Auditor) logWatch(ctx context.Context, create *kvdpb.WatchCreate, err *kvdpb.Error, start time.Time) {
	if a == nil {
		return
	}
	var statusErr error
	if err != nil {
		statusErr = apierr.StatusOf(err)
	}
	if e := a.entryForCall(ctx, kvdpb.KV_Watch_FullMethodName, create, statusErr, start); e != nil {
		a.log.Add(e)
	}
}

// logBatch logs a Batch message. Operations of the same kind with the same result share one entry.
func (a *Auditor) logBatch(ctx context.Context, req *kvdpb.BatchRequest, resp *kvdpb.BatchResponse, start time.Time) {
	if a == nil {
		return
	}

	c := a.caller(ctx)
	var entries []*audit.Entry
	add := func(level audit.Level, opErr *kvdpb.Error, rev uint64, getTarget func() callTarget) {
		if resp.Error != nil {
			opErr = resp.Error
		}
		result := auditResultOfError(opErr)
		wanted := a.log.Enabled(level) || isDenial(result)
		if !wanted && !hasAuditedKeys(c.User()) {
			return
		}
		target := getTarget()
		if !wanted && !target.isAudited(c.User()) {
			return
		}

		i := slices.IndexFunc(entries, func(e *audit.Entry) bool { return e.Op == target.op && e.Result == result })
		if i < 0 {
			i = len(entries)
			entries = append(entries, a.newEntry(c, "Batch", target.op, result, start))
		}
		entries[i].AddKeys(target.keys, target.ranges)
		entries[i].Revision = max(entries[i].Revision, rev)
	}

	for i, w := range req.Writes {
		level := audit.LevelWrite
		if isForcedRelease(w.GetLock()) {
			level = audit.LevelAdmin
		}
		var res *kvdpb.WriteResult
		if i < len(resp.Writes) {
			res = resp.Writes[i]
		}
		add(level, res.GetError(), res.GetRevision(), func() callTarget { return targetOfWrite(w) })
	}

	for i, g := range req.Gets {
		var opErr *kvdpb.Error
		if i < len(resp.Gets) {
			opErr = resp.Gets[i].GetError()
		}
		add(audit.LevelAll, opErr, 0, func() callTarget { return callTarget{op: "get", keys: [][]byte{g.Key}} })
	}

	for i, op := range req.Reads {
		var opErr *kvdpb.Error
		if i < len(resp.Reads) {
			opErr = resp.Reads[i].GetError()
		}
		add(audit.LevelAll, opErr, 0, func() callTarget { return targetOfRead(op) })
	}

	for i := range req.KeepAlive {
		var opErr *kvdpb.Error
		if i < len(resp.Kept) {
			opErr = resp.Kept[i].GetError()
		}
		add(audit.LevelAll, opErr, 0, func() callTarget { return callTarget{op: "keep-alive"} })
	}

	for _, e := range entries {
		a.log.Add(e)
	}
}

// Audit results of requests that were denied.
const (
	resultDenied          = "denied"
	resultUnauthenticated = "unauthenticated"
)

func isDenial(result string) bool { return result == resultDenied || result == resultUnauthenticated }

// auditResultOf returns the audit result of a request: "ok", or the reason of its error.
func auditResultOf(err error) string {
	if err == nil {
		return "ok"
	}
	if apiErr := apierr.Find(err); apiErr != nil {
		return auditResultOfError(apiErr.Proto)
	}
	return strings.ToLower(status.Code(err).String())
}

func auditResultOfError(e *kvdpb.Error) string {
	if e == nil {
		return "ok"
	}
	return strings.ToLower(strings.TrimPrefix(e.Reason.String(), "REASON_"))
}

// hasAuditedKeys reports whether there are keys for which every request by u is logged.
func hasAuditedKeys(u *access.User) bool {
	return u != nil && u.IsAnyAudited(nil /* start */, nil /* end */)
}

// isAudited reports whether the target includes a key for which every request by u is logged.
func (t *callTarget) isAudited(u *access.User) bool {
	if u == nil {
		return false
	}
	isRangeAudited := func(r [2][]byte) bool { return u.IsAnyAudited(r[0], r[1]) }
	return slices.ContainsFunc(t.keys, u.IsAudited) || slices.ContainsFunc(t.ranges, isRangeAudited)
}
