package authz

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/relaypb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/replica"
)

// Each node checks requests against its own copy of the rules (users, roles and tokens). A permission may be revoked after
// a request was authorized but before it takes effect. Each kind of request closes that gap in its own way:
//
//   - A write carries the revision of the rules, and is rejected before it enters the log if there are newer ones: see
//     NewCallContext.
//   - A unary read is authorized and executed again if the rules changed while it ran: see InterceptUnary.
//   - A long-lived stream is reauthorized after each change: see longrequests.go.
//
// The methods for diagnosing and recovering a cluster without a quorum cannot wait for newer rules, and use the cached
// ones for every caller that these can identify.

// Authenticator identifies the caller of a request before any handler sees it. A request is authorized only on the node
// that receives it from the client. Other nodes and the state machine do not check it again.
type Authenticator struct {
	rules              RuleSource
	now                func() time.Time
	callerRecords      *callerRecords
	authorizedRequests longRequests
}

// RuleSource provides the access control rules.
type RuleSource interface {
	// CurrentRules returns the newest rules that the node knows to exist. It waits until the node has them.
	CurrentRules(ctx context.Context) (*access.Rules, error)
	// CachedRules returns the newest rules that the node has.
	CachedRules() *access.Rules
	// MayForward reports whether the holder of a node certificate may act on behalf of users. gateway is set if it has
	// identified itself as a gateway of that node.
	MayForward(node string, gateway bool) bool
}

// New returns a node's authenticator. now is the wall clock by which tokens expire.
func New(rules RuleSource, now func() time.Time) *Authenticator {
	return &Authenticator{rules: rules, now: now, callerRecords: &callerRecords{startTime: now()}}
}

// Caller identifies the client of a request by the newest rules. While authentication is disabled, every caller is unrestricted.
func (a *Authenticator) Caller(ctx context.Context) *Caller {
	rules, err := a.rules.CurrentRules(ctx)
	switch {
	case err != nil:
		if l := a.Login(ctx); l.socketUser == "" {
			return &Caller{login: l, loginErr: &apierr.Error{Proto: apierr.Convert(err)}}
		}
		// The admin socket is the last resort, so it works even without the newest rules.
		return a.Login(ctx).callerByRules(a.rules.CachedRules())
	case rules.AuthMode() != kvdpb.AccessState_RIGHTS_OFF:
		return a.Login(ctx).enforcedCaller(rules)
	case rules.ReadOnly():
		return a.Login(ctx).bannedCaller(rules)
	default:
		return unrestrictedCaller
	}
}

// LocalCaller identifies the client of a request by the node's cached rules. It serves operators of a cluster that has
// lost quorum and so cannot tell whether there are newer rules.
func (a *Authenticator) LocalCaller(ctx context.Context) *Caller {
	caller := a.cachedCaller(ctx)

	// Outdated rules cannot tell an invalid token from a new one. Caller then waits, or returns an error that clients retry elsewhere.
	isRejected := caller.loginErr != nil && !caller.onlyCountsDenials && caller.rules != access.Pending
	if isRejected {
		return a.Caller(ctx)
	}
	return caller
}

func (a *Authenticator) cachedCaller(ctx context.Context) *Caller {
	rules := a.rules.CachedRules()
	if rules.AuthMode() == kvdpb.AccessState_RIGHTS_OFF {
		return unrestrictedCaller
	}
	return a.Login(ctx).callerByRules(rules)
}

const (
	// healthServicePrefix is the prefix of the health methods. They are unauthenticated, because probes have no credentials.
	healthServicePrefix = "/grpc.health."
	// recoveryServicePrefix is the prefix of the methods for clusters without a majority.
	recoveryServicePrefix = "/kvd.v1.Recovery/"
)

// authenticate rejects unauthenticated requests. The handler checks all other permissions. It returns the request's
// context and the caller.
func (a *Authenticator) authenticate(ctx context.Context, method string) (context.Context, *Caller, error) {
	if strings.HasPrefix(method, healthServicePrefix) {
		return ctx, unrestrictedCaller, nil
	}

	ctx, _ = a.NewCallContext(ctx, stopsOnNewPermissions(method))
	identify := a.Caller
	if worksWithoutMajority(method) {
		identify = a.LocalCaller
	}
	c := identify(ctx)

	if a.mustAwaitRestore(ctx, c, method) {
		return ctx, c, apierr.StatusOf(ErrAwaitingRestore.Proto)
	}
	if c.login == nil { // authentication is disabled
		return ctx, c, nil
	}

	err := c.RequireLoginUnlessObserving().Err()
	if method == kvdpb.Access_WhoAmI_FullMethodName && c.loginErr == nil {
		err = nil // WhoAmI also serves unauthenticated callers
	}
	if err != nil {
		return ctx, c, apierr.StatusOf(apierr.Find(err).Proto)
	}
	return context.WithValue(ctx, loginKey{}, c.login), c, nil
}

// Verify returns a gRPC status if authentication is enabled and the credentials are missing or invalid. It waits for newer
// rules only before a rejection, so the request must still be authorized. The returned context carries the login.
func (l *Login) Verify(ctx context.Context) (context.Context, error) {
	ctx = context.WithValue(ctx, loginKey{}, l)
	if c := l.auth.cachedCaller(ctx); c.HasLogin() || c.onlyCountsDenials {
		return ctx, nil
	}
	if err := l.auth.Caller(ctx).RequireLoginUnlessObserving().Err(); err != nil {
		return ctx, apierr.StatusOf(apierr.Find(err).Proto)
	}
	return ctx, nil
}

// NewCallContext returns the context for a call or a message.
//
// A write carries the revision that the rules had before its caller was authorized. If there are newer rules when the
// write is about to enter the log, the shard rejects it, and the client retries. The admin socket needs no permissions,
// and works even if the node cannot fetch the latest ones.
func (a *Authenticator) NewCallContext(ctx context.Context, writes bool) (context.Context, *replica.Call) {
	rules := a.rules.CachedRules()
	l := a.Login(ctx)
	call := &replica.Call{User: l.fairShareKey(rules), PermissionsRevision: replica.InternalPermissionsRevision}
	if writes && l.socketUser == "" {
		call.PermissionsRevision = rules.Revision()
	}
	return replica.WithCall(ctx, call), call
}

// worksWithoutMajority reports whether a method has to work in a cluster without a majority. GetMap and relays do, because
// clients need them to call any other method.
func worksWithoutMajority(method string) bool {
	switch method {
	case relaypb.Relay_Connect_FullMethodName,
		kvdpb.Cluster_NodeStatus_FullMethodName,
		kvdpb.Cluster_GetMap_FullMethodName,
		kvdpb.Cluster_GetSamples_FullMethodName,
		kvdpb.Cluster_GetTop_FullMethodName:
		return true
	}
	return strings.HasPrefix(method, recoveryServicePrefix)
}

// IsRepeatable reports whether a method only reads data, so that it can be executed twice.
func IsRepeatable(method string) bool {
	// A second execution would discard the consumer's wakeup. The wait ends by itself when its permission is revoked.
	if method == kvdpb.Queue_Await_FullMethodName {
		return false
	}
	return !IsMutating(method) && !worksWithoutMajority(method) && !strings.HasPrefix(method, healthServicePrefix)
}

// InterceptUnary authenticates and executes a request. A read is executed again if the rules have changed meanwhile: a
// leader that was partitioned may receive newer rules only when it confirms its leadership, and by then it has authorized
// the request.
func (a *Authenticator) InterceptUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	ended := a.recordPlaintext(ctx, false /* stream */)
	defer ended()

	for {
		callCtx, caller, err := a.authenticate(ctx, info.FullMethod)
		if err != nil {
			return nil, err
		}
		resp, err := handler(callCtx, req)
		if err != nil || !IsRepeatable(info.FullMethod) {
			return resp, err
		}
		// A Login caches its Caller, so the same pointer means that the authorization still holds.
		if a.Caller(callCtx) == caller {
			return resp, nil
		}
	}
}

// InterceptStream authenticates and executes a streaming call.
func (a *Authenticator) InterceptStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	ended := a.recordPlaintext(ss.Context(), true /* stream */)
	defer ended()

	ctx, _, err := a.authenticate(ss.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	if info.IsClientStream { // authentication may be enabled while the stream is open
		ctx = a.WithLogin(ctx)
	}
	if ctx == ss.Context() {
		return handler(srv, ss)
	}
	return handler(srv, StreamWithContext{ss, ctx})
}

// StreamWithContext overrides the context of a grpc.ServerStream.
type StreamWithContext struct {
	grpc.ServerStream
	Ctx context.Context //nolint:containedctx // a grpc.ServerStream has one, too
}

// Context implements grpc.ServerStream.
func (s StreamWithContext) Context() context.Context { return s.Ctx }
