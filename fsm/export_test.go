package fsm

import (
	"context"

	"github.com/kvd-io/kvd/proto/slot"
)

// Digest computes the digest of the current state. Entries are applied meanwhile, so the history must be kept until it
// returns.
func (f *FSM) Digest(ctx context.Context) (Digest, error) {
	_, d := f.unversionedDigest()
	var err error
	d.Keys, d.DataHash, err = DataHash(ctx, f.store, d.Revision, slot.FullSet())
	return d, err
}

// DedupeRecords returns the number of dedupe records.
func (f *FSM) DedupeRecords() int { return int(f.dedupeRecords.Load()) }
