package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// The first byte of a key in store.System is the type of the record.
const (
	unownedKeyPrefix = 'f' // an unownedRecord; followed by its number
	stagedKeyPrefix  = 's' // a stagedPiece; followed by the numbers of the move and the piece
)

// unownedSlots records for which slots the shard has data without owning them: they have left, or are being moved here. A
// slot is in at most one record, and in none while the shard owns it.
//
// Only the goroutine that applies entries uses it, except for published.
type unownedSlots struct {
	records        *store.Records
	unownedRecords []*unownedRecord // ordered by number
	stagedPieces   []stagedPiece    // ordered by key
	changed        bool             // since published was set
	published      atomic.Pointer[[]*logpb.ForeignSlots]
}

// unownedRecord is the record of some slots that are all in the same state.
type unownedRecord struct {
	number uint64
	pb     *logpb.ForeignSlots // replaced on each change and never modified, because readers share it
}

func (f *unownedRecord) slots() *slot.Set { return (*slot.Set)(f.pb.Slots) }

func (f *unownedRecord) key() string {
	return string(binary.BigEndian.AppendUint64([]byte{unownedKeyPrefix}, f.number))
}

// stagedPiece has leases, locks and dedupe records from one piece of a move. They take effect when the shard becomes the
// owner of the slots.
type stagedPiece struct {
	key    string
	moveID uint64
	data   []byte // an encoded CopySlots that only has records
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
			if proto.Unmarshal(value, pb) != nil || len(key) != 9 || len(pb.Slots) != slot.SetBytes {
				return fmt.Errorf("%w: record %q", ErrMalformed, key)
			}
			x.unownedRecords = append(x.unownedRecords, &unownedRecord{binary.BigEndian.Uint64([]byte(key[1:])), pb})
		case stagedKeyPrefix:
			if len(key) != 17 {
				return fmt.Errorf("%w: record %q", ErrMalformed, key)
			}
			x.stagedPieces = append(x.stagedPieces, stagedPiece{key, binary.BigEndian.Uint64([]byte(key[1:])), value})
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
func (x *unownedSlots) updateRecord(f *unownedRecord, pb *logpb.ForeignSlots) {
	x.changed = true
	f.pb = pb
	if f.slots().Len() == 0 {
		x.records.Delete(f.key())
		x.unownedRecords = slices.DeleteFunc(x.unownedRecords, func(other *unownedRecord) bool { return other == f })
		return
	}
	data, err := pb.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: the message has only numbers and bytes
	}
	x.records.Put(f.key(), data)
}

// addRecord creates a record.
func (x *unownedSlots) addRecord(slots *slot.Set, pb *logpb.ForeignSlots) *unownedRecord {
	f := &unownedRecord{number: 1}
	if n := len(x.unownedRecords); n > 0 {
		f.number = x.unownedRecords[n-1].number + 1
	}
	x.unownedRecords = append(x.unownedRecords, f)
	pb.Slots = slices.Clone(slots[:])
	x.updateRecord(f, pb)
	return f
}

// removeSlots removes slots from a record.
func (x *unownedSlots) removeSlots(f *unownedRecord, slots *slot.Set) {
	pb := proto.CloneOf(f.pb)
	(*slot.Set)(pb.Slots).Subtract(slots)
	x.updateRecord(f, pb)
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
	s := stagedPiece{string(binary.BigEndian.AppendUint64(key, piece)), move, data}
	i, _ := slices.BinarySearchFunc(x.stagedPieces, s.key, func(s stagedPiece, key string) int { return strings.Compare(s.key, key) })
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

// HeldSlots says for which slots a shard has data.
type HeldSlots struct {
	Slots          slot.Set // slots that it owns, or has given up in a move that is not resolved
	LayoutRevision uint64
	UnresolvedMove bool                  // there is such a move
	FormerSlots    []*logpb.ForeignSlots // slots that it no longer owns, with all their data up to UpTo; must not be modified
}

// HeldSlots returns for which slots the shard has data. The result is consistent.
func (f *FSM) HeldSlots() (h HeldSlots) {
	f.mu.Lock()
	defer f.mu.Unlock()
	given := f.intents.slotsGivenUp()
	h.Slots = *given
	h.LayoutRevision = f.layoutRevision
	h.UnresolvedMove = given.Len() > 0
	if f.slots != nil {
		h.Slots.Union(f.slots)
	}
	for _, record := range f.unowned.unownedRecords {
		if record.pb.UpTo != 0 && len(record.pb.PurgedBelow) == 0 {
			h.FormerSlots = append(h.FormerSlots, record.pb)
		}
	}
	return h
}
