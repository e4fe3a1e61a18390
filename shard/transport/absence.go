package transport

import (
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
)

// After a peer has rejected a request because its replica is not open, the retry waits for retryPause. The peer may be
// opening its replicas. The backoff doubles up to retryPauseMax, because a node may have thousands of them.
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

// awaitFollower is awaitPeer for as long as this node leads in the term, and the other replica is in its group.
//
// Without this wait, Raft would get an error from each attempt. After each error it doubles its pause before it sends
// entries again, up to 10 s, and it does not end the pause when the peer is back.
func (r *Replica) awaitFollower(to remote, k *link, term uint64, pause time.Duration) bool {
	return r.awaitPeer(to, k, pause, func() bool { return r.cfg.Leads(term, to.id) })
}

// awaitPeer waits until a request that has failed may succeed. Without a connection to the peer, it waits for one; with
// a connection, it waits for the duration pause. It returns false when the request is no longer needed, the peer has left
// the cluster, or this replica is closed.
func (r *Replica) awaitPeer(to remote, k *link, pause time.Duration, needed func() bool) bool {
	connected, changed := k.watchConn()
	if connected {
		select {
		case <-time.After(pause):
		case <-to.peer.removed:
			return false
		case <-r.done:
			return false
		}
		connected, changed = k.watchConn()
	}

	for !connected && needed() { // checked after each attempt to connect
		select {
		case <-changed:
		case <-to.peer.removed:
			return false
		case <-r.done:
			return false
		}
		connected, changed = k.watchConn()
	}
	return needed()
}
