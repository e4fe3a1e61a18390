package server

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// UserID returns the ID of the user who has these credentials, or 0 if there is none or authentication is disabled. ok is false if
// the credentials are rejected.
//
// Experimental: intended for the gateways only.
func (n *Node) UserID(ctx context.Context, token, addr string, certificate grpctls.Info) (id uint64, ok bool) {
	if n.Rights() == kvdpb.AccessState_RIGHTS_OFF {
		return 0, true
	}
	login := n.auth.GatewayLogin(token, addr, certificate)
	if _, err := login.Verify(ctx); err != nil {
		return 0, false
	}
	if user := login.Caller().User(); user != nil {
		id = user.ID
	}
	return id, true
}

// Present returns the revision for the current time. ok is false until the node has compared its clock with a peer's.
//
// Experimental: intended for the gateways only.
func (n *Node) Present() (rev uint64, ok bool) {
	ok = n.shardNode.Clock().FollowsTime()
	return n.shardNode.Clock().Now(), ok
}

// ObserveRevision advances the node's clock to a revision from a client, or fails if that is too far in the future.
//
// Experimental: intended for the gateways only.
func (n *Node) ObserveRevision(rev uint64) error { return n.shardNode.Clock().Observe(rev) }

// DelayStart returns the time at which a delay that begins now is recorded. One wrong clock cannot make it too early.
//
// Experimental: intended for the gateways only.
func (n *Node) DelayStart() time.Time {
	if _, late, ok := n.shardNode.Clock().Medians(); ok {
		return late
	}
	own, _ := n.shardNode.Clock().Reading()
	return own
}
