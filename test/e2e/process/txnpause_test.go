package process

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/shard/twophase"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// requireProc skips the test on systems without /proc, which shows whether a process is paused.
func requireProc(t *testing.T) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("needs /proc to see whether a process is paused")
	}
}

// TestPausedInTxn pauses a leader at each step of a cross-shard transaction, and resumes it when other nodes have taken
// over. In virtual time, a whole process cannot pause. TestTxnMatrix in test/integration/sim tests the other failures.
func TestPausedInTxn(t *testing.T) {
	t.Parallel()
	requireProc(t)
	for _, step := range twophase.Steps {
		t.Run(step, func(t *testing.T) {
			t.Parallel()
			victim := 1 // leader of the participant
			if twophase.IsCoordinatorStep(step) {
				victim = 0
			}

			// Each step has its own cluster, because a node that loses a shard repeatedly does not get it back for minutes.
			c := cluster.Start(t, cluster.Options{Faults: &cluster.Faults{}})
			cl := c.Client()
			pauseInTxn(t, c, cl, victim, step)

			ctx, cancel := context.WithTimeout(t.Context(), 2*cluster.WaitTimeout)
			defer cancel()
			if err := check.Replicas(ctx, cl); err != nil {
				t.Error(err)
			}
		})
	}
}

// lastStepTimeout is how long after the response to the client a test waits for the last steps of a transaction, before it
// tries another one.
const lastStepTimeout = 5 * time.Second

// pausedTxn is a transaction during which a node is paused.
type pausedTxn struct {
	keys []string
	done chan struct{} // closed when the client has the result
	res  client.TxnResult
	err  error
}

// pauseInTxn pauses a node at a step of a transaction, and checks the outcome before and after the node is resumed.
func pauseInTxn(t *testing.T, c *cluster.Cluster, cl *client.Client, victim int, step string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*cluster.WaitTimeout)
	defer cancel()
	var x *pausedTxn
	for x == nil || !x.awaitPause(ctx, t, c, victim) { // the victim no longer led the shard
		keys, err := check.AwaitMatchingLeaders(ctx, cl, 2)
		if err != nil {
			t.Fatal(err)
		}
		x = startTxn(ctx, t, c, cl, keys, victim, step)
	}

	<-x.done
	if err := check.AwaitNoTxns(ctx, cl); err != nil { // other nodes have resolved it
		t.Errorf("%s: %v", step, err)
	}

	c.Resume(victim)
	for range 2 { // the second check is after the resumed node has continued
		if _, err := check.TxnEffect(ctx, cl, x.keys, "0", "1", x.res, x.err); err != nil {
			t.Errorf("%s: %v", step, err)
		}
		c.WaitHealthy(cluster.WaitTimeout)
	}
}

// startTxn starts a transaction that changes keys from 0 to 1. The victim will pause at the given step.
func startTxn(ctx context.Context, t *testing.T, c *cluster.Cluster, cl *client.Client, keys []string, victim int, step string) *pausedTxn {
	t.Helper()
	x := &pausedTxn{keys: keys, done: make(chan struct{})}
	txn := client.Txn{}
	for _, key := range keys {
		if _, err := cl.Put(ctx, key, []byte("0")); err != nil {
			t.Fatal(err)
		}
		txn.If = append(txn.If, client.IfValue(key, client.Equal, []byte("0")))
		txn.Then = append(txn.Then, client.OpPut(key, []byte("1")))
	}
	if err := c.PauseAtStep(ctx, victim, step); err != nil {
		t.Fatal(err)
	}
	go func() {
		defer close(x.done)
		x.res, x.err = cl.Txn(ctx, txn)
	}()
	return x
}

// awaitPause waits until the node is paused. It returns false if the transaction has ended without a pause, because the node
// was not involved in the step.
func (x *pausedTxn) awaitPause(ctx context.Context, t *testing.T, c *cluster.Cluster, victim int) bool {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var late <-chan time.Time
	done := x.done
	canceled := make(chan error, 1)
	for {
		paused, err := c.IsPaused(victim)
		switch {
		case err != nil:
			t.Fatal(err)
		case paused:
			return true
		}

		select {
		case <-time.After(time.Millisecond):
		case <-done:
			done, late = nil, time.After(lastStepTimeout)
		case <-late: // the node may still pause until it has confirmed the cancellation
			go func() { canceled <- c.CancelPause(ctx, victim) }()
		case err := <-canceled:
			if err != nil {
				t.Fatal(err)
			}
			return false
		case <-ctx.Done():
			t.Fatalf("%s does not pause", c.Node(victim).Name)
		}
	}
}

// TestTxnInDoubt: a transaction is prepared, but its anchor shard loses the majority before it decides. kvctl shows the
// transaction, and the shard that it waits for. When the majority is back, the transaction is resolved.
func TestTxnInDoubt(t *testing.T) {
	t.Parallel()
	requireProc(t)
	c := cluster.Start(t, cluster.Options{Nodes: 4, Faults: &cluster.Faults{}})
	cl, k := c.Client(), newKvctl(t, c.Endpoints()...)
	ctx, cancel := context.WithTimeout(t.Context(), 3*cluster.WaitTimeout)
	defer cancel()
	m, err := cl.Admin().ClusterMap(ctx)
	if err != nil {
		t.Fatal(err)
	}
	keyOf := check.KeyPerShard(m, "key") // by shard
	keys := []string{keyOf[1], keyOf[2]}

	c.Kill(2) // each shard has two replicas left: on n1 and n2, and on n2 and n4
	x := startTxn(ctx, t, c, cl, keys, 0, twophase.StepDecide)
	for !x.awaitPause(ctx, t, c, 0) { // n2 still led shard 1
		x = startTxn(ctx, t, c, cl, keys, 0, twophase.StepDecide)
	}

	txn := wantFields(t, awaitTxnInDoubt(t, k, "list"),
		"id:string", "shard:number", "state:string", "anchor:number", "others:list", "revision:number", "since_ms:number", "keys:list")
	wantEqual(t, "state", txn["state"], any("prepared"))
	wantEqual(t, "anchor", txn["anchor"], any(1))
	wantEqual(t, "key", jsonList(t, txn["keys"])[0], any(keys[1]))

	// Only the leader reports the age of a transaction. A follower may not have applied the end of the transaction yet.
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error { // there may be an election
		ages := 0
		for _, node := range []int{1, 3} {
			metrics, err := c.Metrics(ctx, node)
			if err != nil {
				return err
			}
			ages += strings.Count(metrics, "\nkvd_txn_in_doubt_seconds{shard=\"2\"} ")
		}
		if ages != 1 {
			return fmt.Errorf("%d replicas report the age of the transaction, want 1", ages)
		}
		return nil
	})

	resolved := wantFields(t, awaitTxnInDoubt(t, k, "resolve"), "id:string", "shard:number", "outcome:string", "revision:number")
	wantEqual(t, "id", resolved["id"], txn["id"])
	wantEqual(t, "outcome", resolved["outcome"], any("silent"))

	c.Resume(0)
	<-x.done
	if err := check.AwaitNoTxns(ctx, cl); err != nil {
		t.Error(err)
	}
	if _, err := check.TxnEffect(ctx, cl, keys, "0", "1", x.res, x.err); err != nil {
		t.Error(err)
	}
}

// awaitTxnInDoubt runs a subcommand of 'kvctl txn', which must time out on shard 1, and returns the one transaction that it
// shows. It retries while there is none, because on a busy host the other shard can miss the timeout, too.
func awaitTxnInDoubt(t *testing.T, k *kvctl, command string) any {
	t.Helper()
	var result kvctlResult
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		result = k.run(t, "txn", command, "--timeout", "5s", "-o", "json")
		if !strings.Contains(result.stdout, `"id"`) {
			return fmt.Errorf("txn %s shows no transaction: %+v", command, result)
		}
		return nil
	})

	result.wantStatus(t, statusFailed, "shard 1")
	txns := jsonList(t, decodeObject(t, result.stdout)["txns"])
	if len(txns) != 1 {
		t.Fatalf("txn %s shows %v, want one transaction", command, txns)
	}
	return txns[0]
}
