package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Dense puts all features of the Go client on the same few keys: TTLs, increments, fences, transactions, ranges, stale reads
// and watches. One watch supplies the versions of the keys, against which Check replays every operation.
//
// The cluster must keep the history from NeededRevision on, and the outcomes of writes until they are settled.
type Dense struct {
	Recorder    *history.Recorder
	Reached     func(path string)
	Pause       time.Duration // maximum pause between two calls of a goroutine
	TTL         time.Duration // of the keys that expire during a run, and of the lock
	CallTimeout time.Duration
	OnCall      func(name string, took time.Duration) // may be nil

	keys          []string // sorted
	firstRevision uint64   // before all writes
	lastRevision  uint64   // set by Finish
	ticks         atomic.Int64
	lastValue     atomic.Int64
	watched       [DenseWatchers]atomic.Uint64 // the revision of each watcher
	firstErr      firstError

	mu       sync.Mutex                // guards the fields below
	ops      []*denseOp                // those that took effect
	running  map[*denseOp]uint64       // the watchers' revision at the start of each call in progress
	values   map[denseVersionID]string // as reads have returned them
	watches  []*denseWatch
	versions []*denseVersion // of all keys, in order
}

const (
	denseWorkName = "dense-keys"
	densePrefix   = "d/"
	denseLock     = "dense-lock"
	// denseLongTTL outlasts every run.
	denseLongTTL = 24 * time.Hour
	// denseSettleTimeout outlasts every fault.
	denseSettleTimeout = 5 * time.Minute
)

// denseOp is a call and its result.
type denseOp struct {
	name       string
	client     *client.Client
	began      time.Time
	ended      time.Time // zero for an expiry
	start, end int64     // ticks, which also order calls within one instant of virtual time

	revision  uint64 // 0 if the call does not report one
	writes    []denseWrite
	reads     []denseRead
	sum       int64  // result of an increment
	token     uint64 // of the fence, if any
	snapshot  bool   // consistent, but not necessarily current
	stale     bool
	staleness time.Duration

	// The checker narrows the ticks between which the operation took effect. follows is the operation that raised earliest.
	earliest, latest int64
	follows          *denseOp
}

func (o *denseOp) String() string {
	return fmt.Sprintf("[%s at revision %d, ticks %d to %d, began %s, writes %v, reads %v]",
		o.name, o.revision, o.start, o.end, o.began.Format("15:04:05.0000"), o.writes, o.reads)
}

// Start must be called before the clients run.
func (d *Dense) Start(ctx context.Context, cl *client.Client) error {
	d.running = make(map[*denseOp]uint64)
	d.values = make(map[denseVersionID]string)
	for i := range 20 {
		d.keys = append(d.keys, fmt.Sprintf("d/k%02d", i))
	}
	d.keys = append(d.keys, "d/{a}/0", "d/{a}/1", "d/{a}/2", "d/{a}/3", "d/{b}/0", "d/{b}/1", "d/{b}/2")

	res, err := cl.Count(ctx, client.Prefix(densePrefix))
	d.firstRevision = res.Revision
	for i := range d.watched {
		d.watched[i].Store(res.Revision)
	}
	return err
}

// Run is the work of one client until ctx ends. Its goroutines share the client's batches and its knowledge of revisions.
func (d *Dense) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	var readers sync.WaitGroup
	defer readers.Wait()
	for range 1 + number%2 {
		rng := rand.New(rand.NewPCG(rng.Uint64(), 0))
		readers.Go(func() {
			for d.pause(ctx, rng) {
				d.Recorder.RecordCall(denseWorkName, number, history.CallGet, d.call(ctx, cl, rng, d.read))
			}
		})
	}

	for d.pause(ctx, rng) {
		d.Recorder.RecordCall(denseWorkName, number, history.CallPut, d.call(ctx, cl, rng, d.write))
		if rng.IntN(2) == 0 {
			d.Recorder.RecordCall(denseWorkName, number, history.CallGet, d.call(ctx, cl, rng, d.read))
		}
	}
}

// WriteFenced repeatedly takes a lock, never renews it, and writes until it is fenced.
func (d *Dense) WriteFenced(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	record := func(err error) {
		if errors.Is(err, client.ErrLockHeld) || errors.Is(err, client.ErrFenced) {
			err = nil
		}
		d.Recorder.RecordCall("dense-holders", number, history.CallPut, err)
	}

	for pauseRandomly(ctx, rng, d.TTL) {
		grant, err := cl.AcquireLock(ctx, denseLock, client.LockRequest{TTL: d.TTL, Try: true})
		record(err)
		if err != nil {
			continue
		}

		write := func(ctx context.Context, o *denseOp, rng *rand.Rand) error {
			o.token = grant.Token
			return d.write(ctx, o, rng)
		}
		for !errors.Is(err, client.ErrFenced) && pauseRandomly(ctx, rng, d.Pause) {
			err = d.call(ctx, cl, rng, write)
			record(err)
		}
	}
}

// pause is often short, so that calls come in bursts.
func (d *Dense) pause(ctx context.Context, rng *rand.Rand) bool {
	return pauseRandomly(ctx, rng, drawFrom(rng, d.Pause, d.Pause/20))
}

// call runs an operation, and keeps it if it took effect. The end of ctx does not interrupt it.
func (d *Dense) call(ctx context.Context, cl *client.Client, rng *rand.Rand, run func(context.Context, *denseOp, *rand.Rand) error) error {
	ctx = context.WithoutCancel(ctx)
	callCtx, cancel := context.WithTimeout(ctx, d.CallTimeout)
	defer cancel()

	o := &denseOp{client: cl, began: time.Now(), start: d.ticks.Add(1)}
	defer d.keepHistoryFor(o)()
	err := run(callCtx, o, rng)
	if d.OnCall != nil {
		d.OnCall(o.name, time.Since(o.began))
	}

	tookEffect := err == nil
	if unknown, ok := errors.AsType[*client.OutcomeUnknownError](err); ok {
		tookEffect = d.settle(ctx, o, unknown)
	}
	o.end, o.ended = d.ticks.Add(1), time.Now()

	if tookEffect {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.ops = append(d.ops, o)
	}
	return err
}

// keepHistoryFor holds NeededRevision back during a call, because the result of a retried write comes from the history.
func (d *Dense) keepHistoryFor(o *denseOp) (release func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.running[o] = d.watchedRevision()

	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.running, o)
	}
}

// NeededRevision returns the oldest revision that a watcher or a running call may still need.
func (d *Dense) NeededRevision() uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	revision := d.watchedRevision()
	for _, started := range d.running {
		revision = min(revision, started)
	}
	return revision
}

// settle reports whether a write with an unknown outcome took effect, and completes its result.
func (d *Dense) settle(ctx context.Context, o *denseOp, unknown *client.OutcomeUnknownError) bool {
	ctx, cancel := context.WithTimeout(ctx, denseSettleTimeout)
	defer cancel()

	settled, err := unknown.Settle(ctx)
	if err != nil {
		d.failf("cannot settle %v: %v", o, err)
	}
	o.revision, o.sum = settled.Revision, settled.Sum
	return settled.Executed && history.WasExecuted(settled.Err)
}

// Finish checks that the short TTLs expire, deletes the other keys, and waits for the watchers. The other clients must have stopped.
func (d *Dense) Finish(ctx context.Context, cl *client.Client) error {
	if err := waitUntil(ctx, func() error { return d.checkExpired(ctx, cl) }); err != nil {
		return err
	}

	err := d.call(ctx, cl, nil /* rng */, func(ctx context.Context, o *denseOp, _ *rand.Rand) error {
		o.name = "final txn"
		o.writes = []denseWrite{{key: "d/end", value: "0"}} // so that there is an event
		for _, key := range d.keys {
			o.writes = append(o.writes, denseWrite{key: key, deletes: true})
		}
		res, err := cl.Txn(ctx, client.Txn{Then: []client.Op{o.writes[0].op(), client.OpDeleteRange(client.From("d/k"), client.To("d0"))}})
		o.revision, d.lastRevision = res.Revision, res.Revision
		return err
	})
	if err != nil {
		return err
	}

	return waitUntil(ctx, func() error {
		if watched := d.watchedRevision(); watched < d.lastRevision {
			return fmt.Errorf("a watch of the dense keys is stuck at revision %d, below %d", watched, d.lastRevision)
		}
		return nil
	})
}

func (d *Dense) checkExpired(ctx context.Context, cl *client.Client) error {
	kvs, err := collectKeys(cl.Range(ctx, client.Prefix(densePrefix)))
	if err != nil {
		return err
	}
	for _, kv := range kvs {
		if kv.Lease == 0 {
			continue
		}
		if state, err := cl.LeaseState(ctx, kv.Lease); err != nil || state.TTL != denseLongTTL {
			return errors.Join(fmt.Errorf("%q has outlived its TTL: %+v", kv.Key, state), err)
		}
	}
	return nil
}

// waitUntil returns nil as soon as a check passes, or its last error when ctx ends.
func waitUntil(ctx context.Context, check func() error) error {
	for {
		err := check()
		if err == nil {
			return nil
		}
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			return err
		}
	}
}

func (d *Dense) failf(format string, args ...any) {
	d.firstErr.set(errors.New("dense keys: " + fmt.Sprintf(format, args...)))
}

func (d *Dense) keysWithPrefix(prefix string) []string {
	return slices.DeleteFunc(slices.Clone(d.keys), func(key string) bool { return !strings.HasPrefix(key, prefix) })
}

// drawKeys returns up to n distinct keys, which sometimes share a slot.
func (d *Dense) drawKeys(rng *rand.Rand, n int) (keys []string) {
	from := d.keys
	if rng.IntN(4) == 0 {
		from = d.keysWithPrefix(drawFrom(rng, "d/{a}/", "d/{b}/"))
	}
	for _, i := range rng.Perm(len(from))[:min(n, len(from))] {
		keys = append(keys, from[i])
	}
	return keys
}
