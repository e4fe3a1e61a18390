package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
)

const (
	// bufferedLatencies is how many measurements a client buffers before it takes the recorder's lock.
	bufferedLatencies = 64
	// flushInterval bounds how long a slow client buffers its measurements, so that progress reports are current.
	flushInterval = progressInterval
	// contextLifetime is how long the operations of a client share a context.
	contextLifetime = time.Second
	// errorPause slows down a client whose operations all fail.
	errorPause = 10 * time.Millisecond
)

// Run executes the benchmark. If ctx is canceled early, it returns the measurements so far and a nil error.
func Run(ctx context.Context, target Target, cfg Config) (Result, error) {
	if err := cfg.Validate(); err != nil {
		return Result{}, fmt.Errorf("bench: %w", err)
	}

	cfg = cfg.withDefaults()
	run := &benchRun{
		cfg:      cfg,
		target:   target,
		keys:     newKeySet(cfg.Prefix, cfg.KeySize, cfg.Keys),
		values:   newValues(cfg.ValueSize, cfg.Seed),
		chooser:  newChooser(cfg.Distribution, cfg.Keys),
		recorder: newRecorder(),
	}

	switch cfg.Operation {
	case Queue:
		if _, ok := target.(Queuer); !ok {
			return Result{}, errors.New("bench: the target does not support queues")
		}
	case Lock, LockHandOver, KeepAlive:
		var err error
		run.sessions, err = openSessions(ctx, target, cfg.Clients)
		if err != nil {
			return Result{}, fmt.Errorf("bench: %w", err)
		}
		res := run.execute(ctx)
		return res, run.sessions.close()
	}
	return run.execute(ctx), nil
}

// benchRun is one run in progress. It has one worker goroutine per client, and the workers draw operation numbers from a
// shared counter until the total or the duration is reached.
//
// Without Config.Rate, a worker starts an operation as soon as its previous one is done. With a rate, the number
// determines the start: at 1000 operations per second, operation 500 is due after 500 ms. If all workers are busy until
// 700 ms, the 200 ms of waiting count toward its latency. This avoids coordinated omission, where a stalled server hides
// its own delay by slowing down the load.
type benchRun struct {
	cfg      Config
	target   Target
	keys     *keySet
	values   [][]byte
	chooser  *keyChooser
	recorder *recorder

	sessions *sessions // nil if the operation needs no sessions

	start         time.Time
	nextOperation atomic.Int64 // number of the next operation
}

func (r *benchRun) execute(ctx context.Context) Result {
	r.start = time.Now()
	var clients sync.WaitGroup
	for i := range r.cfg.Clients {
		clients.Go(func() { newWorker(r, i).loop(ctx) })
	}

	done := make(chan struct{})
	var reporter sync.WaitGroup
	if r.cfg.Progress != nil {
		reporter.Go(func() { r.report(done) })
	}

	clients.Wait()
	elapsed := time.Since(r.start)
	close(done)
	reporter.Wait()
	return r.recorder.summarize(r.cfg, elapsed)
}

func (r *benchRun) report(done <-chan struct{}) {
	ticker := time.NewTicker(progressInterval)
	defer ticker.Stop()
	for {
		select {
		case <-done:
			return
		case <-ticker.C:
			r.cfg.Progress(r.progress())
		}
	}
}

func (r *benchRun) progress() Progress {
	p := Progress{Elapsed: time.Since(r.start)}
	p.Done, p.Errors = r.recorder.counts()
	if r.cfg.Total > 0 {
		p.Fraction = float64(p.Done+p.Errors) / float64(r.cfg.Total)
	}
	if r.cfg.Duration > 0 {
		p.Fraction = max(p.Fraction, float64(p.Elapsed)/float64(r.cfg.Duration))
	}
	p.Fraction = min(p.Fraction, 1)
	return p
}

// worker is one client.
type worker struct {
	*benchRun
	rng      *rand.Rand
	session  Session       // nil if the operation needs no session
	lockWait time.Duration // time spent waiting for the lock in the last LockHandOver

	latencies []time.Duration
	misses    int64
	lastFlush time.Time

	deadline deadline
}

// deadline is a context that several operations share, because creating one for each would take a large part of the CPU
// time.
type deadline struct {
	ctx        context.Context //nolint:containedctx // made by its one user, and only kept from one operation to the next
	cancel     context.CancelFunc
	reuseUntil time.Time // operations that begin later need a new one
}

func newWorker(r *benchRun, id int) *worker {
	w := &worker{
		benchRun:  r,
		rng:       rand.New(rand.NewPCG(r.cfg.Seed, uint64(id))), //nolint:gosec // load, not secrets
		latencies: make([]time.Duration, 0, bufferedLatencies),
		lastFlush: r.start,
	}
	if r.sessions != nil {
		w.session = r.sessions.byClient[id]
	}
	return w
}

func (w *worker) loop(ctx context.Context) {
	defer w.deadline.end()
	defer w.flush()

	now := time.Now()
	for ctx.Err() == nil {
		number := w.nextOperation.Add(1) - 1
		if w.cfg.Total > 0 && number >= w.cfg.Total {
			return
		}

		begin := now
		if w.cfg.Rate > 0 {
			offsetSeconds := float64(number) / w.cfg.Rate
			begin = w.start.Add(time.Duration(offsetSeconds * float64(time.Second)))
		}
		if w.cfg.Duration > 0 && begin.Sub(w.start) >= w.cfg.Duration {
			return
		}

		if !sleepUntil(ctx, begin, now) {
			return
		}
		now = w.runOperation(ctx, number, begin)
	}
}

// runOperation executes one operation and returns its completion time.
func (w *worker) runOperation(ctx context.Context, number int64, begin time.Time) time.Time {
	found, err := w.callTarget(w.context(ctx, begin), number, begin)
	now := time.Now()
	if err != nil {
		if ctx.Err() == nil { // otherwise the run was interrupted
			w.recorder.addError(err)
			sleepUntil(ctx, now.Add(errorPause), now)
		}
		return time.Now()
	}

	if !found {
		w.misses++
	}
	latency := now.Sub(begin)
	if w.cfg.Operation == LockHandOver {
		latency = w.lockWait
	}

	w.latencies = append(w.latencies, latency)
	if len(w.latencies) == cap(w.latencies) || now.Sub(w.lastFlush) > flushInterval {
		w.flush()
		w.lastFlush = now
	}
	return now
}

// callTarget executes an operation that should begin at the given time.
func (w *worker) callTarget(ctx context.Context, number int64, begin time.Time) (found bool, err error) {
	switch w.cfg.Operation {
	case Txn, PutAll:
		return true, w.transact(ctx, number)
	case LockHandOver:
		return true, w.handOver(ctx, begin)
	case KeepAlive:
		return true, w.session.KeepAlive(ctx)
	case Queue:
		return true, w.target.(Queuer).PushAndPop(ctx, w.value())
	}

	key := w.keys.key(w.chooser.choose(number, w.rng))
	put := w.cfg.Operation == Put
	if w.cfg.Operation == Mixed {
		put = w.rng.IntN(100) >= w.cfg.ReadPercent
	}
	switch {
	case w.cfg.Operation == Lock:
		return true, w.session.Lock(ctx, key, func() {})
	case put:
		return true, w.target.Put(ctx, key, w.value())
	case w.cfg.Stale:
		return w.target.GetStale(ctx, key)
	default:
		return w.target.Get(ctx, key)
	}
}

func (w *worker) value() []byte { return w.values[w.rng.IntN(len(w.values))] }

func (w *worker) transact(ctx context.Context, number int64) error {
	keys, err := w.txnKeys(number)
	switch {
	case err != nil:
		return err
	case w.cfg.Operation == PutAll:
		return w.target.PutAll(ctx, keys, w.value())
	}
	return w.target.Transact(ctx, keys, w.cfg.TxnWrites, w.value())
}

// maxKeyDraws bounds the rejection sampling in txnKeys.
const maxKeyDraws = 10_000

// txnKeys picks distinct keys for a transaction that spans TxnShards shards.
func (w *worker) txnKeys(number int64) ([]string, error) {
	keys := make([]string, 0, w.cfg.TxnKeys)
	shards := make(map[uint32]bool)
	for range maxKeyDraws {
		key := w.keys.key(w.chooser.choose(number, w.rng))
		if slices.Contains(keys, key) {
			continue
		}

		if w.cfg.TxnShards > 0 {
			shard := w.cfg.ShardOf(key)
			// Require a new shard until there are enough, and then one of the chosen shards.
			isNew := !shards[shard]
			needNew := len(shards) != w.cfg.TxnShards
			if isNew != needNew {
				continue
			}
			shards[shard] = true
		}

		keys = append(keys, key)
		if len(keys) == w.cfg.TxnKeys {
			return keys, nil
		}
	}
	return nil, fmt.Errorf("cannot pick %d keys spanning %d shards: use more keys or fewer shards", w.cfg.TxnKeys, w.cfg.TxnShards)
}

// context returns a context whose deadline is at least Timeout from now.
func (w *worker) context(parent context.Context, now time.Time) context.Context {
	if w.cfg.Rate > 0 {
		now = time.Now() // the scheduled start may be long past
	}
	d := &w.deadline
	if d.ctx != nil && now.Before(d.reuseUntil) {
		return d.ctx
	}

	d.end()
	d.reuseUntil = now.Add(contextLifetime)
	d.ctx, d.cancel = context.WithDeadline(parent, d.reuseUntil.Add(w.cfg.Timeout))
	return d.ctx
}

func (d *deadline) end() {
	if d.cancel != nil {
		d.cancel()
	}
}

func (w *worker) flush() {
	w.recorder.add(w.latencies, w.misses)
	w.latencies = w.latencies[:0]
	w.misses = 0
}

// sleepUntil sleeps until wakeAt. It returns false if ctx is done first.
func sleepUntil(ctx context.Context, wakeAt, now time.Time) bool {
	wait := wakeAt.Sub(now)
	return wait <= 0 || notify.Pause(ctx, wait) == nil
}
