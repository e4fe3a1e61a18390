package sim

import (
	"context"
	"fmt"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/check"
)

// txnSettleLimit is how soon after the fault the transaction must be decided and executed on all shards.
const txnSettleLimit = 3 * time.Second

// nodeFault is the fault of a node at one step.
type nodeFault string

const (
	faultClientLeaves    nodeFault = "client leaves"
	faultCrash           nodeFault = "crash"
	faultPartitioned     nodeFault = "partitioned"
	faultReceivesNothing nodeFault = "receives nothing"
	faultSendsNothing    nodeFault = "sends nothing"
	faultSlow            nodeFault = "is slow"
	nodeDownTime                   = 8 * time.Second
	maxMatrixTime                  = time.Minute
	// slowNodeDelay is longer than other nodes wait before they query the decision, and longer than clients wait before they
	// check the node.
	slowNodeDelay = 1500 * time.Millisecond
)

// txnCase is one case of TestTxnMatrix.
type txnCase struct {
	step        string
	onOtherNode bool // the node that leads the other shard has the fault
	fault       nodeFault
	via         string // one of prepareMessages
}

// prepareMessages are the ways in which a part is prepared. All but the last are values of the label "via" of
// kvd_txn_prepares_total.
var prepareMessages = []string{viaIndividual, viaRound, viaTurn}

const (
	viaIndividual = "individual" // the transaction has a range
	viaRound      = "round"
	viaTurn       = "turn" // several clients commit transactions on a common key until the fault occurs
)

// writersVia is the number of clients whose prepares take a message. With more than one, they repeat their transactions.
var writersVia = map[string]int{viaIndividual: 1, viaRound: 1, viaTurn: 4}

func (c txnCase) String() string {
	location := "on this node"
	if c.onOtherNode {
		location = "on the other node"
	}
	return fmt.Sprintf("%s/%s %s/%s", c.step, c.fault, location, c.via)
}

// TestTxnMatrix crashes, partitions or slows down a node, or makes the client disappear, at every step of a transaction
// over two shards. The transaction must be executed completely or not at all, in agreement with the client's result.
// It must be resolved within 3 s, and leave no records.
func TestTxnMatrix(t *testing.T) {
	var cells []txnCase
	for i, step := range twophase.Steps {
		faults := []txnCase{{step: step, fault: faultClientLeaves}, {step: step, fault: faultSlow}}
		for k, fault := range []nodeFault{faultCrash, faultPartitioned, faultReceivesNothing, faultSendsNothing} {
			variants := []txnCase{{step: step, fault: fault}, {step: step, onOtherNode: true, fault: fault}}
			chosen := (i + k) % 2
			faults = append(faults, unlessShort(variants, variants[chosen:chosen+1])...)
		}
		for k, x := range faults {
			chosen := (i + k) % len(prepareMessages)
			for _, via := range unlessShort(prepareMessages, prepareMessages[chosen:chosen+1]) {
				x.via = via
				cells = append(cells, x)
			}
		}
	}

	var (
		workers sync.WaitGroup
		next    atomic.Int64
		mu      sync.Mutex // guards what follows
		results = map[string]int{}
		slowest time.Duration
	)
	for range 2 {
		workers.Go(func() {
			for i := next.Add(1) - 1; int(i) < len(cells); i = next.Add(1) - 1 {
				t.Run(cells[i].String(), func(t *testing.T) {
					dir := t.TempDir()
					synctest.Test(t, func(t *testing.T) {
						end, took := cells[i].run(t, dir)
						mu.Lock()
						defer mu.Unlock()
						results[end]++
						slowest = max(slowest, took)
					})
				})
			}
		})
	}
	workers.Wait()

	t.Logf("%d cases; results of the clients: %v; all were resolved within %v", len(cells), results, slowest)
	if !t.Failed() && len(results) < 2 {
		t.Errorf("all cases had the same result: %v", results)
	}
}

// run tests one case. It returns the client's result, and how long after the fault the transaction was resolved.
func (x txnCase) run(t *testing.T, dir string) (end string, took time.Duration) {
	var armed, injected atomic.Bool
	var c *Cluster
	ctx, leave := context.WithTimeout(t.Context(), maxMatrixTime)
	defer leave()
	reached := make(chan time.Time, 1)
	victim := x.victim()
	c = Start(t, Config{
		Dir:     dir,
		Latency: time.Millisecond,
		OnTxnStep: func(node string, step shard.TxnStep) {
			if string(step) != x.step || !armed.CompareAndSwap(true, false) {
				return
			}
			injected.Store(true)
			x.fault.inject(c, victim, leave)
			reached <- time.Now()
		},
	})
	defer c.Close()
	c.WaitReady(recoverTimeout, c.Names()...)

	reader := c.Connect("reader", client.Config{})
	writers := x.connectWriters(t, c, reader)
	repeat := len(writers) > 1
	if repeat {
		go func() {
			for inUse := false; !inUse && sleepFor(ctx, 30*time.Millisecond); {
				inUse = x.prepareCount(c) > 0
				armed.Store(inUse)
			}
		}()
	} else {
		armed.Store(true)
	}

	var writing sync.WaitGroup
	for _, w := range writers {
		writing.Go(func() {
			for w.increment(ctx, x.via) && repeat && !injected.Load() {
				// Let the resolve finish, so that the next transaction does not conflict with it and leave its round.
				time.Sleep(5 * time.Millisecond)
			}
		})
	}
	writing.Wait()

	var start time.Time
	select {
	case start = <-reached:
	case <-time.After(maxMatrixTime):
		t.Fatal("the step was not reached")
	}
	took = awaitNoTxns(t, reader, start)
	if took > txnSettleLimit {
		t.Errorf("the transaction was resolved %v after the fault", took)
	}
	time.Sleep(nodeDownTime - time.Since(start))
	if x.prepareCount(c) == 0 {
		t.Errorf("no prepare was sent via %s", x.via)
	}

	x.fault.repair(c, victim)
	c.AwaitRecovery(recoverTimeout)
	for _, w := range writers {
		var err error
		end, err = check.TxnEffect(timeoutContext(t, recoverTimeout), reader, w.keys, strconv.Itoa(w.value-1), strconv.Itoa(w.value), w.result, w.err)
		if err != nil {
			t.Error(err)
		}
	}
	if err := check.Replicas(timeoutContext(t, recoverTimeout), reader); err != nil {
		t.Error(err)
	}
	awaitNoTxns(t, reader, time.Now())
	checkNoTxnRecords(t, c, dir, 2)
	return end, took
}

// prepareCount returns how many parts the first coordinator has prepared in the way of the case.
func (x txnCase) prepareCount(c *Cluster) float64 {
	if x.via == viaTurn {
		return c.Metric("n1", "kvd_txn_turns_total", "")
	}
	return c.Metric("n1", "kvd_txn_prepares_total", x.via)
}

// txnWriter increments two keys in one transaction.
type txnWriter struct {
	client *client.Client
	keys   []string // the shard of the first one is the anchor
	value  int      // written by the last transaction
	result client.TxnResult
	err    error

	commonKey string // all writers put it if their transactions are to take turns
}

// connectWriters returns the writers of a case, each with keys of its own.
func (x txnCase) connectWriters(t *testing.T, c *Cluster, reader *client.Client) []*txnWriter {
	tags := keysByLeader(t, reader, 2)
	writers := make([]*txnWriter, writersVia[x.via])
	for i := range writers {
		w := &txnWriter{client: c.Connect(fmt.Sprint("app", i), client.Config{}), commonKey: "{" + tags[1] + "}common"}
		for _, tag := range tags {
			key := fmt.Sprintf("{%s}%d", tag, i)
			put(t, reader, key, "0")
			w.keys = append(w.keys, key)
		}
		if _, err := w.client.GetMany(timeoutContext(t, recoverTimeout), w.keys); err != nil { // connects the client
			t.Fatal(err)
		}
		writers[i] = w
	}
	return writers
}

// increment runs the next transaction, and reports whether it succeeded.
func (w *txnWriter) increment(ctx context.Context, via string) bool {
	w.value++
	var txn client.Txn
	for _, key := range w.keys {
		txn.If = append(txn.If, client.IfValue(key, client.Equal, []byte(strconv.Itoa(w.value-1))))
		txn.Then = append(txn.Then, client.OpPut(key, []byte(strconv.Itoa(w.value))))
	}
	switch via {
	case viaIndividual:
		txn.Else = []client.Op{client.OpDeleteRange(client.Prefix(w.keys[1] + "/"))}
	case viaTurn:
		txn.Then = append(txn.Then, client.OpPut(w.commonKey, nil))
	}

	w.result, w.err = w.client.Txn(ctx, txn)
	return w.err == nil && w.result.Succeeded
}

// victim returns the node with the fault. n1 leads the anchor, which is the shard that decides the transaction. n2
// leads the other shard.
func (x txnCase) victim() string {
	if twophase.IsCoordinatorStep(x.step) != x.onOtherNode {
		return "n1"
	}
	return "n2"
}

// inject causes the fault. leave ends the client's context.
func (f nodeFault) inject(c *Cluster, victim string, leave func()) {
	switch f {
	case faultClientLeaves:
		leave()
	case faultSlow:
		time.Sleep(slowNodeDelay)
	case faultCrash:
		c.disks[victim].Break(errCrash)
		c.Net.Crash(victim)
	default:
		for _, name := range c.Names() {
			if name == victim {
				continue
			}
			if f != faultSendsNothing {
				c.Net.Block(name, victim)
			}
			if f != faultReceivesNothing {
				c.Net.Block(victim, name)
			}
		}
	}
}

// repair ends the fault.
func (f nodeFault) repair(c *Cluster, victim string) {
	switch f {
	case faultClientLeaves, faultSlow:
	case faultCrash:
		c.Crash(victim)
		c.StartNode(victim)
	default:
		c.Net.Heal()
	}
}

// awaitNoTxns waits until no transaction is in progress, and returns the time since start.
func awaitNoTxns(t *testing.T, cl *client.Client, start time.Time) time.Duration {
	t.Helper()
	if err := check.AwaitNoTxns(timeoutContext(t, recoverTimeout/2), cl); err != nil {
		t.Fatal(err)
	}
	return time.Since(start)
}

// cleanupTime is how long after the last transaction its records are deleted.
const cleanupTime = 3 * time.Second

// checkNoTxnRecords stops the nodes and checks their data files. Cross-shard transactions may leave only one record for
// each other shard. It has the lowest transaction number that this shard may still use as anchor.
func checkNoTxnRecords(t *testing.T, c *Cluster, dir string, shards int) {
	t.Helper()
	time.Sleep(cleanupTime)
	for _, name := range c.Names() {
		c.StopNode(name)
		checkNoTxnRecordsIn(t, filepath.Join(dir, name), shards)
	}
}

func checkNoTxnRecordsIn(t *testing.T, dir string, shards int) {
	t.Helper()
	for id := 1; id <= shards; id++ {
		st, err := store.Open(store.Config{Path: filepath.Join(dir, fmt.Sprint("shard-", id), "data.db")})
		if err != nil {
			t.Fatal(err)
		}

		for _, kind := range []store.RecordKind{store.Intents, store.Decisions} {
			anchors := 0
			if err := st.Records(kind).Each(func(key string, value []byte) error {
				var pb logpb.Anchor
				anchors++
				if key[0] != 'a' || anchors >= shards {
					t.Errorf("%s, shard %d: %q is left: %x", dir, id, key, value)
				} else if err := proto.Unmarshal(value, &pb); err != nil || len(pb.Finished) > 0 {
					t.Errorf("%s, shard %d: of anchor %d is left, besides its floor: %v (%v)", dir, id, pb.Shard, &pb, err)
				}
				return nil
			}); err != nil {
				t.Error(err)
			}
		}

		if err := st.Close(); err != nil {
			t.Error(err)
		}
	}
}
