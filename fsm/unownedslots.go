package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// The first byte of a key in store.System is the type of the record.
const (
	unownedKeyPrefix = 'f' // an unownedRecord; followed by its number
	stagedKeyPrefix  = 's' // a stagedPiece; followed by the numbers of the move and the piece
)

// Key lengths: the prefix, followed by big-endian uint64s.
const (
	unownedKeyBytes = 1 + 8
	stagedKeyBytes  = 1 + 8 + 8
)

// unownedSlots tracks the slots for which the shard holds data without owning them, because they have moved away or are
// being moved here. A slot appears in at most one record, and in none while the shard owns it.
//
// Only the goroutine that applies entries uses it, except for published.
type unownedSlots struct {
	records        *store.Records
	unownedRecords []*unownedRecord // ordered by number
	stagedPieces   []stagedPiece    // ordered by key
	changed        bool             // published is out of date
	published      atomic.Pointer[[]*logpb.ForeignSlots]
}

// unownedRecord describes a set of unowned slots that are all in the same state. The fields of pb encode that state:
//
//   - Incoming: Move is not 0, and Pieces pieces of that move have arrived (see copyslots.go).
//   - Left over: Move is 0, because the slots have moved away or their move was aborted. If UpTo is not 0, the data is
//     complete up to that revision, and a later move to this shard can continue from there.
//   - Being purged: PurgedBelow is set, and the keys below it are deleted.
//
// Slots leave the record when the shard takes ownership of them, a new move claims them, or the purge finishes.
type unownedRecord struct {
	number uint64
	pb     *logpb.ForeignSlots // replaced on each change and never modified, because readers share it
}

func (f *unownedRecord) slots() *slot.Set { return (*slot.Set)(f.pb.Slots) }

func (f *unownedRecord) key() string {
	return string(binary.BigEndian.AppendUint64([]byte{unownedKeyPrefix}, f.number))
}

// stagedPiece holds the lease, lock and dedupe records from one piece of a move. They take effect when the shard takes
// ownership of the slots.
type stagedPiece struct {
	key    string
	moveID uint64
	data   []byte // an encoded CopySlots with only Records set
}

// UnownedSlots returns the records of slots that the shard does not own, but for which it has data. They must not be
// modified. It is safe for concurrent use.
func (f *FSM) UnownedSlots() []*logpb.ForeignSlots { return *f.unowned.published.Load() }

func (x *unownedSlots) load(records *store.Records) error {
	x.records = records
	x.unownedRecords = nil
	x.stagedPieces = nil
	x.changed = true
	defer x.publish()

	return records.Each(func(key string, value []byte) error {
		switch key[0] {
		case unownedKeyPrefix:
			pb := new(logpb.ForeignSlots)
			err := proto.Unmarshal(value, pb)
			if err != nil || len(key) != unownedKeyBytes || len(pb.Slots) != slot.SetBytes {
				return fmt.Errorf("%w: record %q", ErrMalformed, key)
			}
			number := binary.BigEndian.Uint64([]byte(key[1:]))
			x.unownedRecords = append(x.unownedRecords, &unownedRecord{number: number, pb: pb})

		case stagedKeyPrefix:
			if len(key) != stagedKeyBytes {
				return fmt.Errorf("%w: record %q", ErrMalformed, key)
			}
			moveID := binary.BigEndian.Uint64([]byte(key[1:]))
			x.stagedPieces = append(x.stagedPieces, stagedPiece{key: key, moveID: moveID, data: value})
		}
		return nil
	})
}

// publish makes the records visible to readers. It runs after the commit.
func (x *unownedSlots) publish() {
	if !x.changed {
		return
	}
	records := make([]*logpb.ForeignSlots, len(x.unownedRecords))
	for i, f := range x.unownedRecords {
		records[i] = f.pb
	}
	x.published.Store(&records)
	x.changed = false
}

// recordOfMove returns the record of a move, or nil if the move has not begun.
func (x *unownedSlots) recordOfMove(move uint64) *unownedRecord {
	for _, f := range x.unownedRecords {
		if f.pb.Move == move && move != 0 {
			return f
		}
	}
	return nil
}

// updateRecord replaces the content of a record, and deletes the record if it has no slots left.
func (x *unownedSlots) updateRecord(record *unownedRecord, pb *logpb.ForeignSlots) {
	x.changed = true
	record.pb = pb
	if record.slots().Len() == 0 {
		x.records.Delete(record.key())
		x.unownedRecords = slices.DeleteFunc(x.unownedRecords, func(other *unownedRecord) bool { return other == record })
		return
	}

	data, err := pb.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: the message has only numbers and bytes
	}
	x.records.Put(record.key(), data)
}

// addRecord creates a record.
func (x *unownedSlots) addRecord(slots *slot.Set, pb *logpb.ForeignSlots) *unownedRecord {
	record := &unownedRecord{number: 1}
	if n := len(x.unownedRecords); n > 0 {
		record.number = x.unownedRecords[n-1].number + 1
	}
	x.unownedRecords = append(x.unownedRecords, record)
	pb.Slots = slices.Clone(slots[:])
	x.updateRecord(record, pb)
	return record
}

// removeSlots removes slots from a record.
func (x *unownedSlots) removeSlots(record *unownedRecord, slots *slot.Set) {
	pb := proto.CloneOf(record.pb)
	(*slot.Set)(pb.Slots).Subtract(slots)
	x.updateRecord(record, pb)
}

// stageRecords stores the records in a piece of a move until the shard owns the slots.
func (x *unownedSlots) stageRecords(move, piece uint64, records []*logpb.SlotRecord) error {
	if len(records) == 0 {
		return nil
	}
	data, err := (&logpb.CopySlots{Records: records}).MarshalVT()
	if err != nil {
		return fmt.Errorf("encode records of slots: %w", err)
	}

	key := binary.BigEndian.AppendUint64([]byte{stagedKeyPrefix}, move)
	key = binary.BigEndian.AppendUint64(key, piece)
	s := stagedPiece{key: string(key), moveID: move, data: data}

	byKey := func(s stagedPiece, key string) int { return strings.Compare(s.key, key) }
	i, found := slices.BinarySearchFunc(x.stagedPieces, s.key, byKey)
	invariant.Check(!found, "M3: each piece of a copy is applied once")
	x.stagedPieces = slices.Insert(x.stagedPieces, i, s)
	x.records.Put(s.key, data)
	return nil
}

// takeStagedPieces deletes the staged records of a move, and returns them.
func (x *unownedSlots) takeStagedPieces(move uint64) (pieces []stagedPiece) {
	x.stagedPieces = slices.DeleteFunc(x.stagedPieces, func(s stagedPiece) bool {
		if s.moveID != move {
			return false
		}
		pieces = append(pieces, s)
		x.records.Delete(s.key)
		return true
	})
	return pieces
}

// HeldSlots describes the slots for which a shard holds data.
type HeldSlots struct {
	Slots          slot.Set // slots that it owns, or has given up in a move that is not resolved
	LayoutRevision uint64
	UnresolvedMove bool                  // some of Slots were given up in an unresolved move
	FormerSlots    []*logpb.ForeignSlots // slots that it no longer owns, with all their data up to UpTo; must not be modified
}

// HeldSlots returns a consistent view of the slots for which the shard holds data.
func (f *FSM) HeldSlots() (held HeldSlots) {
	f.mu.Lock()
	defer f.mu.Unlock()

	givenUp := f.intents.slotsGivenUp()
	held.Slots = *givenUp
	held.LayoutRevision = f.layoutRevision
	held.UnresolvedMove = givenUp.Len() > 0
	if f.slots != nil {
		held.Slots.Union(f.slots)
	}

	for _, record := range f.unowned.unownedRecords {
		if record.pb.UpTo != 0 && len(record.pb.PurgedBelow) == 0 {
			held.FormerSlots = append(held.FormerSlots, record.pb)
		}
	}
	return held
}
