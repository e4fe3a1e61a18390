package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/grant"
)

// These tests check the calls of QueueSet that keep no state, on which the HTTP gateway depends.

// popOnceFromSet is one run of a pop with an idempotency key. The runs agree on a source, and then make the same take.
func popOnceFromSet(t *testing.T, cl *client.Client, key string, count int) ([]concurrency.Message, error) {
	t.Helper()
	ctx, set := t.Context(), concurrency.NewQueueSet(cl, "hooks/", concurrency.Visibility(time.Hour))
	request, err := cl.Internal().ClaimIdempotencyKey(ctx, key, 1 /* fingerprint */)
	noError(t, err)
	decision, isDecided, err := request.Decided(ctx)
	noError(t, err)
	if !isDecided {
		source, err := set.Wait(ctx)
		noError(t, err)
		decision, err = request.Decide(ctx, [2]uint64{1, uint64(source)})
		noError(t, err)
	}
	return set.TryPopFrom(request.Bind(ctx), concurrency.Source(decision[1]), count)
}

func deliveriesOf(messages []concurrency.Message) (ids []string) {
	for _, m := range messages {
		ids = append(ids, m.Queue+" "+m.ID)
	}
	return ids
}

// TestQueueSetPopIsRepeatable: another process that repeats a pop gets the same jobs, as far as they are in flight. After a slot move it
// gets those or an error, and never the jobs of another pop.
func TestQueueSetPopIsRepeatable(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx, other := t.Context(), c.Connect("other", client.Config{})
		pushEach(t, cl, 5, "", tenantNames(20)...)
		first, err := popOnceFromSet(t, cl, "key", 20)
		noError(t, err)

		set := concurrency.NewQueueSet(cl, "hooks/")
		ack := concurrency.Outcome{Queue: first[0].Queue, ID: first[0].ID, Action: concurrency.ActionAck}
		renewal := concurrency.Outcome{Queue: first[1].Queue, ID: first[1].ID, Action: concurrency.ActionRenew}
		for _, want := range []error{nil, concurrency.ErrNotTaken} {
			if results, err := set.Settle(ctx, ack, renewal); err != nil || !errors.Is(results[0], want) || results[1] != nil {
				t.Fatalf("got %v and %v, want %v for the ack", results, err, want)
			}
		}
		ack.Queue = "other"
		if _, err := set.Settle(ctx, ack); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("got %v for a queue outside of the set, want ErrInvalid", err)
		}

		want := deliveriesOf(first[1:])
		if retry, err := popOnceFromSet(t, other, "key", 20); !slices.Equal(deliveriesOf(retry), want) || len(want) != 19 {
			t.Errorf("the retry got %q and %v, want %q", deliveriesOf(retry), err, want)
		}

		// The shard that keeps the record of a pop still has the history of the slots that have left. The other has only a part of it.
		pops := make(map[string][]concurrency.Message)
		for i := range 8 {
			key := fmt.Sprint("key", i)
			pops[key], err = popOnceFromSet(t, cl, key, 10)
			noError(t, err)
		}
		reshard(t, cl, client.ShardChange{Add: 1})
		time.Sleep(20 * time.Second)
		repeated, lost := 0, 0
		for key, messages := range pops {
			switch retry, err := popOnceFromSet(t, other, key, 10); {
			case errors.Is(err, client.ErrAnswerLost):
				lost++
			case slices.Equal(deliveriesOf(retry), deliveriesOf(messages)):
				repeated++
			default:
				t.Errorf("after the move, the retry got %q and %v, want %q", deliveriesOf(retry), err, deliveriesOf(messages))
			}
		}
		if repeated == 0 || lost == 0 {
			t.Errorf("%d pops were repeated and %d lost, want some of each", repeated, lost)
		}
	})
}

// busyAccount is a grant.Account that has memory only for known needs.
type busyAccount struct{}

func (busyAccount) Offer(int, int) (int, bool)      { return 0, true }
func (busyAccount) TryHold(int) bool                { return true }
func (busyAccount) Hold(context.Context, int) error { return nil }
func (busyAccount) Adjust(int, int)                 {}
func (busyAccount) Trim()                           {}

// TestQueueSetPopWithSmallGrant: a pop takes only the jobs that fit into its grant, and a queue with a large job keeps its turn.
func TestQueueSetPopWithSmallGrant(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx, set := grant.NewContext(t.Context(), busyAccount{}), concurrency.NewQueueSet(cl, "hooks/")
		pushEach(t, cl, 10, "", "hooks/a", "hooks/c")
		pushEach(t, cl, 10, strings.Repeat("x", 50_000), "hooks/b")
		source, err := set.Wait(ctx)
		noError(t, err)

		taken := make(map[string]int)
		for i := range 8 {
			messages, err := set.TryPopFrom(ctx, source, 3)
			noError(t, err)
			if i == 0 && len(messages) == 3 {
				t.Errorf("got the jobs %q, want only those before the large one", deliveriesOf(messages))
			}
			for _, m := range messages {
				taken[m.Queue]++
			}
		}
		if min(taken["hooks/a"], taken["hooks/b"], taken["hooks/c"]) < 2 {
			t.Errorf("got the jobs %v, want the queues to take turns", taken)
		}
	})
}

// TestQueueSetChoosesFairly: a consumer without state chooses a distant shard as often as a near one, and is woken by either.
func TestQueueSetChoosesFairly(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		ctx, set := t.Context(), concurrency.NewQueueSet(c.Connect("gateway", client.Config{}), "hooks/")
		c.Net.SetLatency("n1", "gateway", 40*time.Millisecond)
		for shard := uint32(1); shard <= 3; shard++ {
			name := tenantsOn(m, shard, 1)[0]
			time.AfterFunc(time.Second, func() { pushEach(t, cl, 1, "", name) })
			source, err := set.Wait(timeoutContext(t, 2*time.Second))
			noError(t, err)
			if messages, err := set.TryPopFrom(ctx, source, 10); len(messages) != 1 || messages[0].Queue != name {
				t.Fatalf("got %+v and %v, want the job of %s", messages, err, name)
			}
		}
		if source, err := set.Find(ctx); !errors.Is(err, concurrency.ErrQueueEmpty) {
			t.Errorf("got the source %d and %v, want ErrQueueEmpty", source, err)
		}

		pushEach(t, cl, 1, "", tenantNames(20)...)
		chosen := make(map[uint32]int)
		for range 150 {
			source, err := set.Wait(ctx)
			noError(t, err)
			chosen[m.Owners[source]]++
		}
		if min(chosen[1], chosen[2], chosen[3]) < 20 {
			t.Errorf("got the choices %v, want about 50 for each shard", chosen)
		}
	})
}
