package client_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// expectUnknownOutcome runs a write that gets no response within three seconds, and returns its OutcomeUnknownError.
func expectUnknownOutcome(t *testing.T, write func(context.Context) error) *client.OutcomeUnknownError {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	err := write(ctx)
	var e *client.OutcomeUnknownError
	if !errors.Is(err, client.ErrOutcomeUnknown) || !errors.As(err, &e) || !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("the write ended with %v, want an unknown outcome", err)
	}
	return e
}

// mustSettle finds out what became of a write with an unknown outcome, or makes sure that it is never executed. If this is
// not possible, it fails the test.
func mustSettle(t *testing.T, e *client.OutcomeUnknownError) client.Settled {
	t.Helper()
	s, err := e.Settle(timeoutContext(t, time.Minute))
	if err != nil {
		t.Fatalf("settle: %v", err)
	}
	return s
}

// TestSettleExecuted: writes are executed, but their responses are lost. Settle returns what each write did, even if it
// is called twice.
func TestSettleExecuted(t *testing.T) {
	for _, unary := range []bool{false, true} {
		t.Run(fmt.Sprintf("unary=%v", unary), func(t *testing.T) {
			runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
				p := startProxies(t, c, 1)
				defer p.close()
				cl, done := p.connect(t, "app", client.Config{Unary: unary})
				defer done()
				other, done := connect(t, c, client.Config{})
				defer done()
				testSettleExecuted(t, p, cl, other)
			})
		})
	}
}

func testSettleExecuted(t *testing.T, p *proxies, cl, other *client.Client) {
	t.Helper()
	ctx := timeoutContext(t, 10*time.Minute)
	dropResponses := func(write func(context.Context) error) *client.OutcomeUnknownError {
		t.Helper()
		p.setFaults(faultCounts{loseReply: 1000})
		defer p.setFaults(faultCounts{})
		return expectUnknownOutcome(t, write)
	}
	first, err := cl.Put(ctx, "k", []byte("1"))
	if err != nil {
		t.Fatal(err)
	}

	put := dropResponses(func(ctx context.Context) error {
		_, err := cl.Put(ctx, "k", []byte("2"), client.IfRevision(first.Revision), client.WithPrev())
		return err
	})
	kv, err := other.Get(ctx, "k")
	if err != nil || string(kv.Value) != "2" || kv.Version != 2 {
		t.Fatalf("after the put: %+v, %v", kv, err)
	}
	for range 2 { // the cluster keeps the outcome until the client's next write
		s := mustSettle(t, put)
		if !s.Executed || s.Err != nil || s.Revision != kv.ModRevision || s.Prev == nil || string(s.Prev.Value) != "1" {
			t.Errorf("put settled as %+v", s)
		}
	}

	// A rejection is an outcome, too.
	rejected := dropResponses(func(ctx context.Context) error {
		_, err := cl.Put(ctx, "k", []byte("3"), client.CreateOnly())
		return err
	})
	s := mustSettle(t, rejected)
	var cond *client.ConditionError
	if !s.Executed || !errors.As(s.Err, &cond) || cond.Revision != kv.ModRevision {
		t.Errorf("rejected put settled as %+v", s)
	}

	del := dropResponses(func(ctx context.Context) error {
		_, err := cl.Delete(ctx, "k")
		return err
	})
	if s := mustSettle(t, del); !s.Executed || s.Deleted != 1 || s.Err != nil {
		t.Errorf("delete settled as %+v", s)
	}
	if _, err := other.Get(ctx, "k"); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("after the delete: %v", err)
	}

	// The record of a range delete lacks the number of keys, so Settle has to count them.
	putKeys(t, other, "{r}", 20)
	pieces := dropResponses(func(ctx context.Context) error {
		_, err := cl.DeletePrefix(ctx, "{r}")
		return err
	})
	if s := mustSettle(t, pieces); !s.Executed || s.Deleted != 20 || s.Err != nil {
		t.Errorf("delete of a prefix settled as %+v", s)
	}

	// Afterwards, the client works as before.
	for i := range 20 {
		testOneKey(t, cl, fmt.Sprintf("later%d", i))
	}
}

// TestSettleVoid: requests are delayed, and their writes are settled before or after they arrive. If Settle has
// returned that a write was not executed (it is void), its request does nothing when it arrives later.
func TestSettleVoid(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, 1)
		defer p.close()
		cl, done := p.connect(t, "app", client.Config{})
		defer done()
		other, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, 10*time.Minute)
		for _, key := range []string{"put", "delete"} {
			if _, err := cl.Put(ctx, key, []byte("1")); err != nil {
				t.Fatal(err)
			}
		}

		p.setFaults(faultCounts{loseRequest: 1000, duplicate: 1000})
		put := expectUnknownOutcome(t, func(ctx context.Context) error {
			_, err := cl.Put(ctx, "put", []byte("2"))
			return err
		})
		del := expectUnknownOutcome(t, func(ctx context.Context) error {
			_, err := cl.Delete(ctx, "delete")
			return err
		})
		p.setFaults(faultCounts{})

		// Some requests arrive before their write is settled, and some after. Both outcomes are possible, but they must
		// be true.
		putExecuted, deleteExecuted := mustSettle(t, put).Executed, mustSettle(t, del).Executed
		time.Sleep(maxDuplicateDelay)
		if kv, err := other.Get(ctx, "put"); err != nil || putExecuted != (string(kv.Value) == "2") {
			t.Errorf("put executed: %v, but the key is %+v, %v", putExecuted, kv, err)
		}
		if res, err := other.GetWithInfo(ctx, "delete"); err != nil || deleteExecuted == res.Found {
			t.Errorf("delete executed: %v, but the key is %+v, %v", deleteExecuted, res, err)
		}

		// Without duplicates, no request arrives at all.
		p.setFaults(faultCounts{loseRequest: 1000})
		put = expectUnknownOutcome(t, func(ctx context.Context) error {
			_, err := cl.Put(ctx, "never", nil)
			return err
		})
		p.setFaults(faultCounts{})
		for range 2 {
			if s := mustSettle(t, put); s.Executed || s.Revision != 0 || s.Err != nil {
				t.Errorf("put settled as %+v", s)
			}
		}
		if _, err := other.Get(ctx, "never"); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("the void put: %v", err)
		}
	})
}

// TestSettleWithoutQuorum: a leader has appended a write to its log, but cannot commit it. Until there is a quorum, the
// write is neither executed nor void, and Settle waits.
func TestSettleWithoutQuorum(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, 10*time.Minute)
		first, err := cl.Put(ctx, "k", []byte("1"))
		if err != nil {
			t.Fatal(err)
		}

		leader := leaderOf(t, cl, "k")
		followers := allExcept(c.Names(), leader)
		c.Net.Partition([]string{leader}, followers)
		c.Net.Partition(followers[:1], followers[1:])
		put := expectUnknownOutcome(t, func(ctx context.Context) error {
			_, err := cl.Put(ctx, "k", []byte("2"), client.IfRevision(first.Revision))
			return err
		})
		if _, err := put.Settle(timeoutContext(t, 3*time.Second)); !errors.Is(err, client.ErrUnavailable) && !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("settled without a quorum: %v", err)
		}

		c.Net.Heal()
		c.WaitReady(time.Minute, c.Names()...)
		s := mustSettle(t, put)
		kv, err := cl.Get(ctx, "k")
		if err != nil {
			t.Fatal(err)
		}
		if s.Executed != (string(kv.Value) == "2") || (s.Executed && s.Revision != kv.ModRevision) {
			t.Errorf("settled as %+v, the key is %+v", s, kv)
		}
	})
}

// TestSettleDeleteOverShards: a range of keys on three shards is deleted in batches, and the responses of all three are lost.
// The error has the outcome of each shard, and each can be settled.
func TestSettleDeleteOverShards(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 3}, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, 1)
		defer p.close()
		cl, done := p.connect(t, "app", client.Config{})
		defer done()
		other, done := connect(t, c, client.Config{})
		defer done()
		putKeys(t, other, "k", 300)
		if _, err := cl.Count(timeoutContext(t, time.Minute)); err != nil { // the client has the cluster map now
			t.Fatal(err)
		}

		p.rejectsTxns = true
		p.setFaults(faultCounts{loseReply: 1000})
		var err error
		expectUnknownOutcome(t, func(ctx context.Context) error {
			var res client.DeleteResult
			res, err = cl.DeleteRange(ctx, "k", "l")
			if res.Deleted != 0 {
				t.Errorf("%d keys are reported as deleted, although no response has arrived", res.Deleted)
			}
			return err
		})
		p.setFaults(faultCounts{})

		var joined interface{ Unwrap() []error }
		var op *client.Error
		if !errors.As(err, &op) || !errors.As(op.Err, &joined) || len(joined.Unwrap()) != 3 {
			t.Fatalf("got %v, want the errors of three shards", err)
		}

		var deleted uint64
		for _, shardErr := range joined.Unwrap() {
			var piece *client.OutcomeUnknownError
			if !errors.As(shardErr, &piece) {
				t.Fatalf("%v is not an OutcomeUnknownError", shardErr)
			}
			deleted += mustSettle(t, piece).Deleted
		}
		if deleted != 300 {
			t.Errorf("the pieces deleted %d of 300 keys", deleted)
		}
	})
}
