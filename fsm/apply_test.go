package fsm

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

func TestPutAndDelete(t *testing.T) {
	m := newMachine(t)
	first := m.applyGroup(group(0, put("a", "1"), put("b", "2")))
	wantCode(t, first[0], OK)
	if first[1].Revision != first[0].Revision+1 || first[0].PrevRevision != 0 {
		t.Errorf("outcomes are %+v", first)
	}

	second := m.applyGroup(group(0, put("a", "3")))[0]
	if second.PrevRevision != first[0].Revision {
		t.Errorf("Prev = %d, want %d", second.PrevRevision, first[0].Revision)
	}
	m.wantValue("a", "3")
	if v, _ := m.get("a"); v.Version != 2 || v.CreateRevision != first[0].Revision || v.ModRevision != second.Revision {
		t.Errorf("version is %+v", v)
	}

	gone := m.applyGroup(group(0, del("a")))[0]
	if gone.Code != OK || gone.DeletedCount != 1 || gone.PrevRevision != second.Revision {
		t.Errorf("outcome is %+v", gone)
	}
	m.wantValue("a", "")

	nothing := m.applyGroup(group(0, del("a")))[0]
	if nothing.Code != OK || nothing.DeletedCount != 0 || nothing.PrevRevision != 0 {
		t.Errorf("deleting nothing: %+v", nothing)
	}
	if m.store.Revision() != nothing.Revision {
		t.Errorf("last revision is %d, want %d", m.store.Revision(), nothing.Revision)
	}

	// The deleted version can be read just below the revision of the deletion.
	if v, ok, err := m.store.Get(t.Context(), []byte("a"), gone.Revision-1); string(v.Value) != "3" || !ok || err != nil {
		t.Errorf("a just before its deletion: %q, %v, %v", v.Value, ok, err)
	}
}

func TestCommandsOfAnEntrySeeEachOther(t *testing.T) {
	m := newMachine(t)
	base := m.nextRevision
	o := m.apply(m.entry(
		group(0, put("a", "1"), putIf("a", "2", base), del("a"), putIf("a", "3", 0)),
		group(0, putIf("a", "4", base+3), delRange("a", "b", 0)),
	)).GroupOutcomes
	for _, outcomes := range o {
		for _, o := range outcomes {
			wantCode(t, o, OK)
		}
	}
	if o[1][1].DeletedCount != 1 || o[1][1].Revision != base+5 {
		t.Errorf("outcome is %+v", o[1][1])
	}
	m.wantValue("a", "")
}

func TestConditions(t *testing.T) {
	m := newMachine(t)
	created := m.applyGroup(group(0, putIf("a", "1", 0)))[0]
	wantCode(t, created, OK)
	duplicate := m.applyGroup(group(0, putIf("a", "2", 0)))[0]
	if duplicate.Code != ConditionFailed || duplicate.PrevRevision != created.Revision || duplicate.Revision != 0 {
		t.Errorf("create of what is there: %+v", duplicate)
	}

	wantCode(t, m.applyGroup(group(0, putIf("a", "2", created.Revision)))[0], OK)
	stale := m.applyGroup(group(0, delIf("a", created.Revision)))[0]
	if stale.Code != ConditionFailed || stale.PrevRevision <= created.Revision {
		t.Errorf("delete at a stale revision: %+v", stale)
	}

	absent := m.applyGroup(group(0, delIf("none", 5)))[0]
	if absent.Code != ConditionFailed || absent.PrevRevision != 0 {
		t.Errorf("delete of an absent key at a revision: %+v", absent)
	}
	wantCode(t, m.applyGroup(group(0, delIf("none", 0)))[0], OK)
	m.wantValue("a", "2")
}

func TestDeleteRange(t *testing.T) {
	m := newMachine(t)
	const keys = MaxDeleteRangeKeys + 500
	for i := range keys {
		m.applyGroup(group(0, put(numberedKey(i), "v")))
	}
	m.applyGroup(group(0, put("zzz", "v")))

	first := m.applyGroup(group(0, delRange("key-", "key.", 1_000_000)))[0]
	if first.DeletedCount != MaxDeleteRangeKeys || !first.More || string(first.NextKey) != numberedKey(MaxDeleteRangeKeys-1)+"\x00" {
		t.Errorf("first piece: %+v", first)
	}
	second := m.applyGroup(group(0, delRange(string(first.NextKey), "key.", 0)))[0]
	if second.DeletedCount != 500 || second.More {
		t.Errorf("second piece: %+v", second)
	}

	if o := m.applyGroup(group(0, delRange("", "", 0)))[0]; o.DeletedCount != 1 || o.More {
		t.Errorf("the rest: %+v", o)
	}
	if o := m.applyGroup(group(0, delRange("z", "a", 0)))[0]; o.Code != OK || o.DeletedCount != 0 {
		t.Errorf("a range that ends before it starts: %+v", o)
	}
}

func TestOwnershipIsCheckedWhenTheEntryApplies(t *testing.T) {
	m := newMachineWithoutSlots(t)
	owned, other := "{a}mine", "{b}other"
	if o := m.applyGroup(group(0, put(owned, "1")))[0]; o.Code != WrongShard {
		t.Errorf("a shard without slots takes a put: %+v", o)
	}
	// An entry can give the shard its slots and write to them.
	set := slot.SetOf(slot.Of([]byte(owned)))
	o := m.apply(m.entry(group(0, put(owned, "1"), initSlotsCommand(set), put(owned, "2"), put(other, "3"), del(other)))).GroupOutcomes[0]
	for i, want := range []Code{WrongShard, OK, OK, WrongShard, WrongShard} {
		wantCode(t, o[i], want)
	}
	m.wantValue(owned, "2")
	m.wantValue(other, "")
}

func TestDeleteRangeLeavesOtherSlotsAlone(t *testing.T) {
	m := newMachine(t)
	for i := range 100 {
		m.applyGroup(group(0, put(numberedKey(i), "v")))
	}

	owned := new(slot.Set)
	for i := 0; i < 100; i += 2 {
		owned.Add(slot.Of([]byte(numberedKey(i))))
	}
	left := 0
	for i := range 100 {
		if !owned.Has(slot.Of([]byte(numberedKey(i)))) {
			left++
		}
	}
	m.fsm.slots = owned // as after a move of slots

	total := uint32(0)
	start := ""
	for pieces := 0; ; pieces++ {
		o := m.applyGroup(group(0, delRange(start, "", 10)))[0]
		total += o.DeletedCount
		if !o.More {
			break
		}
		start = string(o.NextKey)
		if pieces > 20 {
			t.Fatal("no progress")
		}
	}

	if int(total) != 100-left {
		t.Errorf("deleted %d keys, want %d", total, 100-left)
	}
	if keys, _, err := DataHash(ctx, m.store, m.store.Revision(), nil); int(keys) != left || err != nil {
		t.Errorf("%d keys are left, want %d, %v", keys, left, err)
	}
}

func TestSlotInitIsIdempotent(t *testing.T) {
	m := newMachineWithoutSlots(t)
	set := slot.SetOf(1, 2, 3)
	wantCode(t, m.applyGroup(group(0, initSlotsCommand(set)))[0], OK)
	wantCode(t, m.applyGroup(group(0, initSlotsCommand(set)))[0], OK)
	wantCode(t, m.applyGroup(group(0, initSlotsCommand(slot.SetOf(1, 2, 3, 4))))[0], Invalid)
	if *m.store.State().Slots != *set {
		t.Error("the slots have changed")
	}
	m.checkpoint()
	m.reopen()
	wantCode(t, m.applyGroup(group(0, initSlotsCommand(set)))[0], OK)
	wantCode(t, m.applyGroup(group(0, initSlotsCommand(slot.SetOf(9))))[0], Invalid)
}

// A leader that was deposed without noticing may propose its entry in a later term, because raft.Apply does not take a
// term.
func TestEntryOfAnotherTermIsVoid(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1")))
	before := m.digest()

	e := m.entry(attemptGroup(7, 1, 1000, put("a", "2")), group(0, put("b", "1")))
	e.MaxClosedRevision = 1 << 50
	e.DedupeFloor = 1 << 50
	e.CompactedRevision = 1 << 50
	for _, term := range []uint64{m.term - 1, m.term + 1} {
		e.Term = term
		result := m.apply(e)
		if result.Void != VoidOtherTerm || result.GroupOutcomes != nil {
			t.Errorf("result is %+v", result)
		}
		if m.store.AppliedIndex() != m.index {
			t.Errorf("applied index is %d, want %d", m.store.AppliedIndex(), m.index)
		}
	}
	if m.digest() != before {
		t.Error("a void entry has changed the state")
	}

	// If the entry is proposed again, it is executed, because void attempts leave no records.
	e.Term = m.term
	e.DedupeFloor = 0
	e.BaseRevision = m.nextRevision
	if o := m.apply(e).GroupOutcomes[0][0]; o.Code != OK || o.Repeated {
		t.Errorf("proposed again: %+v", o)
	}
}

// If entries are created concurrently, or the clock of a leader is slow, the base of an entry may not be above the last
// applied revision. It must be void on all replicas.
func TestEntryAtOrBelowTheLastRevisionIsVoid(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1"), put("a", "2"), put("a", "3")))
	last := m.store.Revision()
	for _, base := range []uint64{0, 1, last - 1, last} {
		e := m.entry(group(0, put("a", "x")))
		e.BaseRevision = base
		if result := m.apply(e); result.Void != VoidOldBase {
			t.Errorf("base %d after %d: %+v", base, last, result)
		}
	}

	// The base of an entry without commands must be above the last revision, too, but the entry uses no revision.
	e := m.entry()
	e.BaseRevision, e.MaxClosedRevision = last, last+5
	if result := m.apply(e); result.Void != VoidOldBase {
		t.Errorf("empty entry at the last revision: %+v", result)
	}

	e.BaseRevision = last + 1
	if result := m.apply(e); result.Void != NotVoid || m.store.Revision() != last || m.store.State().MaxClosedRevision != last+5 {
		t.Errorf("empty entry: %+v, state %+v", result, m.store.State())
	}
	m.wantValue("a", "3")
}

func TestWatermarksOnlyRise(t *testing.T) {
	m := newMachine(t)
	e := m.entry()
	e.MaxClosedRevision = 30
	e.DedupeFloor = 20
	e.CompactedRevision = 10
	m.apply(e)

	e = m.entry()
	e.MaxClosedRevision = 29
	e.DedupeFloor = 19
	e.CompactedRevision = 9
	m.apply(e)

	if s := m.store.State(); s.MaxClosedRevision != 30 || s.DedupeFloor != 20 || s.CompactedRevision != 10 {
		t.Errorf("state is %+v", s)
	}
}

func TestInvalidCommandsAreOutcomes(t *testing.T) {
	m := newMachine(t)
	huge := strings.Repeat("k", store.MaxKeyBytes+1)
	for name, c := range map[string]*logpb.Command{
		"put without key":      put("", "v"),
		"put of a huge key":    put(huge, "v"),
		"delete without key":   del(""),
		"delete of a huge key": del(huge),
		"settle of nobody":     settleCommand(0, 1, 1, "a"),
		"settle of nothing":    settleCommand(1, 0, 1, "a"),
		"settle of no slot": {Op: &logpb.Command_Settle{Settle: &logpb.Settle{
			ClientId: 1,
			Seq:      1,
			FirstRev: 1,
			Slot:     slot.Count,
		}}},
	} {
		if o := m.applyGroup(group(0, c))[0]; o.Code != Invalid {
			t.Errorf("%s: %+v", name, o)
		}
	}

	wantCode(t, m.applyGroup(attemptGroup(5, 0, 1000, put("a", "v")))[0], Invalid) // attempts count from 1
}

func TestWhatIsNotUnderstoodStopsTheReplica(t *testing.T) {
	unknownField := func(field protowire.Number) []byte {
		return protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.VarintType), 1)
	}
	message := func(field protowire.Number, body []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), body)
	}
	// An entry of term 1 whose base is high enough, with one group of one command.
	inEntry := func(body []byte) []byte {
		head := protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), 1)
		head = protowire.AppendVarint(protowire.AppendTag(head, 2, protowire.VarintType), 1<<30)
		return addEntryHeader(append(head, body...))
	}
	inCommand := func(body []byte) []byte { return inEntry(message(9, message(4, body))) }

	valid := encode(t, &logpb.Entry{Term: 1, BaseRevision: 1 << 30, Groups: []*logpb.Group{group(0, put("a", "1"))}})
	corrupt := append([]byte{}, valid...)
	corrupt[len(corrupt)-1] ^= 1

	for name, c := range map[string]struct {
		data []byte
		want error
	}{
		"nothing":                  {nil, ErrFormat},
		"damaged":                  {corrupt, ErrChecksum},
		"another format":           {append([]byte{9}, valid[1:]...), ErrFormat},
		"no message":               {addEntryHeader([]byte{0xff}), ErrFormat},
		"unknown operation":        {inCommand(message(19, nil)), ErrNewerVersion},
		"unknown field of copy":    {inCommand(message(15, unknownField(99))), ErrNewerVersion},
		"taken without a decision": {inCommand(message(7, message(10, nil))), ErrMalformed},
		"no operation":             {inCommand(nil), ErrMalformed},
		"unknown field of entry":   {inEntry(unknownField(99)), ErrNewerVersion},
		"unknown field of group":   {inEntry(message(9, unknownField(99))), ErrNewerVersion},
		"unknown field of put":     {inCommand(message(2, unknownField(15))), ErrNewerVersion},
		"unknown field of TTL":     {inCommand(message(2, message(5, unknownField(15)))), ErrNewerVersion},
		"unknown field of delete":  {inCommand(message(3, unknownField(3))), ErrNewerVersion},
		"unknown field of range":   {inCommand(message(4, unknownField(9))), ErrNewerVersion},
		"unknown field of settle":  {inCommand(message(5, unknownField(9))), ErrNewerVersion},
		"cut slot step":            {inCommand(message(6, unknownField(1)[:1:1])), ErrFormat},
		"slot step without slots":  {inCommand(message(6, unknownField(1))), ErrMalformed},
		"unknown kind of slots":    {inCommand(message(6, append(unknownField(1)[:1:1], 99))), ErrNewerVersion},
		"base that would overflow": {encode(t, &logpb.Entry{Term: 1, BaseRevision: 1 << 63}), ErrMalformed},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMachine(t)
			m.applyGroup(group(0, put("a", "0")))
			before := m.index

			invalid := m.nextLog(c.data)
			after := m.nextLog(valid)
			results := m.fsm.ApplyBatch([]*raft.Log{invalid, after})
			if err := results[0].(*Result).Err; !errors.Is(err, c.want) {
				t.Errorf("response is %v, want %v", err, c.want)
			}
			if err := results[1].(*Result).Err; !errors.Is(err, ErrStopped) {
				t.Errorf("response to the next entry is %v", err)
			}
			if len(m.failures) != 1 || !errors.Is(m.failures[0], c.want) {
				t.Errorf("failures are %v", m.failures)
			}

			if m.store.AppliedIndex() != before {
				t.Errorf("applied index is %d, want %d", m.store.AppliedIndex(), before)
			}
			m.wantValue("a", "0")
			if _, err := m.fsm.Snapshot(); !errors.Is(err, ErrStopped) {
				t.Errorf("a stopped state machine makes a snapshot: %v", err)
			}
		})
	}
}

// An unknown operation at the end of an entry must prevent the whole entry from being applied, not only its end.
func TestUnknownOperationStopsBeforeTheEntry(t *testing.T) {
	m := newMachine(t)
	e := m.entry(group(0, put("a", "1")), group(0, &logpb.Command{}))
	m.applyLog(m.nextLog(encode(t, e)))
	if len(m.failures) != 1 {
		t.Fatalf("failures are %v", m.failures)
	}
	m.wantValue("a", "")
}

func TestEntriesAtOrBelowTheAppliedIndexAreSkipped(t *testing.T) {
	m := newMachine(t)
	logs := []*raft.Log{}
	for i := range 10 {
		logs = append(logs, m.nextLog(encode(t, m.entry(group(0, put("n", fmt.Sprint(i)))))))
	}
	m.fsm.ApplyBatch(logs[:5])
	m.checkpoint()
	m.fsm.ApplyBatch(logs[5:7])
	m.reopen()
	m.wantValue("n", "4")
	for i, result := range m.fsm.ApplyBatch(logs) {
		if skipped := errors.Is(result.(*Result).Err, ErrAlreadyApplied); skipped != (i < 5) {
			t.Errorf("entry %d: %v", i, result.(*Result).Err)
		}
	}
	m.wantValue("n", "9")
}

func TestConfigurationReachesTheStore(t *testing.T) {
	m := newMachine(t)
	conf := raft.Configuration{Servers: []raft.Server{{ID: "n1", Address: "n1"}, {ID: "n2", Address: "n2", Suffrage: raft.Nonvoter}}}
	m.term = 4
	log := m.nextLog(raft.EncodeConfiguration(conf))
	log.Type = raft.LogConfiguration
	if result := m.applyLog(log); result.Err != nil {
		t.Fatal(result.Err)
	}

	m.checkpoint()
	m.reopen()
	list, err := NewSnapshotStore(ctx, m.store, nil).List()
	if err != nil || len(list) != 1 {
		t.Fatalf("List = %v, %v", list, err)
	}
	meta := list[0]
	if meta.Index != log.Index || meta.Term != 4 || meta.ConfigurationIndex != log.Index || len(meta.Configuration.Servers) != 2 ||
		meta.Configuration.Servers[1] != conf.Servers[1] {
		t.Errorf("snapshot is %+v", meta)
	}
}
