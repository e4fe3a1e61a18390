package sim

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// moveCase is one case of TestMoveMatrix: a fault of one node, at one step of a move of slots.
type moveCase struct {
	step        string
	stepsToSkip int64  // how often to let the step pass before the fault
	victim      string // a node, or "here" for the node that takes the step
	fault       nodeFault
}

func (x moveCase) String() string {
	return fmt.Sprintf("%s %d/%s %s", x.step, x.stepsToSkip, x.victim, x.fault)
}

// slowMoveDelay is longer than a hand-over of slots may take.
const slowMoveDelay = 3 * time.Second

// maxMoveCases is how many random cases of the matrix a run tests.
const maxMoveCases = 24

// TestMoveMatrix crashes, partitions or slows down a node at each step while slots move concurrently to two new shards.
// Meanwhile, a client increments counters. In the end, all shards must have their share of the slots, and no increment
// may be lost or executed twice.
func TestMoveMatrix(t *testing.T) {
	var cells []moveCase
	for _, step := range append([]string{string(replica.StepCopied)}, twophase.Steps...) {
		for nth := range int64(2) {
			cells = append(cells, moveCase{step, nth, "here", faultSlow})
			for _, victim := range []string{"here", "n1", "n2", "n3"} {
				cells = append(cells, moveCase{step, nth, victim, faultCrash}, moveCase{step, nth, victim, faultPartitioned})
			}
		}
	}

	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	rng.Shuffle(len(cells), func(i, k int) { cells[i], cells[k] = cells[k], cells[i] })
	cells = cells[:unlessShort(maxMoveCases, maxMoveCases/4)]

	var workers sync.WaitGroup
	var next, reached atomic.Int64
	for range 2 {
		workers.Go(func() {
			for i := next.Add(1) - 1; int(i) < len(cells); i = next.Add(1) - 1 {
				t.Run(cells[i].String(), func(t *testing.T) {
					dir := t.TempDir()
					synctest.Test(t, func(t *testing.T) {
						if cells[i].run(t, dir) {
							reached.Add(1)
						}
					})
				})
			}
		})
	}
	workers.Wait()

	t.Logf("%d of %d steps were reached", reached.Load(), len(cells))
	if int(reached.Load()) < len(cells)/2 {
		t.Error("most steps were not reached")
	}
}

// run tests one case. It reports whether the step was reached.
func (x moveCase) run(t *testing.T, dir string) bool {
	var armed atomic.Bool
	var before atomic.Int64
	reached := make(chan string, 1)
	awaitSecondMove := newMoveBarrier(t)
	var c *Cluster
	c = Start(t, Config{
		Dir:     dir,
		Latency: time.Millisecond,
		OnTxnStep: func(node string, step shard.TxnStep) {
			if step == replica.StepCopied {
				awaitSecondMove()
			}
			if !armed.Load() || string(step) != x.step || before.Add(1) <= x.stepsToSkip || !armed.CompareAndSwap(true, false) {
				return
			}
			victim := cmp.Or(map[string]string{"here": node}[x.victim], x.victim)
			if x.fault == faultSlow {
				time.Sleep(slowMoveDelay)
			} else {
				x.fault.inject(c, victim, nil)
			}
			reached <- victim
		},
	})
	defer c.Close()
	c.WaitReady(recoverTimeout, c.Names()...)
	cl := c.Connect("app", client.Config{})

	ctx, stop := context.WithCancel(t.Context())
	const keys = 100
	var counts [keys]int
	var counting sync.WaitGroup
	counting.Go(func() {
		for n := 0; ctx.Err() == nil; n++ {
			if got, err := cl.Increment(timeoutContext(t, recoverTimeout), fmt.Sprint("count", n%keys), 1); err != nil || got != int64(counts[n%keys]+1) {
				t.Errorf("count %d to %d: %d, %v", n%keys, counts[n%keys]+1, got, err)
				return
			}
			counts[n%keys]++
		}
	})

	time.Sleep(quietTime)
	armed.Store(true)
	if _, _, err := cl.Admin().Reshard(timeoutContext(t, recoverTimeout), client.ShardChange{Add: 2}, false); err != nil {
		t.Fatal(err)
	}
	victim := ""
	select {
	case victim = <-reached:
		time.Sleep(nodeDownTime)
		x.fault.repair(c, victim)
	case <-time.After(nodeDownTime):
	}

	if err := check.AwaitShards(timeoutContext(t, moveTimeout), cl, 1, 2, 3, 4); err != nil {
		t.Error(err)
	}
	stop()
	counting.Wait()
	for k, n := range counts {
		if kv, err := cl.Get(timeoutContext(t, recoverTimeout), fmt.Sprint("count", k)); n > 0 && (err != nil || string(kv.Value) != strconv.Itoa(n)) {
			t.Errorf("count%d is %s, %v, want %d", k, kv.Value, err, n)
		}
	}
	if err := check.Replicas(timeoutContext(t, recoverTimeout), cl); err != nil {
		t.Error(err)
	}
	return victim != ""
}

// newMoveBarrier returns a function that blocks the first move until a second one calls it. Without it, a move of so few keys
// completes before the next one starts.
func newMoveBarrier(t *testing.T) func() {
	var arrived atomic.Int64
	second := make(chan struct{})
	return func() {
		if arrived.Add(1) == 2 {
			close(second)
		}
		select {
		case <-second:
		case <-time.After(nodeDownTime):
			t.Error("only one move has started, want concurrent moves")
		}
	}
}
