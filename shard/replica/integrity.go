package replica

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/store"
)

// A replica whose data file is not verified yet votes and follows as usual, because its log is verified. But it may misread
// keys, so it serves only if it leads, and leads only while no verified voter could. Raft may still elect it, for example
// because it has the longest log. It then transfers leadership before it serves. It gives no slots to other shards.

// verifiedVoterInterval is how often a leader with an unverified data file looks for a verified successor.
const verifiedVoterInterval = 250 * time.Millisecond

var errUnverified = errors.New("its data file is not verified yet, and another replica can lead")

// mayServeReads reports whether this replica may serve the reads that need no leader: stale ones, and those at a revision.
func (r *Replica) mayServeReads() bool { return r.store.Verified() || r.IsLeader() }

// yieldIfUnverified returns nil if this replica may serve as the leader. If it is not verified but another voter is, it
// transfers leadership.
func (r *Replica) yieldIfUnverified(ctx context.Context) error {
	if r.store.Verified() {
		return nil
	}
	successor, err := r.cfg.Host.VerifiedVoter(ctx, r)
	if r.store.Verified() {
		return nil
	}
	if successor == "" {
		return err
	}

	r.logger.Info("transferring leadership until the data file is verified", "to", successor)
	if r.Leadership() != nil {
		r.CheckpointTimers(ctx)
	}
	return errors.Join(errUnverified, r.group.TransferToNode(ctx, successor))
}

// yieldWhileUnverified runs while this replica leads, and transfers leadership if another voter is verified first.
func (r *Replica) yieldWhileUnverified(ctx context.Context, _ uint64) {
	for !r.store.Verified() && notify.Pause(ctx, verifiedVoterInterval) == nil {
		_ = r.yieldIfUnverified(ctx) // a failed transfer is retried
	}
}

// onFailure handles a failure of the store, the state machine or the log. Corruption of the data file stops only this
// replica, and anything else stops the node. It must not block, because the failed component calls it.
func (r *Replica) onFailure(err error) {
	err = fmt.Errorf("shard %d: %w", r.id, err)
	if !store.IsCorruption(err) {
		r.cfg.Host.Fail(err)
		return
	}
	if r.corruption.CompareAndSwap(nil, &err) {
		close(r.corrupted)
	}
}

// stopIfCorrupt takes the replica out of its Raft group as soon as it is found corrupt, so that another one takes over.
func (r *Replica) stopIfCorrupt(ctx context.Context) {
	select {
	case <-r.corrupted:
		r.Fail(r.Corruption())
		r.cfg.Host.OnCorruption()
	case <-ctx.Done():
	}
}

// Corruption returns why the data file is corrupt, or nil if no corruption was found. A corrupt replica serves nothing.
func (r *Replica) Corruption() error {
	if err := r.corruption.Load(); err != nil {
		return *err
	}
	return nil
}

// CheckDisk checks the data file thoroughly. The replica stops only if there is evidence of disk damage.
func (r *Replica) CheckDisk(ctx context.Context) (store.CheckResult, error) {
	result, err := r.store.Check(ctx)
	if result.Corrupt {
		r.store.MarkCorrupt(errors.New(result.Faults[0]))
	}
	return result, err
}
