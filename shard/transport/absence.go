package transport

import (
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
)

// Backoff for requests that a peer rejected because its replica is not open. The peer may still be opening its replicas,
// of which it can have thousands, so the backoff doubles from retryPause up to retryPauseMax.
const (
	retryPause    = 50 * time.Millisecond
	retryPauseMax = 8 * retryPause
)

var retryBackoff = backoff.Policy{Min: retryPause, Max: retryPauseMax}

// isUnavailable reports whether an error means that a node cannot be reached, or does not have the replica open.
func isUnavailable(err error) bool {
	return errors.As(err, new(*PeerDownError)) ||
		errors.Is(err, ErrUnknownReplica) || errors.Is(err, ErrReplicaClosed) || errors.Is(err, ErrClosed)
}

// awaitFollower is like awaitPeer, but only waits while this node leads in term and the follower is in its group.
//
// Without this wait, every attempt would return an error to Raft. Raft doubles its backoff after each error, up to 10 s,
// and does not cut it short when the peer returns.
func (r *Replica) awaitFollower(to remote, peerLink *link, term uint64, pause time.Duration) bool {
	return r.awaitPeer(to, peerLink, pause, func() bool { return r.cfg.Leads(term, to.id) })
}

// awaitPeer blocks until a failed request is worth retrying. If the peer is connected, it sleeps for pause; otherwise it
// waits for a connection. It returns false if the request is no longer needed, the peer has left the cluster, or this
// replica is closed.
func (r *Replica) awaitPeer(to remote, peerLink *link, pause time.Duration, needed func() bool) bool {
	connected, changed := peerLink.watchConn()
	if connected {
		select {
		case <-time.After(pause):
		case <-to.peer.removed:
			return false
		case <-r.done:
			return false
		}
		connected, changed = peerLink.watchConn()
	}

	for !connected && needed() { // checked after each attempt to connect
		select {
		case <-changed:
		case <-to.peer.removed:
			return false
		case <-r.done:
			return false
		}
		connected, changed = peerLink.watchConn()
	}
	return needed()
}
