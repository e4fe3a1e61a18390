package sim

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

func syncJobName(i int) string { return fmt.Sprint("sync/", i) }

func pushSyncJobs(t *testing.T, cl *client.Client, q *concurrency.Queue, count int) {
	t.Helper()
	for from := 0; from < count; from += 100 {
		var txn concurrency.JobTxn
		for i := from; i < min(from+100, count); i++ {
			txn.ThenJobs = append(txn.ThenJobs, q.PushJobOp(syncJobName(i), []byte("x")))
		}
		_, err := txn.Commit(t.Context(), cl)
		noError(t, err)
	}
}

// wantRecordsOfJobs checks a snapshot of the queue "jobs", whose jobs all have names and whose dead letters all have reasons. It
// returns the number of messages.
func wantRecordsOfJobs(t *testing.T, cl *client.Client, opts ...client.RangeOption) (messages int) {
	t.Helper()
	const prefix queue.Prefix = "queue/{jobs}/"
	keys, lastErrors := make(map[string]int), make(map[string]bool)
	for kv, err := range cl.Range(t.Context(), append(opts, client.Prefix(string(prefix)), client.KeysOnly())...) {
		noError(t, err)
		_, part, _, _ := queue.Split(kv.Key)
		if lastErrors[kv.Key] { // records sort after their messages
			continue
		}
		keys[part]++
		if id, ok := prefix.IDOf(kv.Key); ok && (part == queue.Waiting || part == queue.Taken) {
			lastErrors[prefix.LastErrorKey(id)] = true
		}
	}
	live := keys[queue.Waiting] + keys[queue.Taken]
	if keys[queue.Locations] != live || keys[queue.Names] != live+keys[queue.Dead] || keys[queue.Reasons] != keys[queue.Dead] {
		t.Fatalf("got the wrong records for %d jobs and %d dead letters: %v", live, keys[queue.Dead], keys)
	}
	return live + keys[queue.Dead]
}

// TestInterruptedPurge: a push under a name whose state is none pushes, wherever a purge has stopped.
func TestInterruptedPurge(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, SyncDelay: 3 * time.Millisecond}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		const jobs = 4000
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		q := s.Queue("jobs")
		pushSyncJobs(t, cl, q, jobs)
		began := time.Now()
		if n, err := q.Purge(ctx); n != jobs || err != nil {
			t.Fatalf("purged %d jobs with the error %v, want %d", n, err, jobs)
		}
		took := time.Since(began)

		pushSyncJobs(t, cl, q, jobs)
		_, err := q.Purge(timeoutContext(t, took/3))
		time.Sleep(time.Minute)
		if left := wantRecordsOfJobs(t, cl); left == jobs || err == nil {
			t.Fatalf("the purge has left %d jobs with the error %v, want it to stop halfway", left, err)
		}
		for i := 0; i < jobs; i += 40 {
			state, err := q.JobState(ctx, syncJobName(i))
			noError(t, err)
			pushNamed(t, q, syncJobName(i), state == concurrency.JobNone)
		}
	})
}

// TestPurgeOfMovingJobs: while consumers move the jobs, a purge deletes them all, and every revision has exactly their records.
func TestPurgeOfMovingJobs(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, SyncDelay: time.Millisecond}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		workers := openSession(t, c.Connect("worker", client.Config{}))
		defer workers.Close(t.Context())

		for round := range 8 {
			const jobs = 12
			pushSyncJobs(t, cl, s.Queue("jobs"), jobs)
			first := put(t, cl, "mark", "")
			ctx, stop := context.WithCancel(t.Context())
			var consumers sync.WaitGroup
			for i := range 4 {
				consumers.Go(func() { returnJobs(ctx, workers.Queue("jobs", concurrency.MaxAttempts(2)), i == 0) })
			}
			time.Sleep(time.Duration(round) * 3 * time.Millisecond)

			var purged string
			if round%2 == 0 {
				n, err := s.Queue("jobs").Purge(timeoutContext(t, 10*time.Second))
				noError(t, err)
				purged = fmt.Sprint(n)
			} else {
				purged = keyedRequest{key: fmt.Sprint(round), line: "POST queues/jobs/purge"}.want(t, c, "n1", http.StatusOK).field("purged")
			}
			if left := wantRecordsOfJobs(t, cl); left != 0 || purged != fmt.Sprint(jobs) {
				t.Errorf("purged %s jobs and left %d, want %d and none", purged, left, jobs)
			}
			stop()
			consumers.Wait()

			last := put(t, cl, concurrency.QueuePrefix("jobs")+"end", "")
			for _, revision := range revisionsOfQueue(t, cl, first, last) {
				wantRecordsOfJobs(t, cl, client.AtRevision(revision))
			}
		}
	})
}

// returnJobs keeps taking jobs, and either fails or releases them.
func returnJobs(ctx context.Context, q *concurrency.Queue, fails bool) {
	for ctx.Err() == nil {
		switch m, err := q.Pop(ctx); {
		case err != nil:
		case fails:
			_ = q.Fail(ctx, m.ID, 0 /* delay */, "reason")
		default:
			_ = q.Release(ctx, m.ID)
		}
	}
}

// revisionsOfQueue returns the revisions in which the queue "jobs" has changed. The last must be one of them.
func revisionsOfQueue(t *testing.T, cl *client.Client, first, last uint64) (revisions []uint64) {
	t.Helper()
	for update, err := range cl.Watch(timeoutContext(t, time.Minute), client.Prefix(concurrency.QueuePrefix("jobs")), client.FromRevision(first)) {
		noError(t, err)
		for _, e := range update.Events {
			if e.KV.ModRevision == last {
				return revisions
			}
			if len(revisions) == 0 || revisions[len(revisions)-1] != e.KV.ModRevision {
				revisions = append(revisions, e.KV.ModRevision)
			}
		}
	}
	t.Fatal("the watch has ended")
	return nil
}

// TestNamesWithoutJobs: the records that an interrupted purge of release 1.4 has left keep no push from pushing, and the next purge
// deletes them.
func TestNamesWithoutJobs(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		ctx, cl, q := t.Context(), s.Client(), s.Queue("jobs")
		pushSyncJobs(t, cl, q, 3)
		keys, err := listKeys(ctx, cl, queue.PrefixOf("jobs").Key(queue.Waiting, ""))
		noError(t, err)
		for _, key := range keys {
			_, err := cl.Delete(ctx, key)
			noError(t, err)
		}

		pushNamed(t, q, syncJobName(0), true)
		pushNamed(t, q, syncJobName(0), false)
		for key, want := range []string{"1", "0"} {
			push := keyedRequest{key: fmt.Sprint(key), line: "POST queues/jobs?job=" + syncJobName(1)}
			for range 2 {
				if got := push.want(t, c, "n1", http.StatusOK).field("pushed"); got != want {
					t.Errorf("pushed %s jobs over HTTP, want %s", got, want)
				}
			}
		}

		if n, err := q.Purge(ctx); n != 2 || err != nil {
			t.Errorf("purged %d jobs with the error %v, want 2", n, err)
		}
		wantNoQueueKeys(t, cl)
	})
}

// TestPurgeWithLongQueueName: the records of the jobs count toward the size of a purge's transactions.
func TestPurgeWithLongQueueName(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		const jobs = 800
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		q := s.Queue(strings.Repeat("x", 3000))
		pushSyncJobs(t, cl, q, jobs)
		if n, err := q.Purge(ctx); n != jobs || err != nil {
			t.Fatalf("purged %d jobs with the error %v, want %d", n, err, jobs)
		}
	})
}

// TestLongPurgeOverHTTP: by default, a purge takes as long as its queue needs.
func TestLongPurgeOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		const messages = 8000
		storeBacklog(t, cl, "jobs", 1 /* revision */, messages)
		c.setSyncDelays(2 * time.Second)
		began := time.Now()
		got := keyedRequest{line: "POST queues/jobs/purge"}.want(t, c, "n1", http.StatusOK)
		if took := time.Since(began); !strings.Contains(got.body, fmt.Sprint(messages)) || took < 15*time.Second {
			t.Errorf("got %v after %v, want %d messages after more than the default timeout of other requests", got, took, messages)
		}
	})
}
