package etcd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
)

// The Lock and Election services use the same keys as etcd's clientv3/concurrency package, so the two interoperate. A
// candidate is the key NAME/LEASE, with the lease ID in hex. The oldest candidate holds the lock or is the leader. Every
// other candidate waits until its predecessors are deleted.
//
// For example, with the candidates A, B and C, created at revisions 10, 12 and 15, A is the leader, B watches A, and C
// watches B. If B's lease expires, C has not won yet: it lists the candidates again, and now watches A. A candidate without
// predecessors must also find its own key in that list, because its own lease may have expired while it waited.
//
// A failed request should delete its candidate, which would otherwise block its successors. However, requests with the same
// name and lease share one key, so the deletion could release a lock that a retry has acquired. Each request therefore
// writes the key, and leave deletes it only if that write is still the latest.

const (
	// defaultLeaseTTL is the TTL of the lease that is granted when a request does not specify one.
	defaultLeaseTTL = time.Minute
	// leaveTimeout bounds the deletion of a candidate after its caller has disconnected.
	leaveTimeout = 5 * time.Second
)

// candidate is a key that holds, or waits for, a lock or leadership.
type candidate struct {
	key            string // as stored
	lease          int64
	createRevision uint64
	writeRevision  uint64 // revision of createCandidate's write
}

// selectCandidates returns the option that selects the candidates for a name.
func (s Keyspace) selectCandidates(name []byte) client.SelectOption {
	return client.Prefix(s.storedKey(name) + "/")
}

// createCandidate creates a candidate. If the lease already has a candidate for the name, it returns that one, with the new
// value. It writes the key even if the value stays the same: see leave.
func (s *Server) createCandidate(ctx context.Context, c *client.Client, name []byte, lease int64, value []byte) (candidate, error) {
	if lease == 0 {
		granted, err := c.Grant(ctx, defaultLeaseTTL, client.ForLock(s.keyspace.tag))
		if err != nil {
			return candidate{}, toEtcdError(err)
		}
		lease = int64(granted)
	}
	stored, err := s.storedLeaseID(ctx, c, lease)
	if err != nil {
		return candidate{}, err
	}

	key := fmt.Sprintf("%s/%x", s.keyspace.storedKey(name), lease)
	res, err := c.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfMissing(key)},
		Then: []client.Op{client.OpPut(key, value, client.WithLease(stored), client.AllowReserved())},
		Else: []client.Op{client.OpPut(key, value, client.WithLease(stored), client.WithPrev(), client.AllowReserved())},
	})
	if err != nil {
		s.leaveUnknown(ctx, c, name, key, err)
		return candidate{}, toEtcdError(err)
	}

	self := candidate{
		key:            key,
		lease:          lease,
		createRevision: res.Revision,
		writeRevision:  res.Revision,
	}
	if !res.Succeeded {
		prev := res.Results[0].KV
		if prev == nil { // compacted since the transaction
			return candidate{}, errTimeout
		}
		self.createRevision = prev.CreateRevision
	}
	return self, nil
}

// waitForTurn blocks until the candidate has no predecessors. It reports whether the candidate still exists, and the
// revision of that read. On error it deletes the candidate, unless another request may need it; see leave.
func (s *Server) waitForTurn(
	ctx context.Context, c *client.Client, name []byte, self candidate,
) (exists bool, revision uint64, err error) {
	place, err := s.waitForPredecessors(ctx, c, name, self)
	if err != nil {
		created := self.writeRevision == self.createRevision
		s.leave(ctx, c, name, self.key, self.writeRevision, created)
		if errors.Is(err, client.ErrUnavailable) {
			// leave has probably failed too, so the candidate may still win.
			err = errorAfterWrite(err)
		}
		return false, 0, toEtcdError(err)
	}
	return place.exists, place.revision, nil
}

// waitForPredecessors waits until the candidate has no predecessors, and rechecks the caller's credentials.
func (s *Server) waitForPredecessors(ctx context.Context, c *client.Client, name []byte, self candidate) (position, error) {
	for {
		place, err := s.readPosition(ctx, c, name, self)
		if err != nil {
			return position{}, err
		}
		if place.predecessor.Key == "" {
			return place, recheckLogin(ctx)
		}
		if err := waitForDeletion(ctx, c, place.predecessor.Key, place.revision); err != nil {
			return position{}, err
		}
	}
}

// leave deletes a candidate after the request that wrote it at the given revision has failed. It keeps the candidate if a
// newer request has written it since, or if an earlier request created it and may have won by now.
func (s *Server) leave(ctx context.Context, c *client.Client, name []byte, key string, written uint64, created bool) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()

	t := client.Txn{
		If:   []client.Compare{client.IfModRevision(key, client.Equal, written)},
		Then: []client.Op{client.OpDelete(key)},
	}
	if !created {
		// The earlier request cannot have won as long as another candidate is the leader.
		leader, _, err := s.currentLeader(ctx, c, name)
		if err != nil || leader == nil || leader.Key == key {
			return
		}
		t.If = append(t.If, client.IfCreateRevision(leader.Key, client.Equal, leader.CreateRevision))
	}
	// If this fails, the candidate is deleted when its lease expires.
	_, _ = c.Txn(ctx, t)
}

// leaveUnknown handles the error of the request that creates a candidate. If the response was lost, the candidate may
// exist, and others would wait for it although its caller has given up.
func (s *Server) leaveUnknown(ctx context.Context, c *client.Client, name []byte, key string, err error) {
	unknown, ok := errors.AsType[*client.OutcomeUnknownError](err)
	if !ok {
		return
	}

	settleCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()
	if outcome, err := unknown.Settle(settleCtx); err == nil && outcome.Executed {
		s.leave(ctx, c, name, key, outcome.Revision, outcome.Succeeded)
	}
}

// position is the place of a candidate among the others at a revision.
type position struct {
	revision    uint64
	exists      bool
	predecessor client.KeyValue // the candidate directly before it; zero if there is none
}

// readPosition lists the candidates, and returns the position of self.
func (s *Server) readPosition(ctx context.Context, c *client.Client, name []byte, self candidate) (position, error) {
	var (
		place position
		info  client.RangeInfo
	)
	for kv, err := range c.Range(ctx, s.keyspace.selectCandidates(name), client.KeysOnly(), client.Info(&info)) {
		if err != nil {
			return position{}, err
		}
		if kv.Key == self.key {
			place.exists = kv.CreateRevision == self.createRevision
		}
		if kv.CreateRevision < self.createRevision && kv.CreateRevision > place.predecessor.CreateRevision {
			place.predecessor = kv
		}
	}
	place.revision = info.Revision
	return place, nil
}

// waitForDeletion waits until a key is deleted after a revision.
func waitForDeletion(ctx context.Context, c *client.Client, key string, after uint64) error {
	for update, err := range c.Watch(ctx, client.Key(key), client.DeletesOnly(), client.FromRevision(after+1)) {
		if err != nil {
			return err
		}
		if len(update.Events) > 0 {
			break
		}
	}
	return ctx.Err()
}

// deleteCandidate deletes a candidate, unless the lease has a newer one by now.
func (s *Server) deleteCandidate(ctx context.Context, c *client.Client, self candidate) (revision uint64, err error) {
	res, err := c.Txn(ctx, client.Txn{
		If:   []client.Compare{client.IfCreateRevision(self.key, client.Equal, self.createRevision)},
		Then: []client.Op{client.OpDelete(self.key)},
	})
	return res.Revision, toEtcdError(err)
}
