package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
)

// These tests check that no job waits long next to a free handler.

// maxJobWait is the bound of docs/using/workers.md, with a second for the requests.
const maxJobWait = concurrency.DefaultVisibility*3/2 + time.Second

// timedJobs runs jobs whose values say how long they take, such as "5m name", and records when they have started.
type timedJobs struct {
	mu       sync.Mutex // guards the maps, which are by value
	pushedAt map[string]time.Time
	runs     map[string][]time.Time
}

func newTimedJobs() *timedJobs {
	return &timedJobs{pushedAt: make(map[string]time.Time), runs: make(map[string][]time.Time)}
}

func (j *timedJobs) handle(ctx context.Context, m concurrency.Message) error {
	j.mu.Lock()
	j.runs[string(m.Value)] = append(j.runs[string(m.Value)], time.Now())
	j.mu.Unlock()

	text, _, _ := strings.Cut(string(m.Value), " ")
	length, err := time.ParseDuration(text)
	sleepFor(ctx, length)
	return errors.Join(err, ctx.Err())
}

// onlyRun returns when a job has started.
func (j *timedJobs) onlyRun(t *testing.T, value string) time.Time {
	t.Helper()
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.runs[value]) != 1 {
		t.Fatalf("job %q has run %d times, want once", value, len(j.runs[value]))
	}
	return j.runs[value][0]
}

// probe pushes a short job every second, and checks that each of them starts within a bound.
func (j *timedJobs) probe(t *testing.T, q *concurrency.Queue, length, bound time.Duration) {
	t.Helper()
	for i := range int(length.Seconds()) {
		value := fmt.Sprint("0s probe", i)
		j.pushedAt[value] = time.Now()
		noError(t, q.Push(t.Context(), []byte(value)))
		time.Sleep(time.Second)
	}
	time.Sleep(bound)

	j.mu.Lock()
	defer j.mu.Unlock()
	for value, pushedAt := range j.pushedAt {
		if runs := j.runs[value]; len(runs) == 0 || runs[0].Sub(pushedAt) > bound {
			t.Fatalf("job %q has waited for more than %v next to a free handler", value, bound)
		}
	}
}

// crashWith leaves jobs in their first attempt with a consumer that has crashed. They expire in 10 s.
func crashWith(t *testing.T, q *concurrency.Queue, cl *client.Client, values ...string) {
	t.Helper()
	for _, value := range values {
		noError(t, q.Push(t.Context(), []byte(value)))
		popJob(t, concurrency.NewQueue(cl, q.Name(), concurrency.Visibility(8*time.Second)), value)
	}
}

// TestWorkServesAfterCrash: suspects delay other jobs only briefly, however long and however many they are, and whatever the workers run.
func TestWorkServesAfterCrash(t *testing.T) {
	var manyShort []string
	for i := range 30 {
		manyShort = append(manyShort, fmt.Sprint("5s suspect", i))
	}
	for name, test := range map[string]struct {
		workers  int
		suspects []string
	}{
		"short suspect": {3, []string{"1s suspect"}},
		"long suspects": {1, []string{"2m first", "2m second"}},
		"many suspects": {1, manyShort},
	} {
		t.Run(name, func(t *testing.T) {
			withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
				q, jobs := s.Queue("jobs", concurrency.MaxAttempts(2)), newTimedJobs()
				crashWith(t, q, s.Client(), test.suspects...)
				for i := range test.workers {
					// A worker starts while its job waits, so each of them gets one.
					noError(t, q.Push(t.Context(), fmt.Append(nil, "1h long", i)))
					noError(t, q.Pause(t.Context()))
					defer startWorker(t, q, jobs.handle, concurrency.Concurrency(10), concurrency.Grace(0)).stopWithoutErrors()
					noError(t, q.Resume(t.Context()))
					time.Sleep(time.Second)
				}

				jobs.probe(t, q, 5*time.Minute, maxJobWait)
				for _, suspect := range test.suspects {
					jobs.onlyRun(t, suspect)
				}
				wantQueueDepth(t, q, concurrency.Depth{Taken: uint64(test.workers)})
			})
		})
	}
}

// TestWorkSuspectSparesLastAttempt: a suspect waits for a long job that its crash would make a dead letter, but other jobs do not.
func TestWorkSuspectSparesLastAttempt(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q, jobs := s.Queue("jobs", concurrency.MaxAttempts(2)), newTimedJobs()
		crashWith(t, q, s.Client(), "1s suspect")
		noError(t, q.Push(t.Context(), []byte("2m last")))
		noError(t, q.Nack(t.Context(), popJob(t, q, "2m last").ID))
		defer startWorker(t, q, jobs.handle, concurrency.Concurrency(10), concurrency.Grace(0)).stopWithoutErrors()

		jobs.probe(t, q, 3*time.Minute, maxJobWait)
		if gap := jobs.onlyRun(t, "1s suspect").Sub(jobs.onlyRun(t, "2m last")); gap < 2*time.Minute {
			t.Errorf("the suspect has begun next to a last attempt, %v after that", gap)
		}
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}

// TestWorkWithAckInDoubt: the transaction of one job stays in doubt, because the shard of its result has lost its quorum. Its worker
// keeps renewing and running the others, whether the handler or another client has begun that transaction.
func TestWorkWithAckInDoubt(t *testing.T) {
	t.Run("own", func(t *testing.T) { testAckInDoubt(t, true /* isOwn */) })
	t.Run("of another client", func(t *testing.T) { testAckInDoubt(t, false /* isOwn */) })
}

func testAckInDoubt(t *testing.T, isOwn bool) {
	var isArmed, isPartitioned atomic.Bool
	cfg := Config{Nodes: 5, Shards: 5, SameDate: true}
	cfg.OnTxnStep = func(_ string, step shard.TxnStep) {
		if step == "decide" && isArmed.Swap(false) {
			for !isPartitioned.Load() {
				time.Sleep(time.Millisecond)
			}
		}
	}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, admin *client.Client, m *client.Map) {
		replicasOf := func(key string) []string {
			i := slices.IndexFunc(m.Shards, func(s client.MapShard) bool { return s.ID == m.Owners[slot.Of([]byte(key))] })
			return slices.Clone(m.Shards[i].Replicas)
		}
		var result string
		var victims []string
		for i := 0; len(victims) < 2; i++ {
			result = fmt.Sprint("result", i)
			victims = slices.DeleteFunc(replicasOf(result), func(node string) bool { return slices.Contains(replicasOf("{jobs}"), node) })
		}

		cl, jobs := c.Connect("worker", client.Config{}), newTimedJobs()
		source, q := concurrency.NewQueue(cl, "jobs"), concurrency.NewQueue(admin, "jobs")
		var otherClient sync.WaitGroup
		defer otherClient.Wait()
		w := startWorker(t, source, func(ctx context.Context, job concurrency.Message) error {
			if string(job.Value) != "with a result" {
				return jobs.handle(ctx, job)
			}
			if isOwn {
				return errorOf(cl.Transact(ctx, func(tx *client.Tx) error { return errors.Join(tx.Put(result, nil), source.AckTx(tx, job.ID)) }))
			}
			otherClient.Go(func() {
				_, _ = admin.Transact(t.Context(), func(tx *client.Tx) error { return errors.Join(tx.Put(result, nil), q.AckTx(tx, job.ID)) })
			})
			sleepFor(ctx, 20*time.Second) // its renewal shares a settle with that of the long job
			return nil
		}, concurrency.Concurrency(2))
		defer w.stop()

		noError(t, q.Push(t.Context(), []byte("1m long")))
		isArmed.Store(true)
		noError(t, q.Push(t.Context(), []byte("with a result")))
		for isArmed.Load() {
			time.Sleep(time.Millisecond)
		}
		for _, victim := range victims {
			c.Net.Partition([]string{victim}, slices.Concat(c.Names(), c.ClientHosts()))
		}
		isPartitioned.Store(true)

		// The handler of that job is busy until its transaction times out.
		jobs.probe(t, q, 90*time.Second, concurrency.DefaultVisibility)
		jobs.onlyRun(t, "1m long")
		c.Net.Heal()
		time.Sleep(2 * time.Minute)
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}

// TestWorkOnSlowCluster: if every settle takes so long that it seems locked, a worker still renews and acks all its jobs in time.
func TestWorkOnSlowCluster(t *testing.T) {
	const count = 300
	withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
		q, jobs := concurrency.NewQueue(s.Client(), "jobs"), newTimedJobs()
		for i := range count {
			noError(t, q.Push(t.Context(), fmt.Append(nil, "90s job", i)))
		}
		w := startWorker(t, q, jobs.handle, concurrency.Concurrency(count))
		time.Sleep(time.Second)
		c.Disk("n1").SetSyncDelay(2100 * time.Millisecond)
		time.Sleep(2 * time.Minute)
		c.Disk("n1").SetSyncDelay(0)

		if errs := w.stop(); len(errs) > 0 {
			t.Errorf("got %d errors, want none; the first is: %v", len(errs), errs[0])
		}
		for i := range count {
			jobs.onlyRun(t, fmt.Sprint("90s job", i))
		}
		wantQueueDepth(t, q, concurrency.Depth{})
	})
}

// TestStalledOutcomesApplyOnce: an outcome that is sent both in a stalled batch and singly takes effect once, and no job is reported as lost.
func TestStalledOutcomesApplyOnce(t *testing.T) {
	const each = 10
	results := map[string]error{
		"succeeds": nil,
		"fails":    errors.New("failed"),
		"snoozes":  concurrency.Snooze(0),
		"gives up": concurrency.GiveUp(errors.New("failed")),
	}
	wantAttempts := map[string][]int{"succeeds": {1}, "fails": {1, 2}, "snoozes": {1, 1}, "gives up": {1}}

	for _, isSet := range []bool{false, true} {
		withQueueCluster(t, 1, func(t *testing.T, c *Cluster, s *concurrency.Session) {
			noBackoff := concurrency.Backoff(0, 0)
			q := concurrency.NewQueue(s.Client(), "jobs", noBackoff)
			source := workSource(q)
			if isSet {
				source = concurrency.NewQueueSet(s.Client(), "jobs", noBackoff)
			}
			for kind := range results {
				for i := range each {
					noError(t, errorOf(q.PushJob(t.Context(), fmt.Sprint(kind, i), []byte(kind))))
				}
			}

			var mu sync.Mutex // guards attempts
			attempts := make(map[string][]int)
			w := startWorker(t, source, func(ctx context.Context, m concurrency.Message) error {
				sleepFor(ctx, 11*time.Second) // its renewal is in flight when it ends
				mu.Lock()
				defer mu.Unlock()
				attempts[m.Name] = append(attempts[m.Name], m.Attempts)
				if len(attempts[m.Name]) > 1 {
					return nil
				}
				return results[string(m.Value)]
			}, concurrency.Concurrency(each*len(results)))
			time.Sleep(time.Second)
			c.Disk("n1").SetSyncDelay(2100 * time.Millisecond)
			time.Sleep(2 * time.Minute)
			c.Disk("n1").SetSyncDelay(0)

			if errs := w.stop(); len(errs) != 2*each {
				t.Errorf("%T: got the errors %v, want only the %d of the handlers", source, errs, 2*each)
			}
			for kind, want := range wantAttempts {
				for i := range each {
					if got := attempts[fmt.Sprint(kind, i)]; !slices.Equal(got, want) {
						t.Errorf("%T: a job that %s has had the attempts %v, want %v", source, kind, got, want)
					}
				}
			}
			wantQueueDepth(t, q, concurrency.Depth{Dead: each})
		})
	}
}
