package concurrency

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
)

// A worker is one call of Queue.Work. Its loop owns all state and never blocks on a request or a handler: these run in goroutines that
// post their results to it. One pop and one settle are in flight, and each carries what has accumulated during the previous one.
//
//	pop ──▶ held ──▶ decided ──▶ settle ──▶ confirmed
//	        renewed   has its outcome
//
// A job occupies a slot until its handler has returned and its outcome has been sent, so the next pop overlaps the settle.

var (
	// errStopped aborts the handlers that are still running at the end of a shutdown.
	errStopped       = errors.New("the worker has stopped")
	errHandlerExited = errors.New("the handler panicked, or exited its goroutine")
)

// heldJob is a delivery that a worker has received.
type heldJob struct {
	Message
	cancel    context.CancelCauseFunc // nil unless its handler is running
	renewedAt time.Time               // when its visibility timeout began at the earliest, by hostClock
	gone      bool                    // a renewal has found it missing, so it needs no further request
	outcome   Outcome                 // set once it is decided
	presence
}

type worker struct {
	workOptions
	source     *Queue // the caller's
	queue      *Queue // the same for the worker's requests, whose lifetime ends if the cluster is replaced
	disconnect func() // cancels the requests in flight, and discards their results
	handle     func(context.Context, Message) error

	held     map[*heldJob]struct{} // the jobs without an outcome
	decided  []*heldJob            // the jobs whose outcome has to be sent
	checkDue <-chan time.Time      // nil unless a check of the held jobs is scheduled

	abortedHandlers int // that have not returned
	errorReports    int // calls of OnError that have not returned

	requests     sync.WaitGroup
	popping      bool
	queueEmpty   bool // the last pop has found no job
	draining     bool // the last pop has returned a job that must run alone, so the next one waits until the worker is idle
	settling     bool
	settleFailed bool // the last settle has failed, so further jobs would only pile up
	renewalsDue  bool

	stopping    bool
	stopWaiting context.CancelFunc // ends the wait for a job, but never a take, whose jobs would lose an attempt
	graceOver   <-chan time.Time
	flushOver   <-chan time.Time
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
	mustReturn := false
	var closing <-chan struct{}
	if session := w.source.lifetime.session; session != nil {
		closing = session.closing
	}
	for {
		// In this order: a handler that has failed because of a shutdown must find the worker stopping.
		events := w.takeEvents()
		if isClosed(stopped) {
			stopped = nil
			mustReturn = true
			w.stop(nil /* err */)
		}
		if isClosed(closing) {
			closing = nil
			mustReturn = true
			w.stop(fmt.Errorf("queue %q: %w", w.source.name, ErrSessionClosed))
			w.abortAll(ErrSessionClosed)
		}
		for _, event := range events {
			event()
		}

		if w.stopping && len(w.held) == 0 {
			if len(w.decided) == 0 && !w.popping && !w.settling && w.errorReports == 0 {
				return w.err
			}
			// A session is lost in an outage. While the caller waits, the releases must outlast that, or their jobs would lose an attempt.
			if w.flushOver == nil && mustReturn {
				w.flushOver = time.After(cleanUpTimeout)
			}
		}
		w.settle()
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
			w.abortAll(errStopped)
		case <-w.flushOver:
			if w.popping || w.settling {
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

// startOver continues in a cluster that has replaced the old one. It settles none of the old deliveries, whose IDs mean nothing there.
func (w *worker) startOver() {
	w.abortAll(client.ErrClusterReplaced)
	w.disconnect()
	w.connect()

	w.decided = nil
	w.popping = false
	w.settling = false
	w.settleFailed = false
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
	if isPermanent(err) && !w.stopping {
		w.stop(err)
		return
	}
	w.report(Message{}, err)
}

func isPermanent(err error) bool {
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

// pop requests a job for each free slot.
func (w *worker) pop(waitCtx, values context.Context) {
	free := w.concurrency - len(w.held) - len(w.decided) - w.abortedHandlers - w.errorReports
	if free <= 0 || w.popping || (w.draining && !w.isIdle()) || w.settleFailed || w.stopping {
		return
	}

	w.popping = true
	w.draining = false
	mustWait := w.queueEmpty || w.queue.OthersIdle()
	w.request(func(ctx context.Context, q *Queue) func() {
		if mustWait && q.Wait(waitCtx) != nil {
			return func() { w.popping = false }
		}
		messages, err := q.TryPopMany(ctx, free)
		receivedAt := q.shared.now()
		isEmpty := errors.Is(err, ErrQueueEmpty)
		if err != nil && !isEmpty && !isPermanent(err) {
			_ = notify.Pause(waitCtx, retryPause)
		}

		return func() {
			w.popping = false
			w.queueEmpty = isEmpty
			if err != nil && !isEmpty {
				w.requestFailed(err)
			}
			w.receive(values, messages, receivedAt)
		}
	})
}

// receive starts the handlers for the messages of a pop.
func (w *worker) receive(values context.Context, messages []Message, receivedAt time.Time) {
	// Once all handlers have begun, those that return immediately share the next settle.
	var begun sync.WaitGroup
	defer begun.Wait()

	for _, m := range messages {
		job := &heldJob{Message: m, renewedAt: receivedAt}
		w.draining = m.Alone
		// A job that waited here for the others would lose its last attempt if one of them crashed.
		if w.stopping || (m.Alone && !w.isIdle()) {
			job.outcome = releaseOf(m)
			w.decided = append(w.decided, job)
			continue
		}
		w.held[job] = struct{}{}
		begun.Add(1)
		w.start(values, job, begun.Done)
	}
}

// isIdle reports whether a crash would cost no job an attempt.
func (w *worker) isIdle() bool { return len(w.held) == 0 && len(w.decided) == 0 && !w.settling }

// start runs the handler of a job in a new goroutine, which calls begun first.
func (w *worker) start(values context.Context, job *heldJob, begun func()) {
	ctx, cancel := context.WithCancelCause(context.WithValue(values, presenceKey{job.ID}, &job.presence))
	job.cancel = cancel

	go func() {
		if w.timeout > 0 {
			// Unlike a deadline, this revokes the delivery before the handler can notice.
			exceeded := func() { w.abort(job, fmt.Errorf("%w of %v", ErrTimeLimit, w.timeout)) }
			defer time.AfterFunc(w.timeout, func() { w.post(exceeded) }).Stop()
		}

		err := errHandlerExited
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("the handler panicked: %v\n%s", value, debug.Stack())
			}
			if ctx.Err() != nil {
				w.source.shared.revoked.Delete(job.ID) // the loop may have exited
			}
			cancel(nil)
			w.post(func() { w.handlerReturned(job, err) })
		}()
		begun()
		err = w.handle(ctx, job.Message)
		if ctx.Err() != nil {
			return
		}
		if fault := w.source.consumerFault(ctx, err); fault != nil {
			w.post(func() { w.stop(fmt.Errorf("queue %q: %w", w.source.name, fault)) })
		}
	}()
}

func (w *worker) handlerReturned(job *heldJob, err error) {
	job.cancel = nil
	if _, isHeld := w.held[job]; isHeld {
		w.decide(job, err)
		return
	}
	w.abortedHandlers--
	w.source.shared.revoked.Delete(job.ID)
}

// decide ends the renewals of a held job, and gives it the outcome for a handler's result.
func (w *worker) decide(job *heldJob, err error) {
	delete(w.held, job)
	job.outcome = w.source.outcomeOf(job.Message, err, w.stopping)
	if job.outcome.Action == ActionFail {
		w.report(job.Message, err)
	}
	if !job.gone && !job.isSettled.Load() {
		w.decided = append(w.decided, job)
	}
}

// abort cancels the handler of a job and gives it the outcome for cause, unless it already has one.
func (w *worker) abort(job *heldJob, cause error) {
	if _, isHeld := w.held[job]; !isHeld {
		return
	}
	// In this order: a handler that reacts to its context must already be unable to settle the job.
	w.source.shared.revoked.Store(job.ID, struct{}{})
	job.cancel(cause)
	w.abortedHandlers++
	job.mayBeGone.Store(true)
	w.decide(job, cause)
}

func (w *worker) abortAll(cause error) {
	for job := range w.held {
		w.abort(job, cause)
	}
}

// scheduleCheck keeps one timer running while jobs are held. It fires twice within the margin of a visibility timeout.
func (w *worker) scheduleCheck() {
	if w.checkDue == nil && len(w.held) > 0 {
		w.checkDue = time.After(min(w.queue.visibility/marginFraction/2, clockCheckInterval))
	}
}

// checkHeld aborts the jobs that other workers may soon receive, and lets the next settle look for due renewals.
func (w *worker) checkHeld() {
	w.renewalsDue = true
	validFor := w.queue.visibility - w.queue.visibility/marginFraction
	now := w.queue.shared.pollClock()
	for job := range w.held {
		if now.Sub(job.renewedAt) >= validFor && !job.gone {
			w.abort(job, errors.New("the job could not be renewed within its visibility timeout"))
		}
	}
}

// settle sends the outcomes that are decided, and the renewals that are due.
func (w *worker) settle() {
	if w.settling {
		return
	}
	sentAt := w.queue.shared.now()
	jobs := w.decided
	outcomes := make([]Outcome, 0, len(jobs))
	for _, job := range jobs {
		outcomes = append(outcomes, job.outcome)
	}
	if w.renewalsDue {
		w.renewalsDue = false
		for job := range w.held {
			if sentAt.Sub(job.renewedAt) >= w.queue.visibility/renewalsPerTTL && !job.gone {
				jobs = append(jobs, job)
				outcomes = append(outcomes, Outcome{ID: job.ID, Action: ActionRenew})
			}
		}
	}
	if len(jobs) == 0 {
		w.settleFailed = false
		return
	}

	w.decided = nil
	w.settling = true
	w.request(func(ctx context.Context, q *Queue) func() {
		missing, err := q.settleAlone(ctx, outcomes)
		if err != nil && !isPermanent(err) {
			_ = notify.Pause(ctx, min(retryPause, q.visibility/marginFraction))
		}
		return func() {
			w.settling = false
			w.settleFailed = err != nil
			if err != nil {
				w.retry(jobs, outcomes, err)
			} else {
				w.confirm(jobs, outcomes, missing, sentAt)
			}
		}
	})
}

// retry keeps the outcomes of a failed settle for the next one. Timers stand still during an outage, so even a late ack can succeed.
func (w *worker) retry(jobs []*heldJob, outcomes []Outcome, err error) {
	w.requestFailed(err)
	if isPermanent(err) {
		return
	}
	w.renewalsDue = true
	for i, job := range jobs {
		// A job that cannot be requeued, as in a full quota, must not keep the worker from draining the queue. It will expire.
		// Like an ack, the release of a job that must run alone only frees space.
		action := outcomes[i].Action
		if action == ActionAck || outcomes[i].Alone || (action != ActionRenew && !isRejection(err)) {
			job.mayBeGone.Store(true)
			w.decided = append(w.decided, job)
		}
	}
}

// confirm processes the response to a settle.
func (w *worker) confirm(jobs []*heldJob, outcomes []Outcome, missing []string, sentAt time.Time) {
	slices.Sort(missing)
	for i, job := range jobs {
		_, isMissing := slices.BinarySearch(missing, job.ID)
		isLost := isMissing && !job.mayBeGone.Load()
		switch {
		case outcomes[i].Action != ActionRenew:
			if isLost {
				w.report(job.Message, w.queue.notTaken(job.ID))
			}
		case isMissing:
			job.gone = true
			if isLost {
				w.abort(job, w.queue.notTaken(job.ID))
			}
		default:
			job.renewedAt = sentAt
		}
	}
}
