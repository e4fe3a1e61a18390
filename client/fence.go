package client

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// Fence requires that a lock is held with a token. See WithFence, Txn.Fences, Tx.Fence and Client.IncrementFenced.
type Fence struct {
	Lock  string // name of the lock
	Token uint64 // see LockGrant
}

func (f Fence) check() error {
	if err := checkKeyValue(f.Lock, nil /* value */); err != nil {
		return fmt.Errorf("fence: %w", err)
	}
	if f.Token == 0 {
		return &explainedError{Kind: ErrInvalid, Message: "invalid fencing token 0"}
	}
	return nil
}

// encodeFences validates the fences of a request that is not a transaction. feature describes that request.
func (c *Client) encodeFences(ctx context.Context, fences []Fence, feature string) ([]*kvdpb.Fence, error) {
	if len(fences) == 0 {
		return nil, nil
	}

	encoded := make([]*kvdpb.Fence, len(fences))
	for i, f := range fences {
		if err := f.check(); err != nil {
			return nil, err
		}
		encoded[i] = &kvdpb.Fence{Name: []byte(f.Lock), Token: f.Token}
	}
	return encoded, c.Internal().RequireLevel(ctx, level.WriteFences, feature)
}

type fenceOption Fence

func (f fenceOption) applyPut(o *writeOptions) { o.fences = append(o.fences, Fence(f)) }

func (f fenceOption) applyDelete(o *writeOptions) { o.fences = append(o.fences, Fence(f)) }

// WithFence executes the write only if the lock is held with the given fencing token, and otherwise fails with
// ErrFenced. This stops writes from a client that has lost the lock without noticing. The context of a function that runs
// under a lock of package concurrency has that fence already.
//
// The lock and the key may be on different shards. If they share a {tag}, the write takes one round trip instead of
// two.
func WithFence(lock string, token uint64) WriteOption { return fenceOption{lock, token} }

// Fence makes the transaction commit only if the lock is held with the token. Otherwise Transact fails with ErrFenced,
// even if the transaction only reads. The lock and the keys may be on any shards.
//
// The fence is checked at the commit, and not if fn fails. If the token is still queued for its lock, a transaction
// that writes fails with ErrNotHeld, and one that only reads waits for the lock.
//
// Errors: ErrInvalid.
func (tx *Tx) Fence(lock string, token uint64) error {
	if err := tx.calls.begin(); err != nil {
		return &Error{Op: "transact", Key: lock, Err: err}
	}
	defer tx.calls.end()

	f := Fence{Lock: lock, Token: token}
	if err := f.check(); err != nil {
		return tx.Reject(&Error{Op: "transact", Key: lock, Err: err})
	}
	if !slices.Contains(tx.fences, f) {
		tx.fences = append(tx.fences, f)
	}
	return nil
}

// checkFences checks the fences of a transaction that writes nothing. It queries the locks, which needs no log entry.
func (tx *Tx) checkFences() error {
	if len(tx.fences) == 0 {
		return nil
	}

	// For locks A, B and C, check A, B, C, A, B. A token never regains its lock, so if A and B were held before and after the
	// check of C, all three were held at the same time.
	for _, f := range slices.Concat(tx.fences, tx.fences[:len(tx.fences)-1]) {
		name := []byte(f.Lock)
		held := false
		query := func(ctx context.Context, leader cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			req := &kvdpb.LockAwaitRequest{Header: leader.Header, Name: name, Token: f.Token}
			resp, err := kvdpb.NewLockClient(leader.Conn).Await(ctx, req)
			held = resp.GetGranted()
			return resp.GetHeader(), err
		}
		if err := tx.client.cluster.RunOnLeader(tx.ctx, tx.clusterEra, slot.Of(name), nil /* pinned */, query); err != nil {
			return err
		}
		if !held {
			return &explainedError{Kind: ErrFenced, Message: fmt.Sprintf("lock %q is not held with token %d", f.Lock, f.Token)}
		}
	}
	return nil
}
