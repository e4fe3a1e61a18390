package replica

import (
	"context"

	"github.com/kvd-io/kvd/proto/slot"
)

// OwnedKeys is the number of keys in the slots that a shard owns.
type OwnedKeys struct {
	Count     uint64
	Estimated bool // the store is still counting, so Count is derived from the share of the slots
}

// CountOwnedKeys returns how many of the stored keys the shard owns. ok is false if the replica stores no unowned slots,
// or if its store has failed. After a slot change, each call counts a bounded number of keys until all are counted.
func (r *Replica) CountOwnedKeys(ctx context.Context) (keys OwnedKeys, ok bool) {
	// Read the intents first: departing slots get their record before their intent is removed.
	stored := r.fsm.Intents().SlotsGivenUp()
	for _, f := range r.fsm.UnownedSlots() {
		stored.Union((*slot.Set)(f.Slots))
	}
	if stored.Len() == 0 {
		return OwnedKeys{}, false
	}

	usage, err := r.store.OwnedUsage(ctx)
	if err != nil {
		return OwnedKeys{}, false
	}
	if !usage.Incomplete {
		return OwnedKeys{Count: usage.Keys}, true
	}

	owned := r.store.State().Slots
	stored.Union(owned)
	estimate := r.store.Stats().Keys * uint64(owned.Len()) / uint64(stored.Len())
	return OwnedKeys{Count: estimate, Estimated: true}, true
}
