package fsm

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// prepareOrdered prepares attempt seq, which puts its number into the keys.
func (m *machine) prepareOrdered(seq, order uint64, keys ...string) Outcome {
	m.t.Helper()
	var puts []*logpb.Command
	for _, key := range keys {
		puts = append(puts, put(key, fmt.Sprint(seq)))
	}
	c := prepareCommand(newTxnID(1, seq), 0, txn(nil, writesOf(puts...), nil))
	c.GetPrepare().Order = order
	return m.applyCommand(c)
}

// reserveRevision returns a revision above all prepares so far.
func (m *machine) reserveRevision() uint64 {
	m.nextRevision++
	return m.nextRevision - 1
}

// TestOrderedIntentsShareKeys: only recent intents of the same order share a key, and only for blind writes.
func TestOrderedIntentsShareKeys(t *testing.T) {
	m := newMachine(t)
	wantCode(t, m.prepareOrdered(1, 7, "a"), OK)
	wantCode(t, m.prepareOrdered(2, 7, "a", "b"), OK)
	wantCode(t, m.prepareOrdered(3, 8, "b"), Blocked)
	wantCode(t, m.prepareOrdered(4, 0, "b"), Blocked)
	wantCode(t, m.applyCommand(put("a", "x")), Blocked)

	wantCode(t, m.prepareOrdered(5, 0, "c"), OK)
	wantCode(t, m.prepareOrdered(6, 7, "c"), Blocked)

	conditional := prepareCommand(newTxnID(1, 7), 0, txn(compareList(ifVersion("a", "=", 0)), writesOf(put("a", "x")), nil))
	conditional.GetPrepare().Order = 7
	wantCode(t, m.applyCommand(conditional), Invalid)

	m.nextRevision += maxSharingAge
	wantCode(t, m.prepareOrdered(8, 7, "a"), Blocked)
}

// TestOrderedCommitWaits: a committed write waits for an intent that may precede it, but only on that key.
// It survives a restart and a later abort.
func TestOrderedCommitWaits(t *testing.T) {
	m := newMachine(t)
	wantCode(t, m.prepareOrdered(1, 7, "a"), OK)
	wantCode(t, m.prepareOrdered(2, 7, "a", "b"), OK)
	first, second := m.reserveRevision(), m.reserveRevision()

	wantCode(t, m.applyCommand(commitCommand(newTxnID(1, 2), second)), OK)
	m.wantValue("a", "")
	m.wantValue("b", "2")
	wantCode(t, m.applyCommand(put("b", "later")), OK)

	bytes := m.fsm.intents.intentBytes
	m.checkpoint()
	m.reopen()
	if got := m.fsm.intents.intentBytes; got != bytes {
		t.Errorf("the intents count as %d bytes after a restart, want %d", got, bytes)
	}
	wantCode(t, m.applyCommand(abortCommand(newTxnID(1, 2), 0)), OK)

	// The put follows the resolve in one group, and finds its key unlocked.
	outcomes := m.applyGroup(group(0, commitCommand(newTxnID(1, 1), first), putIf("a", "x", first)))
	wantCode(t, outcomes[1], ConditionFailed)
	m.wantValue("b", "later")
	if v, _ := m.get("a"); string(v.Value) != "2" || v.Version != 2 || v.CreateRevision != first || v.ModRevision != second {
		t.Errorf("got %+v, want the second of two writes at %d and %d", v, first, second)
	}
}

// TestReadersOfNarrowedIntent: a reader stops waiting once the write to its own key is applied, and no earlier.
func TestReadersOfNarrowedIntent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(t)
		wantCode(t, m.prepareOrdered(1, 7, "a"), OK)
		wantCode(t, m.prepareOrdered(2, 7, "a", "b"), OK)
		first, second := m.reserveRevision(), m.reserveRevision()
		read := func(key string) chan error {
			done := make(chan error, 1)
			go func() {
				done <- m.fsm.Intents().AwaitConflicting(t.Context(), []conflict.Access{conflict.Key([]byte(key), false)}, 0)
			}()
			synctest.Wait()
			return done
		}
		a, b := read("a"), read("b")

		m.applyCommand(commitCommand(newTxnID(1, 2), second))
		synctest.Wait()
		if len(a) != 0 || len(b) != 1 {
			t.Errorf("%d readers of the waiting key and %d of the other one have returned, want 0 and 1", len(a), len(b))
		}

		m.applyCommand(commitCommand(newTxnID(1, 1), first))
		if err := <-a; err != nil {
			t.Error(err)
		}
	})
}

// TestOrderedDecision: a decision that brings its revision reports and records that one.
func TestOrderedDecision(t *testing.T) {
	m := newMachine(t)
	decide := func(seq, rev uint64, writes ...*logpb.Command) Outcome {
		c := decideCommand(newTxnID(m.term, seq), txn(nil, writesOf(writes...), nil), 1, 2)
		c.GetTxn().Decide.Revision = rev
		return m.applyGroup(attemptGroup(1, seq, 1, c))[0]
	}

	rev := m.reserveRevision()
	for range 2 { // the second is a retry
		if o := decide(1, rev); o.Code != OK || o.Revision != rev {
			t.Errorf("got %+v, want a commit at %d", o, rev)
		}
	}
	if d, _ := m.fsm.Intents().Decision(TxnIDOf(newTxnID(m.term, 1))); d.GetRevision() != rev {
		t.Errorf("got the decision %v, want revision %d", d, rev)
	}

	wantCode(t, decide(2, m.nextRevision), Invalid)
	wantCode(t, decide(3, rev, put("a", "x")), Invalid)
}

// TestRandomOrderedWrites: however prepares, resolves and restarts interleave, each key gets the committed writes in the order of
// their revisions.
func TestRandomOrderedWrites(t *testing.T) {
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 0))
	m := newMachine(t)
	wantViolations := m.watchViolations()
	keys := []string{"a", "b", "c", "d"}

	var undecided []uint64
	var resolves []*logpb.Command
	keysOf := make(map[uint64][]string)
	committed := make(map[string][]uint64) // revisions, by key
	decide := func(i int) {
		seq := undecided[i]
		undecided = slices.Delete(undecided, i, i+1)
		if rng.IntN(4) == 0 {
			resolves = append(resolves, abortCommand(newTxnID(1, seq), 0))
			return
		}
		rev := m.reserveRevision()
		resolves = append(resolves, commitCommand(newTxnID(1, seq), rev))
		for _, key := range keysOf[seq] {
			committed[key] = append(committed[key], rev)
		}
	}
	resolve := func(i int) {
		wantCode(t, m.applyCommand(resolves[i]), OK)
		resolves = slices.Delete(resolves, i, i+1)
	}

	for seq := uint64(1); seq <= 600; seq++ {
		switch kind := rng.IntN(100); {
		case kind < 30:
			for _, i := range rng.Perm(len(keys))[:1+rng.IntN(2)] {
				keysOf[seq] = append(keysOf[seq], keys[i])
			}
			wantCode(t, m.prepareOrdered(seq, 7, keysOf[seq]...), OK)
			undecided = append(undecided, seq)
		case kind < 62 && len(undecided) > 0:
			decide(rng.IntN(len(undecided)))
		case kind < 96 && len(resolves) > 0:
			resolve(rng.IntN(len(resolves)))
		case kind == 98:
			m.checkpoint()
		case kind == 99:
			wantViolations(0)
			m.crash()
			wantViolations = m.watchViolations()
		}
	}
	for len(undecided) > 0 {
		decide(0)
	}
	for len(resolves) > 0 {
		resolve(rng.IntN(len(resolves)))
	}

	wantViolations(0)
	for key, revisions := range committed {
		for i, rev := range revisions {
			if v, _, err := m.store.Get(ctx, []byte(key), rev); err != nil || v.ModRevision != rev || v.Version != uint64(i+1) {
				t.Fatalf("%s is %+v (%v) at revision %d, want version %d", key, v, err, rev, i+1)
			}
		}
	}
	if intents, _ := m.countTxnRecords(); intents != 0 {
		t.Errorf("%d intents are left, want none", intents)
	}
}
