package replica

import (
	"bytes"
	"context"
	"slices"

	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/store"
)

// CountUses refreshes the replica's usage counts for the given prefixes. It returns true if the store is still counting
// any of them.
func (r *Replica) CountUses(ctx context.Context, prefixes store.Prefixes) (counting bool) {
	if len(prefixes) == 0 && r.prefixUses.Load() == nil {
		return false
	}

	found, err := r.store.Usage(ctx, prefixes)
	if err != nil {
		return false // the store is closed, or has failed and reports that itself
	}

	var uses []*peerpb.PrefixUsage
	for i, use := range found {
		if use.Incomplete {
			counting = true
			continue
		}
		uses = append(uses, &peerpb.PrefixUsage{Prefix: prefixes[i], Keys: use.Keys, Bytes: use.Bytes})
	}

	// Report compares by pointer, so replace the value only if it has changed.
	same := func(a, b *peerpb.PrefixUsage) bool {
		return a.Keys == b.Keys && a.Bytes == b.Bytes && bytes.Equal(a.Prefix, b.Prefix)
	}
	switch last := r.prefixUses.Load(); {
	case len(uses) == 0:
		r.prefixUses.Store(nil)
	case last == nil || !slices.EqualFunc(*last, uses, same):
		r.prefixUses.Store(&uses)
	}
	return counting
}
