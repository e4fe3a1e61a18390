package leases

import (
	"context"
	"log/slog"
	"sync"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
)

// maxLatchedDrops limits the keys that wait for their turn. Further ones are deleted despite their latches, because the cleaner
// backs off after each batch without progress, which delays the keys of other leases.
const maxLatchedDrops = maxCleanSlots

// latchedDrops makes the key of an ended key lease (see fsm/keyleases.go) wait for client latches, as the expirer does for a stored
// TTL. Otherwise a read or a transaction over a range in which such keys keep expiring would lose every attempt. They wait in the
// background, and the cleaner repeats its request until they are gone.
//
// The keys of other leases never wait for a client latch. Their deletion also closes the attachment, so a shard other than the
// lease's would keep accepting puts with the ended lease. And one latched key would delay the lease's other keys.
type latchedDrops struct {
	replica Replica
	logger  *slog.Logger
	added   chan latchedDrop // has space for all of waiting

	mu      sync.Mutex      // guards waiting
	waiting map[uint64]bool // lease IDs
}

// latchedDrop is the deletion of one key. It is valid only in its term, whose pending attachments were canceled.
type latchedDrop struct {
	term uint64
	slot *logpb.LeaseSlot
	key  conflict.Access
}

func newLatchedDrops(r Replica, logger *slog.Logger) *latchedDrops {
	return &latchedDrops{
		replica: r,
		logger:  logger,
		added:   make(chan latchedDrop, maxLatchedDrops),
		waiting: make(map[uint64]bool),
	}
}

// deferLatched starts to wait for the latched keys in the slots. It returns their slots, and the others.
func (d *latchedDrops) deferLatched(term uint64, slots []*logpb.LeaseSlot) (deferred, others []*logpb.LeaseSlot) {
	for _, s := range slots {
		key, isLatched := d.latchedKey(s)
		if isLatched && d.tryAdd(latchedDrop{term: term, slot: s, key: key}) {
			deferred = append(deferred, s)
		} else {
			others = append(others, s)
		}
	}
	return deferred, others
}

// latchedKey returns the key of a key lease, if it has no others, and a client has latched it.
func (d *latchedDrops) latchedKey(s *logpb.LeaseSlot) (key conflict.Access, ok bool) {
	lease, _ := d.replica.Leases().Get(s.Lease)
	if !lease.ForKey || len(lease.Slots) > 1 {
		return key, false
	}
	keys, more := d.replica.Leases().KeysInSlot(s.Lease, uint16(s.Slot), 1 /* limit */)
	if len(keys) == 0 || more {
		return key, false
	}

	key = conflict.Key(keys[0], true /* write */)
	return key, d.replica.HasClientLatch(key)
}

// tryAdd passes a deletion to run, unless it waits already. It returns false if too many others do.
func (d *latchedDrops) tryAdd(drop latchedDrop) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	lease := drop.slot.Lease
	if !d.waiting[lease] && len(d.waiting) < maxLatchedDrops {
		d.waiting[lease] = true
		d.added <- drop
	}
	return d.waiting[lease]
}

// run executes the deletions until ctx is done.
func (d *latchedDrops) run(ctx context.Context) {
	var drops sync.WaitGroup
	defer drops.Wait()
	for {
		select {
		case drop := <-d.added:
			drops.Go(func() { d.dropInTurn(ctx, drop) })
		case <-ctx.Done():
			return
		}
	}
}

// dropInTurn deletes a key ahead of later latches, which could otherwise keep it alive. It has no timeout, because it would lose
// its place in the queue.
func (d *latchedDrops) dropInTurn(ctx context.Context, drop latchedDrop) {
	op := &logpb.LeaseDrop{Slots: []*logpb.LeaseSlot{drop.slot}}
	cmd := leaseCommand(&logpb.LeaseOp{Op: &logpb.LeaseOp_Drop{Drop: op}})
	if _, err := d.replica.ProposeInTurn(ctx, drop.term, cmd, []conflict.Access{drop.key}); err != nil {
		d.logger.Debug("failed to delete a latched key; will retry", "error", err)
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.waiting, drop.slot.Lease)
}
