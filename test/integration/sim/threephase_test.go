package sim

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
)

// participantState is the state of a participant in three-phase commit (Skeen, 1981).
type participantState string

const (
	stateVoted        participantState = "has voted yes"
	statePrecommitted participantState = "knows that all have"
	stateCommitted    participantState = "committed"
	stateAborted      participantState = "aborted"
)

// stateAfterTimeout returns what a participant does if it receives nothing for long, and so takes the coordinator for
// dead. If it knows that all have voted yes, it commits, and otherwise it aborts. So no participant has to wait,
// which is the purpose of the third phase. But this is right only if an unreachable coordinator is always dead.
func (p participantState) stateAfterTimeout() participantState {
	switch p {
	case statePrecommitted:
		return stateCommitted
	case stateVoted:
		return stateAborted
	}
	return p
}

// TestThreePhaseCommit shows why kvd does not use three-phase commit. With it, participants do not wait for a dead
// coordinator. But if the coordinator is only partitioned after it has informed one of two participants, they decide
// differently. In the same situation, kvd neither waits long nor decides differently.
func TestThreePhaseCommit(t *testing.T) {
	// The coordinator crashes or is partitioned. The participants cannot distinguish these two cases.
	first, second := statePrecommitted, stateVoted
	first, second = first.stateAfterTimeout(), second.stateAfterTimeout()
	if first == stateVoted || second == stateVoted {
		t.Error("a participant of three-phase commit waits")
	}
	if first == second {
		t.Error("three-phase commit survives a partition, so kvd could use it")
	}

	var cut, firstResolved atomic.Bool
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var c *Cluster
		c = Start(t, Config{
			Shards:  3,
			Dir:     dir,
			Latency: time.Millisecond,
			OnTxnStep: func(node string, step shard.TxnStep) {
				if step == twophase.StepResolve && cut.CompareAndSwap(true, false) {
					// One participant has the decision. The message to the other one is lost.
					firstResolved.Store(true)
					for _, other := range c.Names() {
						if other != "n1" {
							c.Net.Block("n1", other)
							c.Net.Block(other, "n1")
						}
					}
				}
			},
		})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)

		reader := c.Connect("reader", client.Config{})
		keys := keysByLeader(t, reader, 3)
		for _, key := range keys { // connects the client and the shards
			put(t, reader, key, "0")
		}

		cut.Store(true)
		res, err := c.Connect("app", client.Config{}).Txn(timeoutContext(t, recoverTimeout), client.Txn{Then: []client.Op{
			client.OpPut(keys[0], []byte("1")), client.OpPut(keys[1], []byte("1")), client.OpPut(keys[2], []byte("1")),
		}})
		if err != nil {
			t.Fatal(err)
		}

		began := time.Now()
		got, err := reader.GetMany(timeoutContext(t, recoverTimeout), keys)
		if err != nil {
			t.Fatal(err)
		}
		took := time.Since(began)
		for _, key := range keys {
			if kv := got.KVs[key]; string(kv.Value) != "1" || kv.ModRevision != res.Revision {
				t.Errorf("%s is %q at %d, the transaction was executed at %d", key, kv.Value, kv.ModRevision, res.Revision)
			}
		}
		if !firstResolved.Load() || took > txnSettleLimit {
			t.Errorf("the coordinator was partitioned: %v; all keys could be read after %v", firstResolved.Load(), took)
		}

		c.Net.Heal()
		awaitNoTxns(t, reader, time.Now())
	})
}

// keysByLeader waits until node i leads shard i, and returns a key of each shard.
func keysByLeader(t *testing.T, cl *client.Client, shards int) []string {
	t.Helper()
	keys, err := check.AwaitMatchingLeaders(timeoutContext(t, recoverTimeout), cl, shards)
	if err != nil {
		t.Fatal(err)
	}
	return keys
}
