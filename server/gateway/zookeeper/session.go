package zookeeper

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// A session outlives its connection, and can move between nodes. It is stored as a key that holds the hash of its password
// and is attached to a lease. The connection that last wrote this key owns the session:
//
//  1. On node A, createSession writes the key at revision 10. Every write of that connection requires the key to still have
//     this revision, and its requests renew the lease.
//  2. The client reconnects to node B, where renewRequested checks the password and renews the lease.
//  3. resumeSession rewrites the key at revision 20. A write that is still in flight on A now fails its compare, so it
//     cannot take effect after those sent through B. A closes the old connection once its tree sees the change.
//  4. When renewals stop, the lease expires and the key is deleted. tree.deleteExpired then removes the ephemeral znodes.
//
// A node that is still loading its tree cannot do step 3. It holds the session instead, that is, renews it for the client.

// Limits of Config.MinSessionTimeout and Config.MaxSessionTimeout. The protocol has 31 bits for the milliseconds.
const (
	shortestSessionTimeout = client.MinLeaseTTL
	longestSessionTimeout  = 24 * time.Hour
)

// CheckSessionTimeouts returns an error unless the values are a valid range of session timeouts.
func CheckSessionTimeouts(minimum, maximum time.Duration) error {
	for _, timeout := range []time.Duration{minimum, maximum} {
		if timeout < shortestSessionTimeout || timeout > longestSessionTimeout {
			return fmt.Errorf("session timeout %v is out of range: use %v to %v", timeout, shortestSessionTimeout, longestSessionTimeout)
		}
	}
	if minimum > maximum {
		return fmt.Errorf("the minimum session timeout %v exceeds the maximum %v", minimum, maximum)
	}
	return nil
}

// maxHeldSessionTime is how long a node that is loading the tree keeps renewing a session after the client's last reconnect
// attempt.
const maxHeldSessionTime = time.Minute

// quorumCheckDelay is how long opening a session may take before the node checks whether it is partitioned.
const quorumCheckDelay = 50 * time.Millisecond

const passwordBytes = 16

// maxSessions bounds the sessions of a tree, each of which takes a lease and a key in the cluster. Clients that connect
// concurrently may exceed it slightly, because nodes count the sessions in their own copies of the tree.
const maxSessions = 100_000

// leaseTTL returns the TTL of a session's lease. It is an eighth longer than the session timeout, because requests renew
// the lease at most 8 times per timeout.
func leaseTTL(sessionTimeout time.Duration) time.Duration { return sessionTimeout * 9 / 8 }

// sessionTimeout is the inverse of leaseTTL.
func sessionTimeout(leaseTTL time.Duration) time.Duration { return leaseTTL * 8 / 9 }

// leaseOf returns the lease of a session: see sessionIDBits.
func (s *Server) leaseOf(sessionID int64) uint64 { return s.leaseSlot | uint64(sessionID) }

// renewedSession is an existing session whose client has presented the password.
type renewedSession struct {
	id      int64
	record  client.KeyValue
	timeout time.Duration
}

// renewSession renews the lease of a session if accept approves its record. It needs no tree. It returns nil if the session
// has expired or is not accepted.
func (s *Server) renewSession(ctx context.Context, id int64, accept func(record client.KeyValue) bool) (*renewedSession, error) {
	nodeClient, release, err := s.clients.Acquire(s.nodeLogin())
	if err != nil {
		return nil, err
	}
	defer release(false /* rejected */)

	record, err := nodeClient.Get(ctx, s.prefix+sessionKey(id))
	switch {
	case errors.Is(err, client.ErrNotFound):
		return nil, nil
	case err != nil:
		return nil, err
	case !accept(record):
		return nil, nil
	}

	ttl, err := nodeClient.KeepAlive(ctx, s.leaseOf(id))
	if errors.Is(err, client.ErrLeaseNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return &renewedSession{id: id, record: record, timeout: sessionTimeout(ttl)}, nil
}

// renewRequested renews the session that a client wants to resume, and holds it if the tree is not loaded. It returns nil
// if the client wants a new session, the session has expired, or the password is wrong.
func (s *Server) renewRequested(ctx context.Context, req connectRequest) (*renewedSession, error) {
	if req.sessionID == 0 {
		return nil, nil
	}
	renewed, err := s.renewSession(ctx, req.sessionID, func(record client.KeyValue) bool {
		return subtle.ConstantTimeCompare(record.Value, hashPassword(req.password)) == 1
	})
	if renewed != nil && s.loadedTree() == nil {
		s.holdSession(renewed)
	}
	return renewed, err
}

// holdSession renews a session until the tree is loaded, the session has moved to another node, or maxHeldSessionTime has passed.
// Renewals at each attempt to connect would not suffice, because clients back off for longer than their timeout.
func (s *Server) holdSession(held *renewedSession) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, running := s.heldSessions[held.id]
	s.heldSessions[held.id] = time.Now().Add(maxHeldSessionTime)
	if running {
		return
	}

	s.background.Go(func() {
		holding := true
		for holding {
			holding = s.renewHeld(held)
			s.mu.Lock()
			holding = holding && time.Now().Before(s.heldSessions[held.id])
			if !holding {
				delete(s.heldSessions, held.id)
			}
			s.mu.Unlock()
		}
	})
}

// renewHeld waits for the tree, at most for a quarter of the session's timeout, and then renews the session. It reports
// whether the session has to be held further. The last renewal gives the client its whole timeout to come back.
func (s *Server) renewHeld(held *renewedSession) bool {
	ctx, cancel := context.WithTimeout(s.ctx, held.timeout/4)
	defer cancel()
	_, treeErr := s.awaitTree(ctx)
	stillLoading := treeErr != nil

	ctx, cancel = context.WithTimeout(s.ctx, held.timeout)
	defer cancel()
	renewed, err := s.renewSession(ctx, held.id, func(record client.KeyValue) bool {
		return record.ModRevision == held.record.ModRevision
	})
	movedOrExpired := renewed == nil && err == nil
	return stillLoading && !movedOrExpired && s.ctx.Err() == nil
}

// resumeSession moves a session to the connection. If the session has expired meanwhile, c.sessionID stays 0.
func (c *conn) resumeSession(ctx context.Context, s *renewedSession) error {
	// Rewrite the key to fence off the old connection, whose writes all compare the key's revision.
	res, err := c.tree.client.Put(ctx, s.record.Key, s.record.Value,
		client.WithLease(c.server.leaseOf(s.id)), client.IfRevision(s.record.ModRevision), client.AllowReserved())
	if errors.Is(err, client.ErrLeaseNotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	c.sessionID = s.id
	c.sessionRevision = res.Revision
	c.negotiatedTimeout = s.timeout
	return nil
}

// awaitEphemeralsDeleted waits until the znodes of a closed session are gone, so that a successor can create them as soon
// as close has returned. The close itself deletes only the first maxBatchWrites, and tree.deleteExpired the rest. Nothing
// is deleted in a read-only cluster or a mirror.
func (c *conn) awaitEphemeralsDeleted() error {
	ctx, cancel := context.WithTimeout(c.ctx, max(c.negotiatedTimeout, callTimeout))
	defer cancel()
	t := c.tree
	return t.await(ctx, func() bool {
		deleted := t.sessions[c.sessionID] == nil
		return deleted || t.isMirror || c.server.cfg.Node.ReadOnly()
	})
}

// closeIfPartitioned closes the connection unless the cluster responds to a read before the deadline of ctx, or stop is called
// first. The read distinguishes a partition from slow disks, and is not sent before quorumCheckDelay.
func (c *conn) closeIfPartitioned(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	c.background.Go(func() {
		err := notify.Pause(ctx, quorumCheckDelay)
		if err == nil {
			err = c.tree.sync(ctx)
		}
		if err != nil && !errors.Is(ctx.Err(), context.Canceled) {
			c.closeWithReason("cannot open a session", "error", err)
		}
	})
	return cancel
}

// createSession opens a new session for the connection and returns its password. It takes two writes in sequence: the key is
// named after the lease, and must be committed before the response, so that the client can resume the session on any node.
func (c *conn) createSession(ctx context.Context) ([]byte, error) {
	t := c.tree
	t.mu.RLock()
	full := len(t.sessions) >= maxSessions
	t.mu.RUnlock()
	if full {
		return nil, errSessionLimit
	}

	lease, err := t.client.Grant(ctx, leaseTTL(c.negotiatedTimeout), client.ForLock(t.server.prefix))
	if err != nil {
		return nil, err
	}

	password := make([]byte, passwordBytes)
	_, _ = rand.Read(password) // it never fails
	id := int64(lease & (1<<sessionIDBits - 1))
	res, err := t.client.Put(ctx, t.server.prefix+sessionKey(id), hashPassword(password), client.WithLease(lease), client.AllowReserved())
	if err != nil {
		return nil, err
	}

	c.sessionID = id
	c.sessionRevision = res.Revision
	return password, nil
}

// register makes c the connection of its session. It fails if the session has ended or moved meanwhile.
func (t *tree) register(ctx context.Context, c *conn) error {
	if err := t.awaitRevision(ctx, c.sessionRevision); err != nil {
		return err
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	if s := t.sessions[c.sessionID]; s == nil || s.revision != c.sessionRevision {
		return errSessionMoved
	}
	if old := t.conns[c.sessionID]; old != nil {
		old.close()
	}
	t.conns[c.sessionID] = c
	return nil
}

func (t *tree) unregister(c *conn) {
	t.mu.Lock()
	if t.conns[c.sessionID] == c {
		delete(t.conns, c.sessionID)
	}
	t.mu.Unlock()
	t.removeWatches(c)
}

// renewLease keeps the session alive. If that fails, the node may be partitioned, so the client has to connect to another
// one.
func (c *conn) renewLease() {
	ctx, cancel := context.WithTimeout(c.ctx, c.negotiatedTimeout/3)
	defer cancel()
	if _, err := c.tree.client.KeepAlive(ctx, c.server.leaseOf(c.sessionID)); err != nil {
		c.close()
	}
}

// revokeLease ends the lease of a session that the client has closed. If that fails, the lease expires.
func (c *conn) revokeLease() {
	ctx, cancel := context.WithTimeout(c.ctx, c.negotiatedTimeout)
	defer cancel()
	_ = c.tree.client.Revoke(ctx, c.server.leaseOf(c.sessionID)) // see above
}
