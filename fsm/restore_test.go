package fsm

import (
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

func slotStepCommand(kind logpb.SlotStep_Kind, set *slot.Set) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_SlotStep{SlotStep: &logpb.SlotStep{Kind: kind, Slots: set[:]}}}
}

func importCommand(versions ...store.Version) *logpb.Command {
	op := new(logpb.Import)
	for _, v := range versions {
		op.Versions = append(op.Versions, &logpb.Version{
			Key:            v.Key,
			Value:          v.Value,
			CreateRevision: v.CreateRevision,
			ModRevision:    v.ModRevision,
			Version:        v.Version,
		})
	}
	return &logpb.Command{Op: &logpb.Command_Import{Import: op}}
}

func holdHistoryCommand(id, since, ttl uint64) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_HoldHistory{HoldHistory: &logpb.HoldHistory{Id: id, Since: since, TtlMs: ttl}}}
}

func version(key, value string, create, mod, count uint64) store.Version {
	return store.Version{Key: []byte(key), Value: []byte(value), CreateRevision: create, ModRevision: mod, Version: count}
}

// TestRestore: a shard is closed, gets versions with their original revisions, and is opened again. Each step can be
// repeated. Earlier revisions cannot be read afterwards, and earlier attempts have expired.
func TestRestore(t *testing.T) {
	m := newMachine(t)
	none := new(slot.Set)
	wantCode(t, m.applyGroup(group(0, importCommand(version("a", "1", 5, 6, 2))))[0], WrongShard) // not closed

	for range 2 {
		wantCode(t, m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_CLOSE, none)))[0], OK)
	}
	wantCode(t, m.applyGroup(group(0, put("a", "early")))[0], WrongShard)
	if m.store.LayoutRevision() == 0 {
		t.Error("a closed shard has the layout of clients")
	}

	for range 2 {
		wantCode(t, m.applyGroup(group(0, importCommand(version("a", "1", 5, 6, 2), version("b", "2", 7, 7, 1))))[0], OK)
		m.checkpoint()
		m.reopen()
	}
	wantCode(t, m.applyGroup(group(0, importCommand(version("a", "old", 5, 5, 1))))[0], OK)
	wantCode(t, m.applyGroup(group(0, importCommand(version("c", "x", 9, 8, 1))))[0], Invalid)
	wantCode(t, m.applyGroup(group(0, importCommand(version("c", "x", 1, 1<<50, 1))))[0], Invalid)

	out := m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_OPEN, slot.FullSet())))[0]
	wantCode(t, out, OK)
	for range 2 {
		a, _ := m.get("a")
		if string(a.Value) != "1" || a.CreateRevision != 5 || a.ModRevision != 6 || a.Version != 2 {
			t.Errorf("a is %+v", a)
		}
		m.wantValue("b", "2")
		s := m.store.State()
		if m.store.Stats().Keys != 2 || s.CompactedRevision != out.Revision || s.DedupeFloor != out.Revision || m.store.LayoutRevision() != 0 {
			t.Errorf("state %+v, opened at %d", s, out.Revision)
		}
		wantCode(t, m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_OPEN, slot.FullSet())))[0], OK)
		m.checkpoint()
		m.reopen()
	}

	wantCode(t, m.applyGroup(group(0, putIf("a", "next", 6)))[0], OK)
	if a, _ := m.get("a"); a.Version != 3 || a.CreateRevision != 5 {
		t.Errorf("a went on as %+v", a)
	}
	wantCode(t, m.applyGroup(attemptGroup(7, 1, out.Revision-1, put("a", "late")))[0], AttemptExpired)
	wantCode(t, m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_CLOSE, none)))[0], ShardNotEmpty)
	wantCode(t, m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_OPEN, slot.SetOf(1))))[0], Invalid)
}

// TestRestoreOverDeletions: a restored key exists, whether or not a replica still has the tombstone of an earlier deletion.
// Otherwise, the replicas would differ because they write their checkpoints at different times.
func TestRestoreOverDeletions(t *testing.T) {
	var digests []Digest
	for _, checkpoints := range []bool{false, true} {
		m := newMachine(t)
		m.applyGroup(group(0, put("a", "early")))
		m.applyGroup(group(0, del("a")))
		if checkpoints {
			m.checkpoint()
		}

		wantCode(t, m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_CLOSE, new(slot.Set))))[0], OK)
		for range 2 {
			wantCode(t, m.applyGroup(group(0, importCommand(version("a", "1", 5, 6, 2))))[0], OK)
		}
		wantCode(t, m.applyGroup(group(0, slotStepCommand(logpb.SlotStep_KIND_OPEN, slot.FullSet())))[0], OK)

		for range 2 {
			m.wantValue("a", "1")
			if keys := m.store.Stats().Keys; keys != 1 {
				t.Errorf("with checkpoints %t there are %d keys", checkpoints, keys)
			}
			digests = append(digests, m.digest())
			m.checkpoint()
			m.reopen()
		}
		if _, err := m.store.Check(t.Context()); err != nil {
			t.Error(err)
		}
	}

	for _, d := range digests {
		if d != digests[0] {
			t.Errorf("the digests differ: %+v", digests)
			break
		}
	}
}

// TestHistoryIsHeld: the history since a hold is kept until the hold ends, even if entries raise the compacted revision.
func TestHistoryIsHeld(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1")))
	drop := func(want uint64) {
		t.Helper()
		e := m.entry(group(0, put("a", "x")))
		e.CompactedRevision = e.BaseRevision
		m.apply(e)
		if keep := m.store.State().CompactedRevision; keep != min(want, e.BaseRevision) {
			t.Errorf("history is kept from %d on, want %d", keep, min(want, e.BaseRevision))
		}
	}

	held := m.applyGroup(group(0, holdHistoryCommand(7, 0, 1000)))[0]
	wantCode(t, held, OK)
	drop(held.Revision)
	wantCode(t, m.applyGroup(group(0, holdHistoryCommand(8, held.Revision-1, 1000)))[0], HistoryGone)
	later := m.nextRevision
	wantCode(t, m.applyGroup(group(0, holdHistoryCommand(9, later, 1000)))[0], OK)
	m.checkpoint()
	m.reopen()
	drop(held.Revision)

	expired := holdHistoryCommand(7, 0, 0)
	expired.GetHoldHistory().Term = m.term + 1 // another leader has measured the time
	m.applyGroup(group(0, expired))
	drop(held.Revision)
	expired.GetHoldHistory().Term = m.term
	m.applyGroup(group(0, expired))
	drop(later)
	m.applyGroup(group(0, holdHistoryCommand(9, later+3, 1000))) // moves the hold to a later revision
	drop(later + 3)
	m.applyGroup(group(0, holdHistoryCommand(9, 0, 0)))
	drop(1 << 60)

	for id := range uint64(MaxHistoryHolds) {
		wantCode(t, m.applyGroup(group(0, holdHistoryCommand(100+id, 0, 1000)))[0], OK)
	}
	wantCode(t, m.applyGroup(group(0, holdHistoryCommand(1, 0, 1000)))[0], LimitReached)
}

// An empty cluster can be closed for a restore even after slots have moved.
func TestCloseShardAfterMove(t *testing.T) {
	from, _, v := newMove(t)
	closing := slotStepCommand(logpb.SlotStep_KIND_CLOSE, new(slot.Set))
	from.applyCommand(put(keysInSlots(v.slots, 1)[0], "1"))
	v.moveSlots(1)
	wantCode(t, from.applyCommand(closing), ShardNotEmpty) // a backup may need the key
	from, _, v = newMove(t)
	v.moveSlots(1)
	wantCode(t, from.applyCommand(closing), OK)
	if left := from.fsm.UnownedSlots(); len(left) > 0 {
		t.Errorf("%v is left", left)
	}
}
