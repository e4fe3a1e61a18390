package concurrency

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
)

// A worker is one call of Work, for a queue or a set. Its loop owns all state and never blocks on a request or a handler: these run in
// goroutines that post their results to it. One pop and one settle are in flight, and each carries what has accumulated during the last.
//
//	pop ──▶ held ──▶ unsent ──▶ settle ──▶ confirmed
//	        renewed   has its outcome
//
// A job occupies a slot until its handler has returned and its outcome has been sent, so the next pop overlaps the settle.
// workerfeeds.go pops, workerjobs.go runs the handlers, workersettle.go sends the outcomes, and workerisolation.go admits the jobs that
// may crash it.

// stopWait is how long a shutdown waits for the aborted handlers of named jobs. With DefaultGrace and cleanUpTimeout, it stays below
// the 30 s after which Kubernetes kills a process.
const stopWait = 3 * time.Second

// errStopped aborts the handlers that are still running at the end of a shutdown.
var errStopped = errors.New("the worker has stopped")

type worker struct {
	workOptions
	source *Queue // the caller's
	queue  *Queue // the same for the worker's requests; its lifetime ends if the cluster is replaced
	handle func(context.Context, Message) error

	held     map[*heldJob]struct{} // the jobs that it renews
	checkDue <-chan time.Time      // nil unless a check of the held jobs is scheduled

	handlers     int // that have not returned, even if they were aborted
	errorReports int // calls of OnError that have not returned

	requests   sync.WaitGroup
	disconnect func() // cancels the requests in flight, and discards their results
	feeds      feeds
	main       lane
	inDoubt    lane
	isolation  isolation

	stopping    bool
	stopWaiting context.CancelFunc // ends the wait for a job, but never a take, whose jobs would lose an attempt
	graceOver   <-chan time.Time
	abortsOver  <-chan time.Time
	flushOver   <-chan time.Time
	mustReturn  bool  // the caller has requested the shutdown
	err         error // why it stops, unless its context has ended

	mu     sync.Mutex // guards events
	events []func()   // to be run by the loop
	wake   chan struct{}
}

func newWorker(q *Queue, handle func(context.Context, Message) error, o workOptions) *worker {
	w := &worker{workOptions: o, source: q, handle: handle, held: make(map[*heldJob]struct{}), wake: make(chan struct{}, 1)}
	w.connect()
	return w
}

func (w *worker) connect() {
	source := w.source
	ctx, cancel := context.WithCancelCause(context.Background())
	unregister := source.client.Internal().OnReplaced(func() { cancel(client.ErrClusterReplaced) })
	w.disconnect = func() {
		unregister()
		cancel(errStopped)
		w.requests.Wait()
	}

	w.queue = newQueue(source.client, lifetime{pops: ctx, settles: ctx}, source.name,
		Visibility(source.visibility), MaxAttempts(source.maxAttempts), WallClock(source.wallClock), Worker(source.worker), Unbatched())
	w.queue.consumesDead = source.consumesDead
	w.queue.maxInFlight = source.maxInFlight
	w.queue.set = source.set
	w.feeds = newFeeds(source)
}

// post lets the loop run an event.
func (w *worker) post(event func()) {
	w.mu.Lock()
	w.events = append(w.events, event)
	w.mu.Unlock()
	notify.Wake(w.wake)
}

func (w *worker) takeEvents() []func() {
	w.mu.Lock()
	defer w.mu.Unlock()
	events := w.events
	w.events = nil
	return events
}

func (w *worker) run(ctx context.Context) error {
	defer func() { w.disconnect() }()
	waitCtx, stopWaiting := context.WithCancel(context.Background())
	w.stopWaiting = stopWaiting
	defer stopWaiting()

	values := context.WithoutCancel(ctx)
	stopped := ctx.Done()
	var closing <-chan struct{}
	if session := w.source.lifetime.session; session != nil {
		closing = session.closing
	}
	for {
		// In this order: a handler that has failed because of a shutdown must find the worker stopping.
		events := w.takeEvents()
		if isClosed(stopped) {
			stopped = nil
			w.mustReturn = true
			w.stop(nil /* err */)
		}
		if isClosed(closing) {
			closing = nil
			w.mustReturn = true
			w.stop(fmt.Errorf("queue %q: %w", w.source.name, ErrSessionClosed))
			w.endGrace(ErrSessionClosed)
		}
		for _, event := range events {
			event()
		}

		if w.hasStopped() {
			return w.err
		}
		w.settle(&w.main)
		w.settle(&w.inDoubt)
		w.pop(waitCtx, values)
		w.scheduleCheck()

		select {
		case <-w.wake:
		case <-stopped:
		case <-closing:
		case <-w.checkDue:
			w.checkDue = nil
			w.checkHeld()
		case <-w.graceOver:
			w.endGrace(errStopped)
		case <-w.abortsOver:
			w.abandonAll()
		case <-w.flushOver:
			if w.hasRequests() {
				w.onError(Message{}, fmt.Errorf("queue %q: %w before the cluster responded: jobs may stay hidden for %v",
					w.source.name, errStopped, w.source.visibility))
			}
			return w.err
		case <-w.queue.lifetime.pops.Done():
			w.startOver()
		}
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// stop begins the shutdown.
func (w *worker) stop(err error) {
	if w.stopping {
		return
	}
	w.stopping = true
	w.err = err
	w.stopWaiting()
	w.graceOver = time.After(w.grace)
}

func (w *worker) endGrace(cause error) {
	w.abortAll(cause)
	if w.abortsOver == nil {
		w.abortsOver = time.After(stopWait)
	}
}

// hasStopped reports whether the shutdown is complete. Once only requests are left, it starts their deadline.
func (w *worker) hasStopped() bool {
	if !w.stopping || len(w.held) > 0 {
		return false
	}
	// A session is lost in an outage. While the caller waits, the releases must outlast that, or their jobs would lose an attempt.
	if w.flushOver == nil && w.mustReturn {
		w.flushOver = time.After(cleanUpTimeout)
	}
	return !w.hasRequests() && w.errorReports == 0
}

func (w *worker) hasRequests() bool {
	return w.feeds.requests > 0 || w.main.isBusy() || w.inDoubt.isBusy()
}

// startOver continues in a cluster that has replaced the old one. It settles none of the old deliveries, whose IDs mean nothing there.
func (w *worker) startOver() {
	w.abortAll(client.ErrClusterReplaced)
	w.disconnect()
	w.connect()

	clear(w.held)
	w.main = lane{}
	w.inDoubt = lane{}
}

// request calls send in a goroutine, and lets the loop run the event that it returns, unless the cluster has been replaced.
func (w *worker) request(send func(ctx context.Context, q *Queue) (event func())) {
	q := w.queue
	w.requests.Go(func() {
		event := send(q.lifetime.settles, q)
		w.post(func() {
			if q.lifetime.err() == nil {
				event()
			}
		})
	})
}

// requestFailed reports the error of a request, and stops the worker if a retry cannot help.
func (w *worker) requestFailed(err error) {
	if w.isFinal(err) && !w.stopping {
		w.stop(err)
		return
	}
	w.report(Message{}, err)
}

// isFinal reports whether an error stops the worker. That includes a feature level that is too low for its options.
func (w *worker) isFinal(err error) bool {
	needsLevel := w.source.set != nil || w.source.maxInFlight > 0
	return isPermanent(err) || (needsLevel && errors.Is(err, client.ErrRefused))
}

// isPermanent reports whether a retry cannot help. After an unknown outcome, only a retry tells which queue of a set is denied.
func isPermanent(err error) bool {
	if errors.Is(err, client.ErrOutcomeUnknown) && errors.Is(err, client.ErrDenied) {
		return false
	}
	permanent := []error{client.ErrInvalid, client.ErrDenied, client.ErrUnauthenticated, client.ErrOnlySocket, client.ErrClosed}
	return secure.IsPermanent(err) || slices.ContainsFunc(permanent, func(cause error) bool { return errors.Is(err, cause) })
}

// report calls OnError. A slow call delays no renewal, but occupies a slot.
func (w *worker) report(m Message, err error) {
	w.errorReports++
	go func() {
		defer w.post(func() { w.errorReports-- })
		w.onError(m, err)
	}()
}

// receive starts the handlers for the messages of a pop.
func (w *worker) receive(values context.Context, messages []Message, receivedAt time.Time) {
	// Once all handlers have begun, those that return immediately share the next settle.
	var begun sync.WaitGroup
	defer begun.Wait()

	for _, m := range messages {
		job := &heldJob{Message: m, startedAt: receivedAt, renewedAt: receivedAt}

		// Only a pop that was overdue can find its slots in use, or arrive during an isolation.
		release, mayStart := releaseOf(m), false
		if w.handlers+w.feeds.promised < w.concurrency && !w.isolation.isPaused && (!m.Alone || w.feeds.current == nil) {
			release, mayStart = w.admit(m)
		}
		if !mayStart {
			job.outcome = release
			w.enqueue(job)
			continue
		}
		begun.Add(1)
		w.start(values, job, begun.Done)
	}
}
