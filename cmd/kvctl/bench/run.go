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

// Run executes the benchmark, and returns the measurements. If ctx ends first, they cover the completed part, and the error
// is nil.
func Run(ctx context.Context, target Target, cfg Config) (Result, error) {
	if err := cfg.Validate(); err != nil {
		return Result{}, fmt.Errorf("bench: %w", err)
	}

	cfg = cfg.withDefaults()
	r := &benchRun{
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
		r.sessions, err = openSessions(ctx, target, cfg.Clients)
		if err != nil {
			return Result{}, fmt.Errorf("bench: %w", err)
		}
		res := r.execute(ctx)
		return res, r.sessions.close()
	}
	return r.execute(ctx), nil
}

// benchRun is one run in progress.
type benchRun struct {
	cfg      Config
	target   Target
	keys     *keySet
	values   [][]byte
	chooser  *keyChooser
	recorder *recorder

	sessions *sessions // nil: the operation needs none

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
	session  Session       // nil: the operation needs none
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
			begin = w.start.Add(time.Duration(float64(number) / w.cfg.Rate * float64(time.Second)))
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

// runOperation executes one operation, and returns the time at its end.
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
	put := w.cfg.Operation == Put || (w.cfg.Operation == Mixed && w.rng.IntN(100) >= w.cfg.ReadPercent)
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

// maxKeyDraws bounds how many keys are drawn to find those for a transaction.
const maxKeyDraws = 10_000

// txnKeys draws different keys for a transaction, on TxnShards shards.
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
			if shards[shard] != (len(shards) == w.cfg.TxnShards) {
				continue // the key is on the wrong shard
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

// context returns one with a deadline at least Timeout from now.
func (w *worker) context(parent context.Context, now time.Time) context.Context {
	if w.cfg.Rate > 0 {
		now = time.Now() // the intended beginning may be long past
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
	w.latencies, w.misses = w.latencies[:0], 0
}

// sleepUntil returns false if ctx ended first.
func sleepUntil(ctx context.Context, wakeAt, now time.Time) bool {
	wait := wakeAt.Sub(now)
	return wait <= 0 || notify.Pause(ctx, wait) == nil
}
