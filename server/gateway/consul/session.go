package consul

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/timing"
)

const (
	// minTTL and maxTTL bound the TTL of a session. Consul's minimum is 10 s.
	minTTL = time.Second
	maxTTL = 24 * time.Hour
	// unlimitedTTL is the lease TTL for a session that has no TTL.
	unlimitedTTL = client.MaxLeaseTTL / 2

	defaultLockDelay = 15 * time.Second
	maxLockDelay     = time.Minute

	// maxLeaseRequests limits the leases that a request grants or revokes concurrently.
	maxLeaseRequests = 256

	behaviorRelease = "release"
	behaviorDelete  = "delete"
)

// session is a session as the Consul API represents it.
type session struct {
	ID            string
	Name          string
	Node          string
	LockDelay     time.Duration
	Behavior      string
	TTL           string
	NodeChecks    []string
	ServiceChecks []string // always null: kvd does not support them
	CreateIndex   uint64
	ModifyIndex   uint64
}

// storedSession is the record of a session. It is attached to the session's lease, so both end together.
type storedSession struct {
	session
	Delay uint64 `json:",omitempty"` // lease of the session's lock delays; 0 without a lock delay
	lease uint64
}

func decodeSession(kv client.KeyValue) (*storedSession, error) {
	s := new(storedSession)
	if err := json.Unmarshal(kv.Value, s); err != nil {
		return nil, serverError("cannot decode session %q: %v", kv.Key, err)
	}
	s.CreateIndex = kv.CreateRevision
	s.ModifyIndex = kv.ModRevision
	s.lease = kv.Lease
	return s, nil
}

// getKeyFunc reads a key: from a client, or in a transaction.
type getKeyFunc func(key string) (client.KeyValue, error)

// readSession returns a session, or nil if it does not exist.
func (c *call) readSession(get getKeyFunc, id string) (*storedSession, error) {
	kv, err := get(c.keyLayout.sessionKey(id))
	if errors.Is(err, client.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if kv.Lease == 0 {
		// The session was restored without its lease; see layout.
		return nil, nil
	}
	return decodeSession(kv)
}

func (c *call) get(key string) (client.KeyValue, error) { return c.client.Get(c.ctx, key) }

// sessionRequest is the body of session/create.
type sessionRequest struct {
	Name               string
	Node               string
	Behavior           string
	TTL                string
	LockDelay          lockDelay
	Checks, NodeChecks []string
	ServiceChecks      []struct{ ID string }

	tenancyFields
}

// lockDelay is a duration such as "15s", or a number of nanoseconds. As in Consul, numbers below 1000 are seconds.
type lockDelay struct {
	time.Duration
	given bool
}

func (d *lockDelay) UnmarshalJSON(data []byte) error {
	if string(data) == "null" {
		return nil
	}

	var err error
	d.given = true
	if bytes.HasPrefix(data, []byte(`"`)) {
		var text string
		err = json.Unmarshal(data, &text)
		if err == nil {
			d.Duration, err = time.ParseDuration(text)
		}
	} else {
		err = json.Unmarshal(data, &d.Duration)
	}

	if n := d.Nanoseconds(); n < 1000 {
		d.Duration = time.Duration(n) * time.Second
	}
	return err
}

func (c *call) createSession() (any, error) {
	var req sessionRequest
	if c.request.ContentLength != 0 {
		if err := c.decodeBody(&req); err != nil {
			return nil, err
		}
	}
	s, leaseTTL, err := c.newSession(&req)
	if err != nil {
		return nil, err
	}

	err = c.grantLeases(s, leaseTTL)
	if err == nil {
		err = c.storeSession(s)
	}
	// Revoke the leases even if the outcome is unknown, because the caller does not learn the session's ID.
	if err != nil {
		c.revokeLeases(s.lease, s.Delay)
		return nil, err
	}
	return map[string]string{"ID": s.ID}, nil
}

// grantLeases grants the leases of a new session concurrently, so that they can share a log entry. After an error, s has
// those that were granted.
func (c *call) grantLeases(s *storedSession, leaseTTL time.Duration) error {
	onKeyShard := client.ForLock(string(c.keyLayout))
	var grants errgroup.Group
	grants.Go(func() (err error) {
		s.lease, err = c.client.Grant(c.ctx, leaseTTL, onKeyShard)
		return err
	})
	if s.LockDelay >= client.MinLeaseTTL {
		grants.Go(func() (err error) {
			s.Delay, err = c.client.Grant(c.ctx, leaseTTL+min(s.LockDelay, maxLockDelay), onKeyShard)
			return err
		})
	}
	return grants.Wait()
}

// storeSession writes the record of a new session, which needs the IDs of its leases. Meanwhile, it renews the lease of the
// lock delays: that one may have been granted first, and a stall between the two grants must not shorten the delays.
func (c *call) storeSession(s *storedSession) error {
	var renewal errgroup.Group
	if s.Delay != 0 {
		renewal.Go(func() error {
			_, err := c.client.KeepAlive(c.ctx, s.Delay)
			return err
		})
	}
	_, err := c.client.Put(c.ctx, c.keyLayout.sessionKey(s.ID), encodeJSON(s), client.WithLease(s.lease), client.AllowReserved())

	if renewErr := renewal.Wait(); renewErr != nil && err == nil {
		// "No cluster leader" would mean that nothing has changed, but the record exists.
		return fmt.Errorf("create session: %w: %w", client.ErrOutcomeUnknown, renewErr)
	}
	return err
}

// revokeLeases revokes the leases granted for a failed request, even if the request was canceled. Any that it cannot
// revoke within closeTimeout are left to expire. It skips IDs that are 0.
func (c *call) revokeLeases(leases ...uint64) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.ctx), closeTimeout)
	defer cancel()
	var revokes errgroup.Group
	revokes.SetLimit(maxLeaseRequests)
	for _, lease := range leases {
		if lease != 0 {
			revokes.Go(func() error { return c.client.Revoke(ctx, lease) })
		}
	}
	_ = revokes.Wait()
}

// newSession returns the session for a request, and the TTL of its lease. The lease lives twice as long as the
// session's TTL, because Consul's sessions do, and applications rely on it.
func (c *call) newSession(req *sessionRequest) (*storedSession, time.Duration, error) {
	s := &storedSession{session: session{
		ID:         newUUID(),
		Name:       req.Name,
		Node:       req.Node,
		LockDelay:  defaultLockDelay,
		Behavior:   req.Behavior,
		TTL:        req.TTL,
		NodeChecks: []string{}, // never null in JSON
	}}
	s.NodeChecks = append(s.NodeChecks, req.Checks...)
	s.NodeChecks = append(s.NodeChecks, req.NodeChecks...)

	if s.Node == "" {
		s.Node = c.callerNode().name
	}
	if req.LockDelay.given {
		s.LockDelay = req.LockDelay.Duration
	}
	if req.Checks == nil && req.NodeChecks == nil {
		s.NodeChecks = []string{gossipCheckID}
	}
	if s.Behavior == "" {
		s.Behavior = behaviorRelease
	}

	if s.Behavior != behaviorRelease && s.Behavior != behaviorDelete {
		return nil, 0, serverError("Invalid Behavior setting '%s'", s.Behavior)
	}
	for _, check := range s.NodeChecks {
		if check != gossipCheckID {
			return nil, 0, serverError("Missing check '%s' registration: kvd sessions expire only by TTL, "+
				"and support no check except %s", check, gossipCheckID)
		}
	}
	if len(req.ServiceChecks) > 0 {
		return nil, 0, serverError("Missing check '%s' registration: kvd sessions expire only by TTL, and do not support service checks",
			req.ServiceChecks[0].ID)
	}

	if s.TTL == "" {
		return s, unlimitedTTL, nil
	}
	ttl, err := time.ParseDuration(s.TTL)
	switch {
	case err != nil:
		return nil, 0, serverError("Session TTL '%s' invalid: %v", s.TTL, err)
	case ttl == 0:
		return s, unlimitedTTL, nil
	case ttl < minTTL || ttl > maxTTL:
		return nil, 0, serverError("Invalid Session TTL '%d', must be between [%v=%v]", ttl, minTTL, maxTTL)
	}

	// If the lock delay's lease is long enough to be checkpointed, the session's lease must be too. Otherwise a leader change
	// would restart only the session's TTL, and the session could outlive its lock delays.
	leaseTTL := 2 * ttl
	delayTTL := leaseTTL + min(s.LockDelay, maxLockDelay)
	if delayTTL >= timing.MinCheckpointTTL {
		leaseTTL = max(leaseTTL, timing.MinCheckpointTTL)
	}
	return s, leaseTTL, nil
}

// destroySession revokes the leases of a session. That ends the session, and frees its locks after their lock delay.
func (c *call) destroySession() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing session")
	}
	s, err := c.readSession(c.get, c.pathSuffix)
	if err != nil {
		return false, err
	}
	if s == nil {
		return true, nil
	}

	// Finish even if the caller disconnects, because a retry may no longer find the session and its leases.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.ctx), callTimeout)
	defer cancel()

	for _, lease := range []uint64{s.lease, s.Delay} {
		if lease == 0 {
			continue
		}
		// The second pass finds the locks that were acquired during the first, or were too many for it.
		err := c.startLockDelays(ctx, s)
		if err == nil {
			err = c.client.Revoke(ctx, lease)
			if errors.Is(err, client.ErrLeaseNotFound) {
				continue
			}
		}

		if errors.Is(err, client.ErrUnavailable) {
			// "No cluster leader" would mean that nothing has changed, but an earlier step may have ended the session.
			return nil, fmt.Errorf("destroy session: %w: %w", client.ErrOutcomeUnknown, err)
		}
		if err != nil {
			return nil, err
		}
	}
	return true, nil
}

func (c *call) renewSession() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing session")
	}

	s, err := c.readSession(c.get, c.pathSuffix)
	if err == nil && s != nil {
		err = c.renewLeases(s)
	}
	missing := err == nil && s == nil
	if missing || errors.Is(err, client.ErrLeaseNotFound) {
		return nil, notFound("Session id '%s' not found", c.pathSuffix)
	}
	if err != nil {
		return nil, err
	}
	return []session{s.session}, nil
}

// renewLeases renews the leases of a session. The lease of the lock delays is renewed first, so that it outlives the session
// even if the request fails, and again last, so that a stall in between does not shorten them.
func (c *call) renewLeases(s *storedSession) error {
	for _, lease := range []uint64{s.Delay, s.lease, s.Delay} {
		if lease == 0 {
			continue
		}
		if _, err := c.client.KeepAlive(c.ctx, lease); err != nil {
			return err
		}
	}
	return nil
}

func (c *call) showSession() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing session")
	}
	keys := suffixedKeySpan(c.keyLayout.sessionKey(c.pathSuffix))
	return c.readSessions(keys, "" /* node */)
}

// listSessions lists all sessions, or only the sessions of the catalog node in the path.
func (c *call) listSessions() (any, error) {
	return c.readSessions(prefixSpan(c.keyLayout.sessionKey("")), c.pathSuffix)
}

func (c *call) readSessions(keys span, node string) (any, error) {
	current, err := c.blockingRead(keys)
	if err != nil {
		return nil, err
	}

	sessions := []session{}
	for _, kv := range current.kvs {
		s, err := decodeSession(kv)
		if err != nil {
			return nil, err
		}
		matchesNode := node == "" || s.Node == node
		if s.lease != 0 && matchesNode {
			sessions = append(sessions, s.session)
		}
	}
	return sessions, nil
}
