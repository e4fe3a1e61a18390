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

// CountOwnedKeys returns how many of the stored keys the shard owns. ok is false if the replica stores no keys of slots that
// move, or its store has failed. After a change of slots, each call counts a bounded number of keys until all are counted.
func (r *Replica) CountOwnedKeys(ctx context.Context) (keys OwnedKeys, ok bool) {
	// Read the intents first: departing slots get their record before their intent is removed.
	stored := r.fsm.Intents().SlotsGivenUp()
	for _, f := range r.fsm.UnownedSlots() {
		stored.Union((*slot.Set)(f.Slots))
	}
	if stored.Len() == 0 {
		return OwnedKeys{}, false
	}
	use, err := r.store.OwnedUsage(ctx)
	if err != nil {
		return OwnedKeys{}, false
	}
	if !use.Incomplete {
		return OwnedKeys{Count: use.Keys}, true
	}
	owned := r.store.State().Slots
	stored.Union(owned)
	return OwnedKeys{Count: r.store.Stats().Keys * uint64(owned.Len()) / uint64(stored.Len()), Estimated: true}, true
}
