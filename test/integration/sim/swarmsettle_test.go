package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	settleBatches     = "settle-batches"
	pausedQueues      = "paused-queues"
	pathSettledBatch  = "batch with missing deliveries settled"
	pathEmptiedQueue  = "queue emptied without a key left"
	pathResumedWaiter = "waiter woken by a resume"
)

var _ = registerFeatures(
	feature{name: settleBatches, percent: 25, uses: history.DedupeSpace, paths: []string{pathSettledBatch, pathEmptiedQueue}, start: startSettleBatches},
	feature{name: pausedQueues, percent: 20, uses: history.DedupeSpace, paths: []string{pathResumedWaiter}, start: startPausedQueues},
)

// errRoundOver ends a round whose state is no longer known, or that has reported a violation.
var errRoundOver = errors.New("the round is over")

// batchRound has a queue of its own, whose messages it knows exactly until its first error.
type batchRound struct {
	*retryingClient
	session *concurrency.Session
	queue   *concurrency.Queue

	ids []string // of the deliveries, by value
}

func (s *swarm) runBatchRounds(name string, steps func(r *batchRound) []func(context.Context) error) {
	s.cluster.ClientHost(keyedHost)
	s.runClients(name, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, _ *rand.Rand) {
		session := openSession(s.t, cl)
		defer session.Close(s.t.Context())
		sender := s.newRetryingClient(name+"-http", number)
		sender.isPaced = true
		for i := 0; sleepFor(ctx, durationBelow(sender.rng, s.paced(time.Second))); i++ {
			q := session.Queue(fmt.Sprint(name, number, "-", i), concurrency.Visibility(time.Hour))
			r := &batchRound{retryingClient: sender, session: session, queue: q}
			for _, step := range steps(r) {
				if ctx.Err() != nil || step(ctx) != nil {
					break
				}
			}
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		return errorOf(cl.DeleteKeys(ctx, client.Prefix(queue.Root+"{"+name), client.IncludeReserved()))
	})
}

// startSettleBatches sends each batched pop and settle to two gateways concurrently. Their responses must be equal, and their effect
// that of one run. Each round ends with an empty queue, which must have no key.
func startSettleBatches(s *swarm) {
	s.runBatchRounds(settleBatches, func(r *batchRound) []func(context.Context) error {
		return []func(context.Context) error{
			r.direct(r.push), r.popBatches, r.direct(r.endOthers), r.settle, r.direct(r.drain), r.direct(r.wantNoKeys),
		}
	})
}

// direct returns a step that uses the Go client.
func (r *batchRound) direct(step func(context.Context) error) func(context.Context) error {
	return func(context.Context) error {
		err := step(timeoutContext(r.swarm.t, r.swarm.longCallTimeout()))
		if !errors.Is(err, errRoundOver) {
			r.swarm.recorder.RecordCall(strings.TrimSuffix(r.workload, "-http"), r.number, history.CallRequest, err)
		}
		return err
	}
}

func (r *batchRound) failf(format string, args ...any) error {
	r.swarm.report(fmt.Errorf("batch %s: %s", r.queue.Name(), fmt.Sprintf(format, args...)))
	return errRoundOver
}

// post decodes the response on which the runs of a request agree.
func (r *batchRound) post(ctx context.Context, req keyedRequest, into any) error {
	resp, ok := r.send(ctx, req)
	if !ok {
		return errRoundOver
	}
	if resp.status != http.StatusOK || json.Unmarshal([]byte(resp.body), into) != nil {
		return r.failf("%s: got %v", req.line, resp)
	}
	return nil
}

func (r *batchRound) request(rest string) keyedRequest {
	return r.newRequest("POST queues/" + r.queue.Name() + "/" + rest)
}

const batchSize = 8

// push adds the messages 0 to 7, of which a random half have names.
func (r *batchRound) push(ctx context.Context) (err error) {
	for i := 0; i < batchSize && err == nil; i++ {
		if value := fmt.Append(nil, i); r.rng.IntN(2) == 0 {
			_, err = r.queue.PushJob(ctx, string(value), value)
		} else {
			err = r.queue.Push(ctx, value)
		}
	}
	return err
}

// pop expects the next messages for their first attempt.
func (r *batchRound) pop(ctx context.Context, req keyedRequest, count int) error {
	var got jsonapi.Deliveries
	if err := r.post(ctx, req, &got); err != nil {
		return err
	}
	for _, m := range got.Messages {
		if *m.Text != fmt.Sprint(len(r.ids)) || m.Attempts != 1 || len(got.Messages) != count {
			return r.failf("got message %s at attempt %d among %d, want %d at the first among %d", *m.Text, m.Attempts, len(got.Messages), len(r.ids), count)
		}
		r.ids = append(r.ids, m.ID)
	}
	return nil
}

// popBatches takes the messages 0 to 6. The last one expires soon.
func (r *batchRound) popBatches(ctx context.Context) error {
	if err := r.pop(ctx, r.request("batch/pop?count=6&visibility=1h"), 6); err != nil {
		return err
	}
	callCtx := timeoutContext(r.swarm.t, r.swarm.longCallTimeout())
	m, err := r.session.Queue(r.queue.Name(), concurrency.Visibility(time.Second)).TryPop(callCtx)
	if err == nil && string(m.Value) != "6" && m.Attempts == 1 && r.swarm.has(noFaults) {
		return r.failf("got message %s after the batch, want 6", m.Value)
	}
	if err != nil || string(m.Value) != "6" { // a slow pop can lose its message
		return errRoundOver
	}
	r.ids = append(r.ids, m.ID)
	return nil
}

// endOthers cancels the running message 5 and the waiting message 7, and takes 6 again once it has expired.
func (r *batchRound) endOthers(ctx context.Context) error {
	waiting, err := r.queue.Waiting(ctx, 0 /* limit */)
	if err != nil {
		return err
	}
	if len(waiting) != 1 {
		return r.failf("%d messages wait after the pops, want 1", len(waiting))
	}
	if _, err := r.queue.CancelMany(ctx, []string{r.ids[5], waiting[0].ID}, concurrency.CancelRunning()); err != nil {
		return err
	}

	m, err := r.queue.Pop(ctx)
	if errors.Is(err, concurrency.ErrQueueEmpty) { // timers stand still during an outage
		return errRoundOver
	}
	if err != nil {
		return err
	}
	return r.queue.Release(ctx, m.ID)
}

func (r *batchRound) settle(ctx context.Context) error {
	outcomes := []concurrency.Outcome{
		{ID: r.ids[0], Action: concurrency.ActionAck},
		{ID: r.ids[0], Action: concurrency.ActionAck},
		{ID: r.ids[1], Action: concurrency.ActionFail, Reason: "once"},
		{ID: r.ids[2], Action: concurrency.ActionRelease},
		{ID: r.ids[3], Action: concurrency.ActionFail, Reason: "final", MaxAttempts: 1},
		{ID: r.ids[4], Action: concurrency.ActionRenew},
	}
	var want []string
	if r.rng.IntN(4) > 0 {
		want = r.ids[5:]
		outcomes = append(outcomes,
			concurrency.Outcome{ID: r.ids[5], Action: concurrency.ActionRelease},
			concurrency.Outcome{ID: r.ids[6], Action: oneOf(r.rng, concurrency.ActionAck, concurrency.ActionRenew)})
	}
	r.rng.Shuffle(len(outcomes), func(i, j int) { outcomes[i], outcomes[j] = outcomes[j], outcomes[i] })

	var got jsonapi.Settled
	if err := r.post(ctx, r.request("settle "+settleBody(outcomes)), &got); err != nil {
		return err
	}
	if !slices.Equal(slices.Sorted(slices.Values(got.Missing)), slices.Sorted(slices.Values(want))) {
		return r.failf("got the missing IDs %q, want %q", got.Missing, want)
	}
	if len(want) > 0 {
		r.swarm.reached(pathSettledBatch)
	}
	return nil
}

// drain checks what the settle has left, and ends each message in another way.
func (r *batchRound) drain(ctx context.Context) error {
	messages, err := r.queue.TryPopMany(ctx, batchSize)
	if err != nil && !errors.Is(err, concurrency.ErrQueueEmpty) {
		return err
	}
	// Messages that have returned can change places, because a release lowers the revision of its position.
	slices.SortFunc(messages, func(a, b concurrency.Message) int { return slices.Compare(a.Value, b.Value) })
	var got []string
	for _, m := range messages {
		got = append(got, fmt.Sprintf("%s at %d", m.Value, min(m.Attempts, 2)))
	}
	if want := []string{"1 at 2", "2 at 1", "6 at 2"}; !slices.Equal(got, want) {
		return r.failf("got %q after the settle, want %q", got, want)
	}
	if messages[0].Reason != "once" {
		return r.failf("got the last error %q, want once", messages[0].Reason)
	}

	_, err = r.session.Client().Transact(ctx, func(tx *client.Tx) error { return r.queue.AckTx(tx, messages[2].ID) })
	if err != nil {
		return err
	}
	for _, id := range []string{messages[0].ID, messages[1].ID, r.ids[4]} {
		if err := r.queue.Ack(ctx, id); errors.Is(err, concurrency.ErrNotTaken) {
			return r.failf("%v", err)
		} else if err != nil {
			return err
		}
	}

	letters := r.session.Queue(r.queue.Name(), concurrency.DeadLetters(), concurrency.Visibility(time.Hour))
	m, err := letters.TryPop(ctx)
	if errors.Is(err, concurrency.ErrQueueEmpty) || (err == nil && (string(m.Value) != "3" || m.Reason != "final")) {
		return r.failf("got the dead letter %+v and error %v, want 3 with its reason", m, err)
	}
	if err != nil {
		return err
	}
	return letters.Ack(ctx, m.ID)
}

func (r *batchRound) wantNoKeys(ctx context.Context) error {
	keys, err := listKeys(ctx, r.session.Client(), concurrency.QueuePrefix(r.queue.Name()), client.IncludeReserved())
	if len(keys) > 0 {
		return r.failf("the empty queue has the keys %q", keys)
	}
	if err == nil {
		r.swarm.reached(pathEmptiedQueue)
	}
	return err
}

// startPausedQueues pauses a queue while takes are in flight, and resumes it while consumers wait.
func startPausedQueues(s *swarm) {
	s.runBatchRounds(pausedQueues, func(r *batchRound) []func(context.Context) error {
		first := r.request("batch/pop?count=2&visibility=1h")
		began := time.Now()
		popFirst := func(ctx context.Context) error {
			// Once its idempotency key has expired, the request is a new one. Its retries take up to half of that time.
			if r.ids != nil && time.Since(began) > s.config.Retention.Dedupe/4 {
				return nil
			}
			r.ids = nil
			return r.pop(ctx, first, 2)
		}
		return []func(context.Context) error{r.direct(r.push), popFirst, r.direct(r.pauseAmongTakes), popFirst, r.direct(r.resume)}
	})
}

func (r *batchRound) pauseAmongTakes(ctx context.Context) error {
	// Each consumer has a Queue of its own, so that their takes overlap.
	var consumers routines
	consumers.begin(ctx)
	for range 3 {
		q := r.session.Queue(r.queue.Name(), concurrency.Visibility(time.Hour))
		delay := durationBelow(r.rng, 4*r.swarm.config.Latency+time.Millisecond)
		consumers.run(func(context.Context) {
			time.Sleep(delay)
			_, _ = q.TryPop(ctx) // whatever it has taken stays taken
		})
	}
	time.Sleep(durationBelow(r.rng, 4*r.swarm.config.Latency+time.Millisecond))
	err := r.queue.Pause(ctx)
	consumers.stop()
	if err != nil {
		return err
	}

	prefix := queue.PrefixOf(r.queue.Name())
	page, err := r.session.Client().RangePage(ctx, client.Prefix(string(prefix)))
	if err != nil {
		return err
	}
	pause := slices.IndexFunc(page.KVs, func(kv client.KeyValue) bool { return kv.Key == prefix.PauseKey() })
	for _, kv := range page.KVs {
		if _, state, _ := queue.StateOf(kv.Key); state == queue.StateTaken && (pause < 0 || kv.ModRevision > page.KVs[pause].ModRevision) {
			return r.failf("%s was taken after the pause", kv.Key)
		}
	}
	return nil
}

// resume expects each of three waiting consumers to get one of the messages that are left.
func (r *batchRound) resume(ctx context.Context) error {
	results := make(chan error, 3)
	waitCtx, cancel := context.WithCancel(ctx)
	var consumers routines
	consumers.begin(waitCtx)
	defer consumers.stop()
	defer cancel()
	for range cap(results) {
		consumers.run(func(ctx context.Context) {
			results <- errorOf(r.session.Queue(r.queue.Name(), concurrency.Visibility(time.Hour)).Pop(ctx))
		})
	}

	sleepFor(ctx, 10*r.swarm.config.Latency+durationBelow(r.rng, time.Second))
	if len(results) > 0 {
		if err := <-results; err != nil {
			return err
		}
		return r.failf("a consumer got a message during the pause")
	}
	if err := r.queue.Resume(ctx); err != nil {
		return err
	}
	for range cap(results) {
		err := <-results
		if errors.Is(err, concurrency.ErrQueueEmpty) && r.swarm.has(noFaults) {
			return r.failf("a consumer still waits after the resume: %v", err)
		}
		if err != nil {
			return err
		}
	}
	r.swarm.reached(pathResumedWaiter)
	return errorOf(r.queue.Purge(ctx))
}
