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

// holdKeyPrefix is the first byte of the keys of holds in store.System.
const holdKeyPrefix = 'h'

// historyHolds protect the history that backups still need. They are replicated, so they remain valid under a new leader.
// The leader ends holds that are not renewed.
type historyHolds struct {
	records *store.Records

	mu        sync.RWMutex // guards the fields below for readers; only the applying goroutine changes them
	holdsByID map[uint64]*logpb.HistoryHold
}

func (h *historyHolds) load(records *store.Records) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.records, h.holdsByID = records, make(map[uint64]*logpb.HistoryHold)
	return records.Each(func(key string, value []byte) error {
		if key[0] != holdKeyPrefix {
			return nil
		}
		pb := new(logpb.HistoryHold)
		if proto.Unmarshal(value, pb) != nil || len(key) != 9 {
			return fmt.Errorf("%w: record %q", ErrMalformed, key)
		}
		h.holdsByID[binary.BigEndian.Uint64([]byte(key[1:]))] = pb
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

// holdHistory begins, moves or ends a hold.
func (r *applier) holdHistory(op *logpb.HoldHistory, o *Outcome) {
	h := &r.fsm.historyHolds
	key := string(binary.BigEndian.AppendUint64([]byte{holdKeyPrefix}, op.Id))
	o.Code, o.Revision = OK, r.rev

	h.mu.Lock()
	defer h.mu.Unlock()

	if op.TtlMs == 0 {
		if op.Term == 0 || op.Term == r.term {
			delete(h.holdsByID, op.Id)
			h.records.Delete(key)
		}
		return
	}

	since := op.Since
	if since == 0 {
		since = r.rev
	}
	switch _, known := h.holdsByID[op.Id]; {
	case since < r.fsm.compactedRevision:
		o.Code = HistoryGone
		o.Revision = 0
		o.PrevRevision = r.fsm.compactedRevision
		return
	case !known && len(h.holdsByID) >= MaxHistoryHolds:
		o.Code, o.Revision = LimitReached, 0
		return
	}

	hold := &logpb.HistoryHold{Since: since, TtlMs: op.TtlMs}
	data, err := hold.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: the message has only numbers
	}
	h.holdsByID[op.Id] = hold
	h.records.Put(key, data)
	r.fsm.cfg.OnHistoryHold()
}
