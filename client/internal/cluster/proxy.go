package cluster

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A proxy sends the requests of many users with one routing table and one connection per node. The identity travels in the
// metadata of each RPC and stream. The proxy itself is anonymous, so a request that has lost
// its user gains no permissions.

const (
	// proxyAddr is the default client address. Without a client address, nodes would mistake the proxy's certificate for the
	// user's.
	proxyAddr = "localhost"
	// A user's gets are batched after maxOccasionalGets in a row, each within occasionalGetGap of the previous one.
	maxOccasionalGets = 8
	occasionalGetGap  = 100 * time.Millisecond
)

// ProxyNode is the node in which a proxy runs.
type ProxyNode interface {
	// InternalUser returns a user on whose behalf the node may request the cluster map, or "" if that needs no credentials.
	// ok is false if the node has no identity that its peers accept.
	InternalUser() (user string, ok bool)
	// LocalMap returns the node's complete cluster map, and the leaders that it knows.
	LocalMap() *kvdpb.GetMapResponse
}

// forwardedUser is a user of a proxy.
type forwardedUser struct {
	login      *login
	lastGet    atomic.Int64 // time of the last get, in nanoseconds since Cluster.started
	recentGets atomic.Int64
}

// userKey is the context key for the login of a proxy's user. It names the proxy, because a context may reach other clients.
type userKey struct{ proxy *Cluster }

// NewProxy returns a proxy Cluster. Use ForUser to send requests through it.
func NewProxy(node ProxyNode, cfg Config, errs ErrorConstructors) (*Cluster, error) {
	return open(cfg, errs, nil /* lookupHost */, node)
}

// ForUser returns a view of the proxy for a user, identified by name or token. from is the user's address. The view has
// its own streams and admission limits.
func (c *Cluster) ForUser(user, from, token string, maintainsStandby bool) *Cluster {
	l := newLoginFor(user, cmp.Or(from, proxyAddr), token)
	l.metadata = append(l.metadata, gatewayKey, "true")
	if maintainsStandby {
		l.metadata = append(l.metadata, maintainsStandbyKey, "true")
	}

	view := &Cluster{
		sharedState: c.sharedState,
		admission:   newAdmission(c.cfg.MaxPending, c.cfg.MaxPendingBytes),
		forwarded:   &forwardedUser{login: l},
	}
	view.admission.parent = c.admission
	view.lifetime, view.endLifetime = context.WithCancel(view.WithUser(c.ctx))
	return view
}

// WithUser returns a context whose RPCs carry the identity of c's user. Context and Retry.Ctx already carry it.
func (c *Cluster) WithUser(ctx context.Context) context.Context {
	if c.forwarded == nil {
		return ctx
	}
	return context.WithValue(ctx, userKey{c.root}, c.forwarded.login)
}

// userConn makes unary RPCs as a user. A ShardConn may outlive the context of its attempt, for example to release a latch.
type userConn struct {
	*grpc.ClientConn
	user *Cluster
}

// Invoke implements grpc.ClientConnInterface.
func (c userConn) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	return c.ClientConn.Invoke(c.user.WithUser(ctx), method, req, reply, opts...)
}

// closeUser ends the streams of a proxy's user.
func (c *Cluster) closeUser() {
	c.endLifetime()
	for _, n := range c.AllNodes() {
		n.mu.Lock()
		if s := n.senders[c]; s != nil {
			s.stop()
		}
		n.mu.Unlock()
	}
}

// isOccasionalRead reports whether the next read is by a proxy's user who reads too rarely to be worth a Batch stream. Most
// users only read once in a while, or before they watch.
func (c *Cluster) isOccasionalRead() bool {
	user := c.forwarded
	if user == nil {
		return false
	}

	now := time.Since(c.started)
	previous := time.Duration(user.lastGet.Swap(int64(now)))
	if now-previous > occasionalGetGap {
		user.recentGets.Store(0)
	}
	return user.recentGets.Add(1) <= maxOccasionalGets
}

// sendGetMap sends a GetMap request. A proxy's routing must not depend on the credentials of any of its users, so it uses
// its node's credentials. If there are none, it takes the node's own map, and only checks that the link is alive. Nodes of
// another cluster still reject its requests, based on their header.
func (l *link) sendGetMap(ctx context.Context, req *kvdpb.GetMapRequest, query mapQuery) (*kvdpb.GetMapResponse, error) {
	c := l.node().cluster
	requestedByUser := query >= wholeMap && ctx.Value(userKey{c}) != nil
	if c.proxyNode == nil || requestedByUser {
		return kvdpb.NewClusterClient(l.conn).GetMap(ctx, req)
	}

	user, ok := c.proxyNode.InternalUser()
	internalLogin := newLoginFor(user, proxyAddr, "" /* token */)
	ctx = context.WithValue(ctx, userKey{c}, internalLogin)
	if ok || req.Newest {
		resp, err := kvdpb.NewClusterClient(l.conn).GetMap(ctx, req)
		if accessError(err) == nil || req.Newest {
			return resp, err
		}
	}

	if _, err := healthpb.NewHealthClient(l.conn).Check(ctx, new(healthpb.HealthCheckRequest)); err != nil {
		return nil, err
	}
	return c.proxyNode.LocalMap(), nil
}

// tokenInClearError mimics a node's rejection, so that the request is not retried and the link stays open for other users.
func tokenInClearError() error {
	detail := &kvdpb.Error{Reason: kvdpb.Reason_REASON_UNAUTHENTICATED}
	st, err := status.New(codes.Unauthenticated, secure.ErrTokenInClear.Error()).WithDetails(detail)
	return cmp.Or(err, st.Err())
}
