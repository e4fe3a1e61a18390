package store

import "github.com/kvd-io/kvd/proto/slot"

// State is a store's metadata as of one applied entry. Slots and Configuration must not be modified.
type State struct {
	AppliedIndex uint64 // index of the last applied Raft entry
	AppliedTerm  uint64 // term of that entry
	Revision     uint64 // last applied revision
	// MaxClosedRevision is the highest revision that a leader may have closed: readers were promised that nothing at or
	// below it will be written any more. So a new leader writes above it.
	MaxClosedRevision uint64
	// DedupeFloor is the revision below which a request's first attempt has expired. Such requests are rejected unless their
	// outcome is recorded.
	DedupeFloor       uint64
	CompactedRevision uint64 // the oldest revision that can be read
	LayoutRevision    uint64 // revision at which Slots last changed, or 0; persisted from format 4

	Slots              *slot.Set // slots that the shard owns, or nil if it never owned any
	Configuration      []byte    // encoded Raft configuration
	ConfigurationIndex uint64    // index of the entry with the configuration
}

// appliedState is a State with counters: everything that a commit publishes atomically. It is immutable.
type appliedState struct {
	State
	liveKeyCount uint64 // number of live keys
	liveBytes    uint64 // total size of live keys and values
	// mayHaveUnownedKeys is set after CopyVersion was called: there may be keys in slots that the shard does not own. It is
	// stored since format 4.
	mayHaveUnownedKeys bool
	unknownFields      []byte // fields of the state record that a later version has added

	emptyRanges emptyRanges // have no live key in this state; not stored
}

// SnapshotMeta describes a checkpoint, and the snapshot that can be made from it.
type SnapshotMeta struct {
	Index              uint64 // index of the last included entry
	Term               uint64 // term of that entry
	Configuration      []byte
	ConfigurationIndex uint64
	Revision           uint64 // last included revision
	CompactedRevision  uint64 // older history may be missing
	Size               int64  // length of the snapshot's stream, in bytes
}

func (s *appliedState) meta(size int64) SnapshotMeta {
	return SnapshotMeta{
		Index:              s.AppliedIndex,
		Term:               s.AppliedTerm,
		Configuration:      s.Configuration,
		ConfigurationIndex: s.ConfigurationIndex,
		Revision:           s.Revision,
		CompactedRevision:  s.CompactedRevision,
		Size:               size,
	}
}
