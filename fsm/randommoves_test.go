package fsm

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestRandomMoves: while slots move between two shards, clients do random operations and leaders fail. Each write must
// be executed once, no key may be lost or come back, the history must contain all writes, and leases and locks must be
// in the same shard as their slots.
func TestRandomMoves(t *testing.T) {
	rounds := 60
	if testing.Short() {
		rounds = 10
	}

	w := &world{
		t:               t,
		rng:             seeded.Rand(t),
		shards:          [2]*machine{newMachineWithSlots(t, slot.FullSet()), newMachineWithSlots(t, new(slot.Set))},
		currentRevision: 1 << 30,
	}

	for w.round = range rounds {
		w.beginRound()
		for range 50 + w.rng.IntN(150) {
			w.currentRevision += w.rng.Uint64N(revisionsPerSecond)
			w.step()
		}
		w.endRound()
		if t.Failed() {
			return
		}
	}
}

// keyChange is a change of a key that a shard has executed.
type keyChange struct {
	rev     uint64
	value   string // set for a put
	deleted bool
	lease   uint64
}

// clusterMap has the slots of the shards and their layouts.
type clusterMap struct {
	slots           [2]slot.Set
	layoutRevisions [2]uint64
}

// world has two shards and their clients. Each round has its own keys and clients.
type world struct {
	t               *testing.T
	rng             *rand.Rand
	shards          [2]*machine
	currentRevision uint64
	round           int
	moveCount       uint64
	txnCount        uint64

	keys          []string
	eventsByKey   map[string][]keyChange // all events by key, in the order of revisions
	clusterMap    clusterMap
	handover      *handover
	deleteAllTxn  *deleteAllTxn
	deleteByShard *deleteByShard
	clients
	leases
}

func (w *world) beginRound() {
	w.keys, w.eventsByKey = nil, make(map[string][]keyChange)
	for len(w.keys) < 6 { // each in another slot, because leases record slots
		key := fmt.Sprintf("r%d-%d-%d", w.round, len(w.keys), w.rng.IntN(1000))
		if !slices.ContainsFunc(w.keys, func(other string) bool { return slotOf(other) == slotOf(key) }) {
			w.keys = append(w.keys, key)
		}
	}
	w.clients, w.leases = newClients(w), newLeases(w)
	w.updateMap()
}

func (w *world) step() {
	switch n := w.rng.IntN(100); {
	case n < 40:
		w.clients.step(w)
	case n < 60:
		w.leases.step(w)
	case n < 80:
		w.stepMove()
	case n < 85:
		w.stepDeleteAllTxn()
	case n < 90:
		w.stepDeleteByShard()
	case n < 94:
		w.updateMap()
	case n < 97: // the leader drops old records and history
		m := w.advanceShard(w.randomShard())
		e := m.entry(group(0, del("nothing")))
		e.DedupeFloor, e.CompactedRevision = w.currentRevision-w.rng.Uint64N(40*revisionsPerSecond), w.currentRevision-w.rng.Uint64N(100*revisionsPerSecond)
		m.apply(e)
	case n < 98:
		w.shards[w.randomShard()].checkpoint()
	default:
		w.shards[w.randomShard()].crash()
	}
}

func (w *world) randomShard() int { return w.rng.IntN(2) }

// advanceShard returns a shard, and sets the revision of its next entry to the current time. The clocks of the shards
// differ.
func (w *world) advanceShard(i int) *machine {
	m := w.shards[i]
	m.nextRevision = max(m.nextRevision, w.currentRevision+uint64(i)*revisionsPerSecond/2)
	return m
}

// owner returns the shard that owns a key, or -1 while its slot is being handed over.
func (w *world) owner(key string) int {
	return slices.IndexFunc(w.shards[:], func(m *machine) bool { return m.store.OwnsSlot(slot.Of([]byte(key))) })
}

// updateMap gets the newest cluster map. The map changes only while all slots have an owner.
func (w *world) updateMap() {
	v, owned := clusterMap{}, new(slot.Set)
	for i, m := range w.shards {
		s := m.store.State()
		v.slots[i], v.layoutRevisions[i] = *s.Slots, s.LayoutRevision
		owned.Union(s.Slots)
	}
	if owned.Len() == slot.Count {
		w.clusterMap = v
	}
}

// recordWrite records that a write was executed.
func (w *world) recordWrite(key string, e keyChange) {
	w.t.Helper()
	if n := len(w.eventsByKey[key]); n > 0 && w.eventsByKey[key][n-1].rev >= e.rev {
		w.t.Errorf("%s is written at %d after %d", key, e.rev, w.eventsByKey[key][n-1].rev)
	}
	w.eventsByKey[key] = append(w.eventsByKey[key], e)
}

// liveKeys returns the revisions of all existing keys.
func (w *world) liveKeys() map[string]uint64 {
	revisions := make(map[string]uint64)
	for key, events := range w.eventsByKey {
		if last := events[len(events)-1]; !last.deleted {
			revisions[key] = last.rev
		}
	}
	return revisions
}

// endRound completes all running operations, and compares both shards with the expected state.
func (w *world) endRound() {
	for w.deleteAllTxn != nil {
		w.stepDeleteAllTxn()
	}
	for w.handover != nil {
		w.stepMove()
	}
	w.clients.end(w)
	w.leases.end(w)
	for _, key := range w.keys {
		w.compareHistory(key)
	}
	for i := range w.shards {
		w.compareChanges(i)
	}
	if w.round%8 == 0 {
		checkStores(w.t, w.shards[:]...)
	}
}

// compareHistory checks the versions of a key in the shard that owns it.
func (w *world) compareHistory(key string) {
	m := w.shards[w.owner(key)]
	have, _, err := m.store.History(w.t.Context(), []byte(key), 0, 1000, 1<<20)
	if err != nil {
		w.t.Fatal(err)
	}

	want, keep := slices.Clone(w.eventsByKey[key]), m.store.State().CompactedRevision
	slices.Reverse(want)
	if len(want) > 0 && want[0].deleted && want[0].rev < keep && len(have) > 0 && have[0].Deleted {
		return // a shard does not copy the deletion of a key that it does not have, so it may return an earlier deletion
	}
	for i, e := range want {
		switch {
		case i < len(have):
			if h := have[i]; h.ModRevision != e.rev || h.Deleted != e.deleted || string(h.Value) != e.value || h.Lease != e.lease {
				w.t.Errorf("round %d: version %d of %s is %+v, want %+v", w.round, i, key, h, e)
				return
			}
		case e.rev >= keep || (!e.deleted && (i == 0 || want[i-1].rev > keep)):
			w.t.Errorf("round %d: %s lacks version %+v; history is kept from %d on", w.round, key, e, keep)
			return
		}
	}
	if len(have) > len(want) {
		w.t.Errorf("round %d: %s has versions that no client wrote: %+v", w.round, key, have[len(want):])
	}
}

// compareChanges checks the changes that a watch of all keys in a shard would get.
func (w *world) compareChanges(i int) {
	m := w.shards[i]
	after := m.store.State().CompactedRevision
	var want []string
	for _, key := range w.keys {
		for _, e := range w.eventsByKey[key] {
			if e.rev > after && w.owner(key) == i {
				want = append(want, fmt.Sprint(e.rev, " ", key, " ", e.deleted))
			}
		}
	}

	var have []string
	for more := true; more; {
		page, err := m.store.Changes(ctx, store.ChangesOptions{AfterRevision: after, Select: func(key []byte, _ bool) (bool, bool) {
			return slices.Contains(w.keys, string(key)), false
		}})
		if err != nil {
			w.t.Fatal(err)
		}
		for _, c := range page.Changes {
			have = append(have, fmt.Sprint(c.ModRevision, " ", string(c.Key), " ", c.Deleted))
		}
		after, more = page.UpToRevision, page.More
	}

	slices.Sort(want)
	slices.Sort(have)
	if !slices.Equal(have, want) {
		w.t.Errorf("round %d: a watch of shard %d is told\n%q, want\n%q", w.round, i, have, want)
	}
}

// handover is a running move.
type handover struct {
	mover
	id            *logpb.TxnID // attempt to hand over the slots
	allCopied     bool         // everything was copied after the slots were given up
	takenRevision uint64       // revision at which the new owner took the slots
	aborted       bool         // the attempt was aborted, but the old owner does not know that yet
}

// stepMove does the next step of a move.
func (w *world) stepMove() {
	h := w.handover
	if h == nil {
		w.beginMove()
		return
	}

	w.advanceShard(0)
	w.advanceShard(1)
	switch {
	case h.takenRevision != 0:
		h.from.nextRevision = max(h.from.nextRevision, h.takenRevision+1)
		wantCode(w.t, h.from.applyCommand(commitCommand(h.id, h.takenRevision)), OK)
		wantCode(w.t, h.from.applyCommand(holdHistoryCommand(9, 0, 0)), OK)
		w.handover = nil

	case h.aborted:
		wantCode(w.t, h.from.applyCommand(abortCommand(h.id, 0)), OK)
		h.aborted = false
		h.allCopied = false
		h.id = nil

	case h.id == nil && w.rng.IntN(12) == 0:
		h.cancel()
		wantCode(w.t, h.from.applyCommand(holdHistoryCommand(9, 0, 0)), OK)
		w.handover = nil

	case h.id == nil && w.rng.IntN(3) > 0:
		h.copyPiece()

	case h.id == nil:
		w.txnCount++
		if id := newTxnID(h.to.term, w.txnCount); h.giveUpSlots(id).Code == OK {
			h.id = id
		}

	case w.rng.IntN(5) == 0: // the new owner's leader dies
		h.aborted = true

	case !h.allCopied:
		h.copyRest()
		h.allCopied = true

	default:
		switch o := h.takeSlots(h.id); o.Code {
		case OK:
			h.takenRevision = o.Revision
		case Blocked:
			h.aborted = true
		default:
			w.t.Errorf("the new owner does not take the slots: %v", o.Code)
			h.aborted = true
		}
	}
}

// beginMove chooses slots of one shard. If they were in the other shard before, the move continues from there,
// overwrites the leftovers, or must wait until they were purged.
func (w *world) beginMove() {
	from := w.randomShard()
	source, target := w.advanceShard(from), w.advanceShard(1-from)
	slots := new(slot.Set)
	for _, key := range w.keys {
		if w.owner(key) == from && w.rng.IntN(2) == 0 {
			slots.Add(slot.Of([]byte(key)))
		}
	}

	since := max(source.store.State().CompactedRevision, 1)
	overwrite := w.rng.IntN(2) == 0
	for _, f := range target.fsm.UnownedSlots() {
		switch left := (*slot.Set)(f.Slots); {
		case !left.Intersects(slots), overwrite && CanOverwrite(f, since):
		case overwrite:
			slots.Subtract(left)
		case f.UpTo >= since && len(f.PurgedBelow) == 0:
			slots.Intersect(left)
			since = f.UpTo
		default:
			slots.Subtract(left)
		}
	}

	if slots.Len() == 0 {
		if w.rng.IntN(4) == 0 {
			compactAll(target)
		}
		for target.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Limit: 50}}}).More {
		}
		return
	}

	w.moveCount++
	wantCode(w.t, source.applyCommand(holdHistoryCommand(9, since, 1000)), OK)
	w.handover = &handover{mover: mover{from: source, to: target, moveID: w.moveCount, slots: slots, pieceLimit: 2, overwrite: overwrite}}
}

// deleteAllTxn is a transaction with both shards that deletes all keys of the round.
type deleteAllTxn struct {
	id               *logpb.TxnID
	participant      int // the shard that prepares its part; the other one is the anchor
	layout           [2]uint64
	preparedRevision uint64
	decidedRevision  uint64
	rejected         bool
}

func (w *world) keyRange() (start, end string) {
	return fmt.Sprintf("r%d-", w.round), fmt.Sprintf("r%d.", w.round)
}

func (w *world) stepDeleteAllTxn() {
	x := w.deleteAllTxn
	part := func(i int) *logpb.Command {
		start, end := w.keyRange()
		c := txn(nil, writesOf(delRange(start, end, 0)), nil)
		c.GetTxn().Layout = &x.layout[i]
		return c
	}

	switch {
	case x == nil:
		w.txnCount++
		x = &deleteAllTxn{id: newTxnID(1, w.txnCount), participant: w.randomShard(), layout: w.clusterMap.layoutRevisions}
		if o := w.advanceShard(x.participant).applyCommand(prepareCommand(x.id, 0, part(x.participant))); o.Code == OK {
			x.preparedRevision, w.deleteAllTxn = o.Revision, x
		}

	case x.decidedRevision != 0:
		m := w.advanceShard(x.participant)
		m.nextRevision = max(m.nextRevision, x.decidedRevision+1)
		wantCode(w.t, m.applyCommand(commitCommand(x.id, x.decidedRevision)), OK)
		w.deleteAllTxn = nil

	case x.rejected:
		wantCode(w.t, w.advanceShard(x.participant).applyCommand(abortCommand(x.id, 0)), OK)
		w.deleteAllTxn = nil

	default:
		m := w.advanceShard(1 - x.participant)
		m.nextRevision = max(m.nextRevision, x.preparedRevision+1)
		o := m.applyCommand(decideCommand(x.id, part(1-x.participant)))
		x.rejected = o.Code != OK
		if x.rejected {
			return
		}
		x.decidedRevision = o.Revision
		for key := range maps.Keys(w.liveKeys()) { // any order: each for itself
			w.recordWrite(key, keyChange{rev: o.Revision, deleted: true})
		}
	}
}

// deleteByShard deletes all keys of the round, first in one shard and then in the other.
type deleteByShard struct {
	clusterMap  clusterMap
	shard       int // the next shard
	keysAtStart map[string]uint64
}

func (w *world) stepDeleteByShard() {
	if w.deleteByShard == nil || w.deleteByShard.shard == len(w.shards) {
		w.deleteByShard = &deleteByShard{clusterMap: w.clusterMap, keysAtStart: w.liveKeys()}
	}

	x := w.deleteByShard
	start, end := w.keyRange()
	c := delRange(start, end, 0)
	c.GetDeleteRange().Layout = &x.clusterMap.layoutRevisions[x.shard]
	o := w.advanceShard(x.shard).applyCommand(c)
	w.recordDeletion(x.shard, o)
	if o.Code != OK {
		w.deleteByShard = nil // the client starts again, with a newer cluster map
		return
	}

	x.shard++
	if x.shard < len(w.shards) {
		return
	}
	for key, rev := range w.liveKeys() {
		if x.keysAtStart[key] == rev {
			w.t.Errorf("round %d: a deletion of all keys has left out %s", w.round, key)
		}
	}
}

// recordDeletion records which keys a shard has deleted in response to a request to delete all keys of the round.
func (w *world) recordDeletion(i int, o Outcome) {
	if o.Code != OK || o.Repeated {
		return
	}
	for key := range w.liveKeys() { // any order: each for itself
		if w.owner(key) == i {
			w.recordWrite(key, keyChange{rev: o.Revision, deleted: true})
		}
	}
}
