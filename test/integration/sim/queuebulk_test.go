package sim

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

var allDead = concurrency.DeadSet{All: true}

// storeDeadLetters writes n dead letters, and returns their IDs. If name is set, it returns the name of each.
func storeDeadLetters(t *testing.T, cl *client.Client, queueName string, n int, payload []byte, name func(i int) string) (ids []string) {
	t.Helper()
	prefix := queue.PrefixOf(queueName)
	var ops []client.Op
	for i := range n {
		sequence := uint64(1000 + i)
		if name != nil {
			sequence = queue.NamedSequence(sequence)
		}
		id := queue.Position(0, 5, sequence)
		ids = append(ids, id)
		ops = append(ops,
			client.OpPut(prefix.Key(queue.Dead, id), queue.Encode(1, payload), client.AllowReserved()),
			client.OpPut(prefix.Key(queue.Reasons, id), []byte("why"), client.AllowReserved()))
		if name != nil {
			ops = append(ops, client.OpPut(prefix.NameKey(id), []byte(name(i)), client.AllowReserved()))
		}
	}
	for batch := range slices.Chunk(ops, min(3000, 4<<20/(len(payload)+1))) {
		_, err := cl.Txn(t.Context(), client.Txn{Then: batch})
		noError(t, err)
	}
	return ids
}

func backlogPushIDs(n int) (ids []string) {
	for i := range uint64(n) {
		ids = append(ids, queue.PushID(queue.Position(0, 1, 1000+i)))
	}
	return ids
}

func wantDeadResult(t *testing.T, got concurrency.DeadResult, err error, count int, nameInUse ...string) {
	t.Helper()
	if err != nil || got.Count != count || !slices.Equal(got.NameInUse, nameInUse) {
		t.Fatalf("got %+v and %v, want the count %d and the names in use %q", got, err, count, nameInUse)
	}
}

// TestQueueBulkRoundTrips: canceling, retrying and dropping take a few round trips for each 256 messages, and push IDs share one scan.
func TestQueueBulkRoundTrips(t *testing.T) {
	// A batch takes up to three reads and a commit, each with a round trip to the leader and one from there to a follower.
	const messages, batches, roundTripsPerBatch = 5000, 20, 4 * 2
	withQueueConfig(t, Config{Shards: 1, Latency: 15 * time.Millisecond}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, cl, q := t.Context(), s.Client(), s.Queue("jobs")
		time.Sleep(15 * time.Second) // the leader moves to its preferred node
		timed := func(what string, op func() (int, error)) time.Duration {
			began := time.Now()
			if n, err := op(); n != messages || err != nil {
				t.Fatalf("%s: got %d and %v, want %d", what, n, err, messages)
			}
			took := time.Since(began)
			if limit := (batches + 1) * roundTripsPerBatch * 30 * time.Millisecond; took > limit {
				t.Errorf("%s took %v for %d messages, want at most %v", what, took, messages, limit)
			}
			return took
		}

		storeBacklog(t, cl, "jobs", 1 /* revision */, messages)
		timed("cancel", func() (int, error) {
			res, err := q.CancelMany(ctx, backlogPushIDs(messages))
			return res.Canceled, err
		})

		ids := storeDeadLetters(t, cl, "jobs", 2*messages, nil /* payload */, func(i int) string { return fmt.Sprint(i) })
		dropped := timed("drop", func() (int, error) { return q.DropDead(ctx, ids[:messages]...) })
		retried := timed("retry", func() (int, error) { return q.RetryDead(ctx, ids[messages:]...) })
		if retried > 2*dropped {
			t.Errorf("retrying took %v, want at most twice the %v of dropping as many", retried, dropped)
		}

		waiting, err := q.Waiting(ctx, 0 /* limit */)
		noError(t, err)
		timed("cancel of listed jobs", func() (int, error) {
			ids = nil
			for _, m := range waiting {
				ids = append(ids, m.ID)
			}
			res, err := q.CancelMany(ctx, ids)
			return res.Canceled, err
		})
		wantNoQueueKeys(t, cl)
	})
}

// TestQueueBulkCancel: a cancel counts each message once, reports those in flight, and ends their deliveries only on request.
func TestQueueBulkCancel(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		q, pushIDs := fillAllStates(t, s, "jobs", 2)
		ids := slices.Collect(maps.Values(pushIDs))
		ids = append(ids, pushIDs["waiting0"], backlogPushIDs(1)[0])
		var taken []concurrency.ListedMessage
		for _, state := range []concurrency.MessageState{"waiting", "dead", "delayed", "taken"} {
			page, err := q.List(ctx, state, 1, "" /* token */)
			noError(t, err)
			taken = page.Messages
			ids = append(ids, taken[0].ID)
		}

		if res, err := q.CancelMany(ctx, append(ids, "nonsense")); res.Canceled > 0 || !errors.Is(err, client.ErrInvalid) {
			t.Fatalf("with an invalid ID, got %+v and %v, want only ErrInvalid", res, err)
		}
		inFlight := slices.Sorted(slices.Values([]string{pushIDs["taken0"], pushIDs["taken1"], taken[0].ID}))
		if res, err := q.CancelMany(ctx, ids); res.Canceled != 6 || !slices.Equal(res.InFlight, inFlight) || err != nil {
			t.Fatalf("got %+v and %v, want 6 canceled and %q in flight", res, err, inFlight)
		}
		wantQueueDepth(t, q, concurrency.Depth{Taken: 2})

		if res, err := q.CancelMany(ctx, ids, concurrency.CancelRunning()); res.Canceled != 2 || len(res.InFlight) > 0 || err != nil {
			t.Fatalf("got %+v and %v, want 2 canceled", res, err)
		}
		for _, err := range []error{q.Renew(ctx, taken[0].ID), q.Ack(ctx, taken[0].ID)} {
			if !errors.Is(err, concurrency.ErrNotTaken) {
				t.Errorf("the consumer of a canceled message got %v, want ErrNotTaken", err)
			}
		}
		wantNoQueueKeys(t, s.Client())
	})
}

// TestQueueBulkAmongFailures: while workers keep failing jobs, a cancel of all of them ends, and misses none.
func TestQueueBulkAmongFailures(t *testing.T) {
	const messages = 600
	withQueueConfig(t, Config{Nodes: 1, Shards: 1, Latency: time.Millisecond}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx := t.Context()
		q := s.Queue("poison")
		storeBacklog(t, s.Client(), "poison", 1 /* revision */, messages)
		var workers routines
		workers.begin(ctx)
		for range 20 {
			workers.run(func(ctx context.Context) {
				for m, err := q.Pop(ctx); err == nil; m, err = q.Pop(ctx) {
					_ = q.NackAfter(ctx, m.ID, time.Second) // it may have been canceled
				}
			})
		}

		time.Sleep(100 * time.Millisecond)
		if res, err := q.CancelMany(ctx, backlogPushIDs(messages), concurrency.CancelRunning()); res.Canceled != messages || err != nil {
			t.Errorf("got %+v and %v, want %d canceled", res, err, messages)
		}
		workers.stop()
		wantNoQueueKeys(t, s.Client())
	})
}

// TestRetryOfAllStopsAtItsStart: a retry of all dead letters leaves those that die while it runs, so failing jobs cannot prolong it.
func TestRetryOfAllStopsAtItsStart(t *testing.T) {
	const letters = 5000 // more than are listed at a time
	withQueueConfig(t, Config{Nodes: 1, Shards: 1, Latency: time.Millisecond}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q := s.Queue("jobs", concurrency.MaxAttempts(1))
		storeDeadLetters(t, s.Client(), "jobs", letters, nil /* payload */, nil /* name */)
		enqueueJob(t, q, "late")
		late := popJob(t, q, "late")

		var failing sync.WaitGroup
		defer failing.Wait()
		failing.Go(func() {
			time.Sleep(20 * time.Millisecond)
			noError(t, q.Nack(t.Context(), late.ID))
		})
		res, err := q.RetryDeadLetters(t.Context(), allDead)
		wantDeadResult(t, res, err, letters)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: letters, Dead: 1})
	})
}

// TestRetryReclaimsName: a retried job has its name again, unless another job has it. Then the letter stays as it is.
func TestRetryReclaimsName(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs")
		names := []string{"free", "used", "twice", "twice"}
		ids := storeDeadLetters(t, s.Client(), "jobs", len(names), []byte("old"), func(i int) string { return names[i] })
		_, err := q.PushJob(ctx, "used", []byte("new"))
		noError(t, err)

		res, err := q.RetryDeadLetters(ctx, allDead)
		wantDeadResult(t, res, err, 2, ids[1], ids[3])
		if pushed, err := q.PushJob(ctx, "free", nil); pushed || err != nil {
			t.Errorf("a push of the retried name got %t and %v, want a duplicate", pushed, err)
		}
		if n, err := q.RetryDead(ctx, ids[1]); n != 0 || !errors.Is(err, concurrency.ErrNameInUse) {
			t.Errorf("got %d and %v, want ErrNameInUse", n, err)
		}
		single := keyedRequest{key: "single", line: "POST queues/jobs/dead/" + ids[1] + "/retry"}
		single.wantReason(t, c, http.StatusConflict, "name_in_use")

		_, err = q.CancelJob(ctx, "used")
		noError(t, err)
		single.wantReason(t, c, http.StatusConflict, "name_in_use")
		res, err = q.RetryDeadLetters(ctx, concurrency.DeadSet{IDs: ids})
		wantDeadResult(t, res, err, 1, ids[3])

		// Dropping a letter leaves the name with the job that has it.
		res, err = q.DropDeadLetters(ctx, allDead)
		wantDeadResult(t, res, err, 1)
		for _, name := range names[:3] {
			if found, err := q.CancelJob(ctx, name); found != concurrency.JobPending || err != nil {
				t.Errorf("the cancel of %q found %q and %v, want a pending job", name, found, err)
			}
		}
		wantNoQueueKeys(t, s.Client())
	})
}

// TestRetryOfLargeLetters: a batch ends before it exceeds the limit of a transaction.
func TestRetryOfLargeLetters(t *testing.T) {
	const letters = 12
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q, payload := s.Queue("jobs"), bytes.Repeat([]byte("x"), concurrency.MaxMessageSize)
		storeDeadLetters(t, s.Client(), "jobs", letters, payload, nil /* name */)
		res, err := q.RetryDeadLetters(t.Context(), allDead)
		wantDeadResult(t, res, err, letters)
		for range letters {
			popJob(t, q, string(payload))
		}
	})
}

// TestQueueBulkExactlyOnce: all runs of a request respond alike, even if they overlap, and a late one changes nothing.
func TestQueueBulkExactlyOnce(t *testing.T) {
	const messages = 700
	withEachKindOfRetry(t, Config{Shards: 1, Latency: time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, newRequest func(string) keyedRequest) {
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		q := s.Queue("jobs", concurrency.Visibility(time.Hour), concurrency.MaxAttempts(1))
		sendRepeatedly := func(path string, body, want any, meanwhile func()) {
			t.Helper()
			data, bodyErr := json.Marshal(body)
			wantData, err := json.Marshal(want)
			noError(t, errors.Join(bodyErr, err))
			req := newRequest("POST queues/jobs/" + path + " " + string(data))
			send := func(node string) {
				if got, err := req.send(ctx, c, node); strings.Join(strings.Fields(got.body), "") != string(wantData) {
					t.Errorf("%s at %s: got %v and %v, want %s", path, node, got, err, wantData)
				}
			}

			var runs sync.WaitGroup
			for _, node := range c.Names() {
				runs.Go(func() { send(node) })
				time.Sleep(3 * time.Millisecond)
			}
			runs.Wait()
			meanwhile()
			send("n1")
		}

		storeBacklog(t, cl, "jobs", 1 /* revision */, messages)
		m, ids := popJob(t, q, ""), backlogPushIDs(messages)
		sendRepeatedly("cancel", jsonObject{"ids": ids}, jsonapi.CanceledMessages{Canceled: messages - 1, InFlight: ids[:1]}, func() {
			noError(t, q.Release(ctx, m.ID))
		})
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1})
		_, err := q.Purge(ctx)
		noError(t, err)

		ids = storeDeadLetters(t, cl, "jobs", messages, nil /* payload */, func(i int) string { return fmt.Sprint(i) })
		sendRepeatedly("dead/drop", jsonObject{"ids": ids[300:]}, jsonapi.EndedDeadLetters{Count: messages - 300, NameInUse: []string{}}, func() {})
		_, err = q.PushJob(ctx, "7", nil)
		noError(t, err)
		sendRepeatedly("dead/retry", jsonObject{"all": true}, jsonapi.EndedDeadLetters{Count: 299, NameInUse: ids[7:8]}, func() {
			_, err := q.CancelJob(ctx, "7")
			noError(t, errors.Join(err, q.Nack(ctx, popJob(t, q, "").ID)))
		})
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 298, Dead: 2})
		_, err = q.Purge(ctx)
		noError(t, err)

		// Unlike the ID in a list, a push ID also matches the letter of a job that has died again.
		ids = storeDeadLetters(t, cl, "jobs", 300, nil /* payload */, func(i int) string { return fmt.Sprint(i) })
		_, err = q.PushJob(ctx, "7", nil, concurrency.PushDelay(time.Hour))
		noError(t, err)
		failAgain := func() { noError(t, q.Nack(ctx, popJob(t, q, "").ID)) }
		sendRepeatedly("dead/retry", jsonObject{"ids": pushIDsOf(ids[1:])}, jsonapi.EndedDeadLetters{Count: 298, NameInUse: ids[7:8]}, failAgain)
		sendRepeatedly("dead/retry", jsonObject{"ids": pushIDsOf(ids[:1])}, jsonapi.EndedDeadLetters{Count: 1, NameInUse: []string{}}, failAgain)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 297, Delayed: 1, Dead: 3})
	})
}

func pushIDsOf(positions []string) (ids []string) {
	for _, position := range positions {
		ids = append(ids, queue.PushID(position))
	}
	return ids
}

// TestDeadLettersByPushID: a push ID selects a job's dead letter, and nothing while the job is in another state.
func TestDeadLettersByPushID(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, q := t.Context(), s.Queue("jobs", concurrency.MaxAttempts(1))
		ids := storeDeadLetters(t, s.Client(), "jobs", 3, nil /* payload */, nil /* name */)
		pushIDs := pushIDsOf(ids)

		res, err := q.RetryDeadLetters(ctx, concurrency.DeadSet{IDs: []string{pushIDs[0], ids[0], ids[1]}})
		wantDeadResult(t, res, err, 2)
		res, err = q.DropDeadLetters(ctx, concurrency.DeadSet{IDs: pushIDs[:2]})
		wantDeadResult(t, res, err, 0)
		keyedRequest{key: "drop", line: "DELETE queues/jobs/dead/" + pushIDs[0]}.wantReason(t, c, http.StatusNotFound, "not_found")
		keyedRequest{key: "retry", line: "POST queues/jobs/dead/" + pushIDs[2] + "/retry"}.want(t, c, "n1", http.StatusOK)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 3})

		seen, err := q.Stats(ctx)
		noError(t, err)
		noError(t, q.Nack(ctx, popJob(t, q, "").ID))
		res, err = q.DropDeadLetters(ctx, concurrency.DeadSet{IDs: pushIDs, UpToRevision: &seen.Revision})
		wantDeadResult(t, res, err, 0)
		res, err = q.DropDeadLetters(ctx, concurrency.DeadSet{IDs: pushIDs})
		wantDeadResult(t, res, err, 1)
	})
}

// TestQueueBulkBadInput: a request that does not say which messages it means changes none.
func TestQueueBulkBadInput(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		id := storeDeadLetters(t, s.Client(), "jobs", 1, nil /* payload */, nil /* name */)[0]
		tooMany := `{"ids": [` + strings.Repeat(`"`+id+`",`, jsonapi.MaxBulkIDs) + `"` + id + `"]}`
		for _, path := range []string{"cancel", "dead/retry", "dead/drop"} {
			for _, body := range []string{
				"", "{}", `{"all": false}`, `{"ids": null}`, `{"id": "` + id + `"}`, `{"ids": [], "all": true}`, `{"ids": ["` + id + `", ""]}`, tooMany,
			} {
				keyedRequest{line: "POST queues/jobs/" + path + " " + body}.want(t, c, "n1", http.StatusBadRequest)
			}
			keyedRequest{line: "POST queues/jobs/" + path + ` {"ids": []}`}.want(t, c, "n1", http.StatusOK)
		}
		keyedRequest{line: `POST queues/jobs/cancel {"all": true}`}.want(t, c, "n1", http.StatusBadRequest)
		keyedRequest{line: `POST queues/jobs/cancel?job=x {"ids": ["` + id + `"]}`}.want(t, c, "n1", http.StatusBadRequest)
		wantQueueDepth(t, s.Queue("jobs"), concurrency.Depth{Dead: 1})
	})
}

// TestQueueBulkPermissions: the permission for a queue allows its bulk operations, and that of a producer does not.
func TestQueueBulkPermissions(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ids := storeDeadLetters(t, cl, "jobs", 3, nil /* payload */, func(i int) string { return fmt.Sprint(i) })
		admin := c.EnableAccessControl(t.Context())
		tokenOf := func(permission string) string {
			var grants []client.Permission
			for _, g := range kvdpb.QueueGrants(permission, "jobs") {
				grants = append(grants, client.Permission{Kind: g.Kind.DisplayName(), Prefix: string(g.Prefix)})
			}
			return tokenWithGrants(t, admin, permission, grants...)
		}
		producer, operator := tokenOf("queue-push"), tokenOf("queue")
		for i, path := range []string{"cancel", "dead/retry", "dead/drop"} {
			line := fmt.Sprintf(`POST queues/jobs/%s {"ids": [%q, %q]}`, path, ids[i], ids[0])
			keyedRequest{key: "denied " + path, token: producer, line: line}.want(t, c, "n1", http.StatusForbidden)
			allowed := keyedRequest{key: path, token: operator, line: line}
			for range 2 {
				if got := allowed.want(t, c, "n1", http.StatusOK); !strings.Contains(got.body, "1,") {
					t.Errorf("%s: got %v, want one message", path, got)
				}
			}
		}
	})
}

// TestQueuePagesWithPrefix: the pages have each queue whose name has the prefix once, with a tag or without, and no other.
func TestQueuePagesWithPrefix(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		names := []string{"a", "shop", "shop-2", "shop/{3}", "{shop}/mail", "{shop}/p/8", "{shop-4}/mail", "{x", "~{1}", "~2"}
		for _, name := range names {
			storeBacklog(t, s.Client(), name, 1 /* revision */, 40)
		}
		for _, prefix := range []string{"", "shop", "shop-", "shop}", "{", "{shop}", "{shop}/", "~", "none"} {
			var got []string
			for token, first := "", true; first || token != ""; first = false {
				page, next, err := concurrency.QueuePage(t.Context(), s.Client(), 2, token, concurrency.NamePrefix(prefix))
				noError(t, err)
				got = append(got, page...)
				token = next
			}
			want := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !strings.HasPrefix(name, prefix) })
			if prefix == "{shop}" { // the other spelling of that name
				want = append(want, "shop")
			}
			slices.Sort(got)
			slices.Sort(want)
			if !slices.Equal(got, want) {
				t.Errorf("prefix %q: got %q, want %q", prefix, got, want)
			}
		}
	})
}
