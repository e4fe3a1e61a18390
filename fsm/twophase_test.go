package fsm

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// newTxnID returns the id of an attempt of anchor 9.
func newTxnID(term, seq uint64) *logpb.TxnID {
	return &logpb.TxnID{Slot: 5, Shard: 9, Term: term, Seq: seq}
}

func prepareCommand(id *logpb.TxnID, floor uint64, part *logpb.Command) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{Id: id, Floor: floor, Age: &logpb.Age{Revision: 1}, Txn: part.GetTxn()}}}
}

func commitCommand(id *logpb.TxnID, rev uint64) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: id, Committed: true, Revision: rev}}}
}

func abortCommand(id *logpb.TxnID, floor uint64) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: id, Floor: floor}}}
}

func decideCommand(id *logpb.TxnID, part *logpb.Command, participants ...uint32) *logpb.Command {
	part.GetTxn().Decide = &logpb.Decide{Id: id, Participants: participants}
	return part
}

// applyCommand executes a single command.
func (m *machine) applyCommand(c *logpb.Command) Outcome {
	m.t.Helper()
	return m.applyGroup(group(0, c))[0]
}

// commit resolves a prepared transaction as committed, just below the entry's revision.
func (m *machine) commit(id *logpb.TxnID) Outcome {
	m.t.Helper()
	m.nextRevision++
	return m.applyCommand(commitCommand(id, m.nextRevision-1))
}

// countTxnRecords returns the number of transaction records in the store.
func (m *machine) countTxnRecords() (intents, decisions int) {
	m.t.Helper()
	count := func(n *int) func(string, []byte) error {
		return func(key string, _ []byte) error {
			if key[0] != anchorKeyPrefix {
				*n++
			}
			return nil
		}
	}
	if err := errors.Join(m.store.Records(store.Intents).Each(count(&intents)), m.store.Records(store.Decisions).Each(count(&decisions))); err != nil {
		m.t.Fatal(err)
	}
	return intents, decisions
}

// TestPrepareAndResolve: prepared keys cannot be written, and reads return their old versions. Then they are written at the
// transaction's revision, which is lower than the revisions of intervening writes.
func TestPrepareAndResolve(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("a", "1"), put("b", "1"), put("c", "1"), put("x/1", "1"), put("x/2", "1")))
	part := txn(compareList(ifVersion("c", "=", 1)), writesOf(put("a", "2"), del("b"), delRange("x/", "x0", 0)), writesOf(put("a", "otherwise")))
	prepared := m.applyCommand(prepareCommand(newTxnID(1, 1), 0, part))
	wantCode(t, prepared, OK)

	for name, c := range map[string]*logpb.Command{
		"put": put("a", "mine"), "conditional put": putIf("a", "mine", 0), "delete": del("b"),
		"put of what is compared": put("c", "mine"), "put into a range": put("x/9", "mine"),
		"delete of a range": delRange("a", "b", 0), "transaction that writes": txn(nil, writesOf(put("z", ""), put("a", "mine")), nil),
		"transaction that compares": txn(compareList(ifVersion("a", "=", 1)), nil, nil),
		"transaction that reads": {
			Op: &logpb.Command_Txn{Txn: &logpb.Txn{Reads: []*logpb.Read{{Range: &logpb.Range{Start: []byte("a")}}}, Then: writesOf(put("z", ""))}},
		},
		"another transaction": prepareCommand(newTxnID(1, 2), 0, txn(nil, writesOf(put("a", "mine")), nil)),
		"one that decides":    decideCommand(&logpb.TxnID{Shard: 1, Term: 1, Seq: 1}, txn(nil, writesOf(put("a", "mine")), nil), 2),
	} {
		if out := m.applyCommand(c); out.Code != Blocked || out.Revision != 0 {
			t.Errorf("%s: %+v", name, out)
		}
	}

	// Transactions that only read the same key do not conflict.
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 3), 0, txn(compareList(ifVersion("c", "=", 1)), writesOf(put("d", "1")), nil))), OK)
	wantCode(t, m.applyCommand(abortCommand(newTxnID(1, 3), 0)), OK)
	m.wantValue("a", "1")
	frontier, more := m.fsm.Intents().CompleteRevision(m.store.Revision())
	if frontier != prepared.Revision || more == nil {
		t.Errorf("all is there up to %d, prepared at %d", frontier, prepared.Revision)
	}

	commitRev := m.nextRevision
	m.nextRevision += 10
	m.applyGroup(group(0, put("other", "newer")))
	wantCode(t, m.applyCommand(commitCommand(newTxnID(1, 1), commitRev)), OK)
	select {
	case <-more:
	default:
		t.Error("who waits is not told")
	}

	m.wantValue("a", "2")
	m.wantValue("b", "")
	m.wantValue("x/1", "")
	m.wantValue("c", "1")
	if v, _ := m.get("a"); v.ModRevision != commitRev || v.Version != 2 {
		t.Errorf("written at %d as version %d, not at %d as 2", v.ModRevision, v.Version, commitRev)
	}
	if frontier, _ := m.fsm.Intents().CompleteRevision(m.store.Revision()); frontier != m.store.Revision() {
		t.Errorf("nothing is prepared, and all is there up to %d of %d", frontier, m.store.Revision())
	}
	wantCode(t, m.applyCommand(put("a", "3")), OK)
	if intents, decisions := m.countTxnRecords(); intents != 0 || decisions != 0 {
		t.Errorf("%d intents and %d decisions are left", intents, decisions)
	}
}

// TestPrepareAgain: a repeated prepare always returns the same outcome.
func TestPrepareAgain(t *testing.T) {
	m := newMachine(t)
	m.applyGroup(group(0, put("r/1", ""), put("r/2", "")))
	three := uint64(3)
	counted := ifUnchanged("r/", "r0", 1<<40, three)
	counted.GetUnchanged().Partial = true
	part := txn(compareList(counted, ifVersion("none", ">", 0)), writesOf(put("a", "1")), nil)
	first := m.applyCommand(prepareCommand(newTxnID(1, 1), 0, part))
	if first.Code != ElseExecuted || len(first.RangeCounts) != 1 || first.RangeCounts[0] != 2 {
		t.Fatalf("prepared with %+v", first)
	}

	m.applyGroup(group(0, put("unrelated", "")))
	m.checkpoint()
	m.applyGroup(group(0, put("unrelated", "")))
	m.reopen()
	retry := m.applyCommand(prepareCommand(newTxnID(1, 1), 0, part))
	if retry.Code != first.Code || retry.Revision != first.Revision || len(retry.RangeCounts) != 1 || retry.RangeCounts[0] != 2 || !retry.Repeated {
		t.Errorf("prepared again with %+v, the first time %+v", retry, first)
	}
}

// TestLatePrepare: a prepare that arrives after its attempt has ended does not leave an intent. The end may be recorded, or
// follow from the floor or the term.
func TestLatePrepare(t *testing.T) {
	part := func() *logpb.Command { return txn(nil, writesOf(put("a", "late")), nil) }
	for _, restart := range []bool{false, true} {
		m := newMachine(t)
		m.applyCommand(abortCommand(newTxnID(3, 7), 0)) // before anything was prepared
		m.applyCommand(prepareCommand(newTxnID(3, 8), 0, part()))
		wantCode(t, m.commit(newTxnID(3, 8)), OK)
		if restart {
			m.checkpoint()
			m.reopen()
		}

		for _, late := range []*logpb.TxnID{newTxnID(3, 7), newTxnID(3, 8), newTxnID(2, 99)} {
			wantCode(t, m.applyCommand(prepareCommand(late, 0, part())), AttemptEnded)
		}

		// All attempts below the floor are finished, so they need not be recorded one by one.
		wantCode(t, m.applyCommand(prepareCommand(newTxnID(3, 20), 15, part())), OK)
		wantCode(t, m.applyCommand(abortCommand(newTxnID(3, 20), 0)), OK)
		for seq := range uint64(15) {
			wantCode(t, m.applyCommand(prepareCommand(newTxnID(3, seq), 0, part())), AttemptEnded)
		}

		// A newer term of the anchor ends all attempts of older terms.
		wantCode(t, m.applyCommand(prepareCommand(newTxnID(4, 21), 21, part())), OK)
		wantCode(t, m.applyCommand(abortCommand(newTxnID(4, 21), 0)), OK)
		wantCode(t, m.applyCommand(prepareCommand(newTxnID(3, 30), 0, part())), AttemptEnded)
		if intents, _ := m.countTxnRecords(); intents != 0 {
			t.Errorf("%d intents are left", intents)
		}
	}
}

// TestAttemptsFinishInAnyOrder: exactly the finished attempts are rejected, also after a restart and a higher floor.
func TestAttemptsFinishInAnyOrder(t *testing.T) {
	m := newMachine(t)
	for _, seq := range []uint64{9, 2, 7, 5, 7} {
		m.applyCommand(abortCommand(newTxnID(1, seq), 0))
		m.checkpoint()
	}
	m.reopen()
	m.applyCommand(abortCommand(newTxnID(1, 6), 5))

	for seq, want := range map[uint64]Code{2: AttemptEnded, 4: AttemptEnded, 5: AttemptEnded, 6: AttemptEnded, 7: AttemptEnded, 8: OK, 9: AttemptEnded, 10: OK} {
		part := txn(nil, writesOf(put(fmt.Sprint(seq), "")), nil)
		if got := m.applyCommand(prepareCommand(newTxnID(1, seq), 0, part)).Code; got != want {
			t.Errorf("attempt %d: got %v, want %v", seq, got, want)
		}
	}
}

// TestParticipantAllocations bounds what each replica of a participant allocates for a conditional put.
func TestParticipantAllocations(t *testing.T) {
	const runs, want = 100, 52
	m := newMachine(t)
	var logs []*raft.Log
	for seq := range uint64(runs + 1) {
		id := newTxnID(1, seq+1)
		part := txn(compareList(ifVersion("k", "<", 1<<30)), writesOf(put("k", "v")), nil)
		logs = append(logs, m.nextLog(encode(t, m.entry(group(0, prepareCommand(id, id.Seq, part))))))
		m.nextRevision++
		logs = append(logs, m.nextLog(encode(t, m.entry(group(0, commitCommand(id, m.nextRevision-1))))))
	}

	got := testing.AllocsPerRun(runs, func() {
		for _, log := range logs[:2] {
			wantCode(t, m.applyLog(log).GroupOutcomes[0][0], OK)
		}
		logs = logs[2:]
	})
	if got > want {
		t.Errorf("got %.0f allocations for a prepare and its resolve, want at most %d", got, want)
	}
}

// TestFinishedAttemptsAreBounded: the number of finished attempts that are remembered for an anchor is limited. Older
// attempts are rejected.
func TestFinishedAttemptsAreBounded(t *testing.T) {
	m := newMachine(t)
	for seq := uint64(10); seq < maxFinishedAttempts+20; seq += 100 {
		var aborts []*logpb.Command
		for i := range uint64(100) {
			aborts = append(aborts, abortCommand(newTxnID(1, seq+i), 0))
		}
		m.applyGroup(group(0, aborts...))
	}
	a := m.fsm.intents.anchors[9]
	if len(a.finished) > maxFinishedAttempts || a.floor < maxFinishedAttempts/2 {
		t.Errorf("%d are remembered above %d", len(a.finished), a.floor)
	}
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 3), 0, txn(nil, writesOf(put("a", "")), nil))), AttemptEnded)
}

// TestDecideTxn: one entry decides a transaction, executes the part of the deciding shard, and records the decision for the
// participants.
func TestDecideTxn(t *testing.T) {
	m := newMachine(t)
	m.term = 4
	id := func(seq uint64) *logpb.TxnID { return &logpb.TxnID{Slot: 5, Shard: 1, Term: 4, Seq: seq} }
	out := m.applyGroup(attemptGroup(42, 1, m.nextRevision, decideCommand(id(1), txn(nil, writesOf(put("a", "1")), nil), 2, 3)))[0]
	wantCode(t, out, OK)
	d, ok := m.fsm.Intents().Decision(TxnIDOf(id(1)))
	if !ok || d.Revision != out.Revision || d.Otherwise || len(d.Participants) != 2 {
		t.Fatalf("decided %v, %v", d, ok)
	}

	// An attempt from another term is rejected. If the client retries its request in a new attempt, it gets the first
	// outcome.
	old := &logpb.TxnID{Slot: 5, Shard: 1, Term: 3, Seq: 2}
	wantCode(t, m.applyCommand(decideCommand(old, txn(nil, writesOf(put("a", "old")), nil), 2)), AttemptEnded)
	retry := m.applyGroup(attemptGroup(42, 1, m.nextRevision, decideCommand(id(3), txn(nil, writesOf(put("a", "again")), nil), 2, 3)))[0]
	if !retry.Repeated || retry.Revision != out.Revision {
		t.Errorf("the retry has %+v, the first had %+v", retry, out)
	}
	if _, ok := m.fsm.Intents().Decision(TxnIDOf(id(3))); ok {
		t.Error("the attempt of a retry is taken for executed")
	}

	// A compare in another shard is false.
	failed := decideCommand(id(4), txn(nil, writesOf(put("a", "no")), writesOf(put("b", "otherwise"))), 2)
	failed.GetTxn().Decide.CompareFailed = true
	wantCode(t, m.applyCommand(failed), ElseExecuted)
	if d, _ := m.fsm.Intents().Decision(TxnIDOf(id(4))); !d.GetOtherwise() {
		t.Errorf("decided %v", d)
	}

	// Counts include the keys of all parts.
	for elsewhere, code := range map[uint64]Code{1: OK, 2: ElseExecuted} {
		two := uint64(2)
		c := ifUnchanged("a", "b", 1<<50, two)
		c.GetUnchanged().Partial, c.GetUnchanged().RemoteCount = true, elsewhere
		wantCode(t, m.applyCommand(decideCommand(id(5+elsewhere), txn(compareList(c), nil, nil), 2)), code)
	}
	m.wantValue("a", "1")
	m.wantValue("b", "otherwise")

	m.checkpoint()
	m.reopen()
	if got := m.fsm.Intents().Decisions(); len(got) != 4 || got[0].Revision != out.Revision {
		t.Fatalf("after a restart there are the decisions %v", got)
	}
	m.applyCommand(&logpb.Command{Op: &logpb.Command_Forget{Forget: &logpb.Forget{Ids: []*logpb.TxnID{id(1), id(4), id(6), id(7), id(99)}}}})
	if _, decisions := m.countTxnRecords(); decisions != 0 || len(m.fsm.Intents().Decisions()) != 0 {
		t.Errorf("%d decisions are left", decisions)
	}
}

// TestResolveOutOfOrder: a commit at a revision that would violate the order of versions is rejected.
func TestResolveOutOfOrder(t *testing.T) {
	m := newMachine(t)
	out := m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", "1")), nil)))
	wantCode(t, m.applyCommand(commitCommand(newTxnID(1, 1), out.Revision)), Invalid)
	wantCode(t, m.applyCommand(commitCommand(newTxnID(1, 1), m.nextRevision)), Invalid)
	m.wantValue("a", "")
	wantCode(t, m.commit(newTxnID(1, 1)), OK)
	m.wantValue("a", "1")
}

// TestPreparedTxnKeepsHistory: a transaction may be executed just above the revision at which it was prepared, even much
// later. Until then, the history since that revision is kept.
func TestPreparedTxnKeepsHistory(t *testing.T) {
	m := newMachine(t)
	m.nextRevision = 10 * revisionsPerSecond
	m.applyGroup(group(0, put("a", "1")))
	prepared := m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", "2")), nil)))

	m.nextRevision = 1000 * revisionsPerSecond
	e := m.entry(group(0, put("b", "1")))
	e.CompactedRevision = 900 * revisionsPerSecond
	m.apply(e)
	if keep := m.store.State().CompactedRevision; keep > prepared.Revision {
		t.Fatalf("history is kept since %d, prepared at %d", keep, prepared.Revision)
	}

	wantCode(t, m.applyCommand(commitCommand(newTxnID(1, 1), prepared.Revision+1)), OK)
	if v, ok, err := m.store.Get(t.Context(), []byte("a"), prepared.Revision); string(v.Value) != "1" || !ok || err != nil {
		t.Errorf("before: %q, %v, %v", v.Value, ok, err)
	}

	e = m.entry(group(0, put("b", "2")))
	e.CompactedRevision = 900 * revisionsPerSecond
	m.apply(e)
	if keep := m.store.State().CompactedRevision; keep != 900*revisionsPerSecond {
		t.Errorf("history is kept since %d", keep)
	}
	m.checkpoint()
}

// TestPrepareLimits: the number and size of prepared transactions is limited, and the outcome above the limits is
// LimitReached.
func TestPrepareLimits(t *testing.T) {
	m := newMachine(t)
	none := slot.SetOf()
	other := newMachineWithoutSlots(t)
	other.apply(other.entry(group(0, initSlotsCommand(none))))
	wantCode(t, other.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", "")), nil))), WrongShard)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("", "")), nil))), Invalid)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", ""), del("a")), nil))), Invalid)
	for i := range maxIntentRanges {
		wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, uint64(i)), 0, txn(compareList(ifUnchanged(numberedKey(i), numberedKey(i+1), 1)), nil, nil))), OK)
	}
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 9999), 0, txn(compareList(ifUnchanged("y", "z", 1)), nil, nil))), LimitReached)
	for i := maxIntentRanges; i < MaxIntents; i++ {
		wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, uint64(i)), 0, txn(nil, writesOf(put(fmt.Sprint("w", i), "")), nil))), OK)
	}
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 9999), 0, txn(nil, writesOf(put("w", "")), nil))), LimitReached)
	if out := m.applyCommand(put("free", "")); out.Code != OK {
		t.Errorf("another key: %+v", out)
	}
}

// TestAwaitIntents: callers that wait for an intent are woken when its writes are readable.
func TestAwaitIntents(t *testing.T) {
	m := newMachine(t)
	x := m.fsm.Intents()
	read := []conflict.Access{conflict.Key([]byte("a"), false)}
	prepared := m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", "1")), nil)))
	if err := x.AwaitConflicting(ctx, read, prepared.Revision-1); err != nil {
		t.Errorf("what was prepared later is waited for: %v", err)
	}
	if err := x.AwaitConflicting(ctx, []conflict.Access{conflict.Key([]byte("b"), true)}, 0); err != nil {
		t.Errorf("what is not in the way is waited for: %v", err)
	}

	short := poll.Expiring(t, time.Millisecond)
	if err := x.AwaitConflicting(short, read, 0); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("waited for nothing: %v", err)
	}

	read1 := make(chan string)
	go func() {
		if err := x.AwaitConflicting(ctx, read, prepared.Revision); err != nil {
			t.Error(err)
		}
		v, _, err := m.store.Get(t.Context(), []byte("a"), 0)
		if err != nil {
			t.Error(err)
		}
		read1 <- string(v.Value)
	}()
	wantCode(t, m.commit(newTxnID(1, 1)), OK)
	if got := <-read1; got != "1" {
		t.Errorf("after the wait there is %q", got)
	}
}

// TestAwaitOutlivesAnInstall: if an intent still exists after a snapshot was installed, its callers continue to wait.
func TestAwaitOutlivesAnInstall(t *testing.T) {
	m := newMachine(t)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(put("a", "2")), nil))), OK)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 2), 0, txn(nil, writesOf(put("b", "2")), nil))), OK)

	x := m.fsm.Intents()
	intents := x.All()
	m.store.Records(store.Intents).Delete(intents[1].ID.recordKey(intentKeyPrefix)) // as in the snapshot
	x.blockReaders()
	m.fsm.load() // as install does
	x.unblockReaders()

	select {
	case <-intents[0].Done:
		t.Error("what is still prepared is told to be over")
	case <-intents[1].Done:
	}
	if left := x.All(); len(left) != 1 || left[0].ID != intents[0].ID || left[0].Done != intents[0].Done {
		t.Errorf("%d are left", len(left))
	}

	wantCode(t, m.commit(newTxnID(1, 1)), OK)
	<-intents[0].Done
}

// TestPreparedWithoutKeys: a part without keys conflicts with nothing, but it is prepared and can be found. Otherwise
// it would never be resolved, and watches would stall forever.
func TestPreparedWithoutKeys(t *testing.T) {
	m := newMachine(t)
	wantCode(t, m.applyCommand(prepareCommand(newTxnID(1, 1), 0, txn(nil, writesOf(delRange("x", "x", 0)), nil))), OK)
	if intents := m.fsm.Intents().All(); len(intents) != 1 {
		t.Errorf("%d are found", len(intents))
	}
	if rev, _ := m.fsm.Intents().CompleteRevision(m.store.Revision() + 5); rev != m.store.Revision() {
		t.Errorf("all is there up to %d", rev)
	}
}
