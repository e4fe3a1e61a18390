package fsm

import (
	"encoding/binary"
	"fmt"
	"maps"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/store"
)

// MaxHistoryHolds limits the number of history holds in a shard. A hold remains for minutes after its client has died, and
// longer if the leader changes often, because each leader restarts the timer.
const MaxHistoryHolds = 1024

// holdKeyPrefix starts the key of each hold in store.System. The hold's 8-byte ID follows.
const holdKeyPrefix = 'h'

// historyHolds keep history that backups still need from being compacted. They are replicated, so they survive leader
// changes. The leader expires holds that are not renewed.
type historyHolds struct {
	records *store.Records

	mu        sync.RWMutex // guards the fields below for readers; only the applying goroutine changes them
	holdsByID map[uint64]*logpb.HistoryHold
}

func (h *historyHolds) load(records *store.Records) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.records = records
	h.holdsByID = make(map[uint64]*logpb.HistoryHold)

	return records.Each(func(key string, value []byte) error {
		if key[0] != holdKeyPrefix {
			return nil
		}
		pb := new(logpb.HistoryHold)
		if proto.Unmarshal(value, pb) != nil || len(key) != 9 {
			return fmt.Errorf("%w: record %q", ErrMalformed, key)
		}
		id := binary.BigEndian.Uint64([]byte(key[1:]))
		h.holdsByID[id] = pb
		return nil
	})
}

// lowestRevision returns the lowest revision that is held, but at most limit.
func (h *historyHolds) lowestRevision(limit uint64) uint64 {
	h.mu.RLock()
	defer h.mu.RUnlock()
	for _, hold := range h.holdsByID { // any order: the result is the minimum
		limit = min(limit, hold.Since)
	}
	return limit
}

// HistoryHolds returns all holds by id. They must not be modified.
func (f *FSM) HistoryHolds() map[uint64]*logpb.HistoryHold {
	f.historyHolds.mu.RLock()
	defer f.historyHolds.mu.RUnlock()
	return maps.Clone(f.historyHolds.holdsByID)
}

// OldestHeldRevision returns the revision below which the history may be dropped: the lowest one that is held, but at most
// maxRev.
func (f *FSM) OldestHeldRevision(maxRev uint64) uint64 { return f.historyHolds.lowestRevision(maxRev) }

// holdHistory creates or updates a hold, or releases it if the TTL is 0.
func (r *applier) holdHistory(op *logpb.HoldHistory, o *Outcome) {
	holds := &r.fsm.historyHolds
	key := string(binary.BigEndian.AppendUint64([]byte{holdKeyPrefix}, op.Id))
	o.Code = OK
	o.Revision = r.rev

	holds.mu.Lock()
	defer holds.mu.Unlock()

	if op.TtlMs == 0 {
		// A release that carries a term only applies in that term.
		if op.Term == 0 || op.Term == r.term {
			delete(holds.holdsByID, op.Id)
			holds.records.Delete(key)
		}
		return
	}

	since := op.Since
	if since == 0 {
		since = r.rev
	}
	_, known := holds.holdsByID[op.Id]
	switch {
	case since < r.fsm.compactedRevision:
		o.Code = HistoryGone
		o.Revision = 0
		o.PrevRevision = r.fsm.compactedRevision
		return
	case !known && len(holds.holdsByID) >= MaxHistoryHolds:
		o.Code = LimitReached
		o.Revision = 0
		return
	}

	hold := &logpb.HistoryHold{Since: since, TtlMs: op.TtlMs}
	data, err := hold.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: the message has only numbers
	}
	holds.holdsByID[op.Id] = hold
	holds.records.Put(key, data)
	r.fsm.cfg.OnHistoryHold()
}
