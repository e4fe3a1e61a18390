package etcd

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/memory/grpcmem"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// readyQueue is a FIFO queue of a stream's watches that have work to do. A watch is queued at most once.
type readyQueue struct {
	wake chan struct{} // capacity 1: a watch was added

	// mu guards watches and watch.queued. No other lock is acquired while it is held.
	mu      sync.Mutex
	watches []*watch
}

// schedule adds the watch to its stream's ready queue. It does not block.
func (w *watch) schedule() {
	q := &w.stream.ready
	q.mu.Lock()
	defer q.mu.Unlock()
	if !w.queued {
		w.queued = true
		q.watches = append(q.watches, w)
		notify.Wake(q.wake)
	}
}

// resume unpauses the watch.
func (w *watch) resume() {
	w.paused.Store(false)
	w.schedule()
}

// reopenBackoff delays a watch after a temporary failure.
var reopenBackoff = backoff.Policy{Min: 10 * time.Millisecond, Max: time.Second}

// backOff pauses a watch, for longer after each consecutive failure.
func (w *watch) backOff() {
	w.paused.Store(true)
	w.retryDelay = reopenBackoff.Next(w.retryDelay)
	time.AfterFunc(backoff.Jitter(w.retryDelay), w.resume)
}

// pop removes the first watch, or returns nil.
func (q *readyQueue) pop() *watch {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.watches) == 0 {
		return nil
	}

	w := q.watches[0]
	q.watches[0] = nil
	q.watches = q.watches[1:]
	w.queued = false
	return w
}

// delivery sends the events of all watches of a stream on one goroutine, round-robin. A goroutine for each watch would
// cost several times as much memory as the watch itself.
//
// Each watch reads from a source, which is a native kvd watch. In one turn, the delivery either opens that source or forwards
// one of its updates. After any failure it closes the source. If the watch can continue, after a backoff or a wait for
// memory, a later turn opens a new source at completeUpTo+1, just after the last revision that was delivered. An update
// can therefore be dropped without losing events: the new source reads it again.
type delivery struct {
	*watchStream
	waits       memoryWaits
	reservation memory.Reservation // memory for the update that is being sent
	updateBytes int                // memory that the current update needs so far
}

// errUpdateMustWait makes the delivery drop an update, wait for memory, and read the update again.
var errUpdateMustWait = errors.New("no memory for the events")

// run delivers events until ctx is done, and then frees all watches.
func (d *delivery) run(ctx context.Context) {
	defer d.close()
	for ctx.Err() == nil {
		d.waits.startNext(ctx)
		w := d.ready.pop()
		if w == nil {
			select {
			case <-d.ready.wake:
			case <-ctx.Done():
			}
			continue
		}

		if err := d.serve(ctx, w); err != nil {
			d.cancel(err)
		}
		d.reservation.Release()
	}
}

func (d *delivery) close() {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.closed = true
	d.waits.queue = nil
	for _, w := range d.watches {
		d.free(w)
	}
	d.watchCount.Add(-int64(len(d.watches)))
	clear(d.watches)

	// Canceled watches are no longer in the map, but may still be queued.
	for w := d.ready.pop(); w != nil; w = d.ready.pop() {
		d.free(w)
	}
}

// free releases the resources of a canceled watch. It is idempotent.
func (d *delivery) free(w *watch) {
	w.closeSource()
	w.reservation.Release()
	d.waits.remove(w)
}

// serve gives a watch one turn. After a temporary failure it resumes the watch, without the client noticing. An error ends
// the stream.
func (d *delivery) serve(ctx context.Context, w *watch) error {
	d.mu.Lock()
	active := d.watches[w.id] == w
	from := w.completeUpTo + 1
	d.mu.Unlock()
	if !active {
		d.free(w)
		return nil
	}
	if w.paused.Load() {
		return nil
	}

	err := d.forwardUpdate(ctx, w, from)
	if err == nil {
		return nil
	}
	return d.handleFailure(ctx, w, err)
}

// handleFailure closes the source of a watch whose turn has failed, and either arranges for the watch to resume or cancels
// it. An error ends the stream.
func (d *delivery) handleFailure(ctx context.Context, w *watch, err error) error {
	w.closeSource()
	w.schedule()
	// A new watch that the node rejects must fail, or its client would wait for events that never arrive.
	rejected := !w.established && errors.Is(err, client.ErrOverloaded)
	w.established = true

	var slow *client.SlowWatchError
	var compacted *client.CompactedError
	switch {
	case errors.Is(err, errUpdateMustWait):
		d.waits.add(w, d.updateBytes)
		return nil
	case errors.As(err, &slow):
		return w.advance(slow.Revision)
	case ctx.Err() != nil:
		return ctx.Err()
	case isTemporary(err) && !rejected:
		w.backOff()
		return nil
	case errors.Is(toEtcdError(err), errStopped):
		// Clients resume their watches at another node.
		return err
	case errors.As(err, &compacted):
		return d.cancelWatch(w.id, w, &etcdpb.WatchResponse{CompactRevision: int64(compacted.Oldest)})
	default:
		return d.cancelWatch(w.id, w, &etcdpb.WatchResponse{CancelReason: toEtcdError(err).Error()})
	}
}

// forwardUpdate sends the next update of a watch, if there is one.
func (d *delivery) forwardUpdate(ctx context.Context, w *watch, from uint64) error {
	if w.source == nil {
		return w.openSource(ctx, from)
	}

	update, ok, err := w.source.Poll()
	if !ok {
		return err
	}

	if len(update.Events) > 0 && d.waits.isCurrent(w) {
		d.reservation = d.waits.finish()
	}
	w.established = true
	d.updateBytes = 0
	if err := d.charge(gateway.SizeOfEvents(update.Events)); err != nil {
		return err
	}

	events, err := w.toEtcdEvents(ctx, update.Events, d.charge)
	if err != nil {
		return err
	}

	w.retryDelay = 0
	if len(update.Events) > 0 {
		w.waitCount = 0
	}
	defer grpcmem.ConnOf(ctx).BeginSend(&d.reservation).End()
	return w.sendUpdate(events, update.Revision)
}

// charge adds to the size of the current update. A client cannot page a watch, so no update is too large.
func (d *delivery) charge(bytes int) error {
	d.updateBytes = min(d.updateBytes+grpcCopies*bytes, d.memory.Responses.Max())
	if d.updateBytes > d.reservation.Bytes() && !d.reservation.TryResize(d.updateBytes) {
		return errUpdateMustWait
	}
	return nil
}
