package leases

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/logpb"
)

// The keys of an ended lease wait for client latches, like any other write. Otherwise a read or a transaction over a range in
// which leases keep ending would lose every attempt. They wait in the background, because the lease's shard sends one request at a
// time, and the keys of other leases must not wait with them. That shard repeats its request until the keys are gone.

// maxLatchedDrops limits the deletions that wait for their turn, because each takes a latch.
const maxLatchedDrops = 64

// latchedDrop is a deletion that a client latch blocks. It is valid only in its term, whose pending attachments were canceled.
type latchedDrop struct {
	term uint64
	op   *logpb.LeaseDrop
}

// deferLatched passes the slots in which a client has latched keys of the lease to dropLatched. It returns them and the others.
func (l *Lessor) deferLatched(term uint64, op *logpb.LeaseDrop) (latched, others []*logpb.LeaseSlot) {
	if !slices.ContainsFunc(conflict.Everything(), l.replica.HasClientLatch) {
		return nil, op.Slots
	}

	for i, s := range op.Slots {
		if slices.ContainsFunc(l.accessesOfDeletion(op.Slots[i:i+1]), l.replica.HasClientLatch) {
			latched = append(latched, s)
		} else {
			others = append(others, s)
		}
	}

	if len(latched) > 0 {
		select {
		case l.latchedDrops <- latchedDrop{term, &logpb.LeaseDrop{Slots: slices.Clone(latched), Limit: op.Limit}}:
		default: // the request is repeated
		}
	}
	return latched, others
}

// dropLatched executes deferred deletions ahead of later latches, which could otherwise keep the keys alive. It runs until ctx is
// done.
func (l *Lessor) dropLatched(ctx context.Context) {
	var drops errgroup.Group
	drops.SetLimit(maxLatchedDrops)
	defer drops.Wait() //nolint:errcheck // its functions return nil

	var waiting sync.Map // the attachments of the running drops
	for {
		select {
		case drop := <-l.latchedDrops:
			drops.Go(func() error {
				l.dropInTurn(ctx, drop, &waiting)
				return nil
			})
		case <-ctx.Done():
			return
		}
	}
}

// dropInTurn deletes the keys in those slots of drop that are not waiting already.
func (l *Lessor) dropInTurn(ctx context.Context, drop latchedDrop, waiting *sync.Map) {
	drop.op.Slots = slices.DeleteFunc(drop.op.Slots, func(s *logpb.LeaseSlot) bool {
		_, waits := waiting.LoadOrStore(attachment{s.Lease, s.Slot}, true)
		return waits
	})
	if len(drop.op.Slots) == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, timing.LockedKeyWait)
	defer cancel()
	cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: drop.op}})
	if _, err := l.replica.ProposeInTurn(ctx, drop.term, cmd, l.accessesOfDeletion(drop.op.Slots)); err != nil {
		l.logger.Debug("failed to delete latched keys; will retry", "error", err)
	}

	for _, s := range drop.op.Slots {
		waiting.Delete(attachment{s.Lease, s.Slot})
	}
}
