package concurrency

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A worker has a feed for each shard that can have its jobs, so one for a single queue. A feed has at most one request in flight:
//
//	empty ──▶ wait ──▶ ready ──▶ pop ──▶ ready, or empty
//
// The feeds that are ready take turns, and each pop requests a job for every free slot, so batches are as large as with one queue. A pop
// that is overdue gives up its slots to the next feed, so that one unavailable shard does not stop the others.

const (
	// minPatience is how long a pop keeps its slots at least. A shard that is always slower gets twice its latency.
	minPatience = 500 * time.Millisecond
	// presenceInterval is how often a worker without a free slot contacts the shards that have jobs for it. Otherwise their queues would
	// seem to have no worker while it is busy with other shards' queues.
	presenceInterval = 5 * time.Second
)

type feedState int

const (
	feedEmpty feedState = iota // it needs a wait
	feedBusy                   // it has a request in flight, or backs off
	feedReady                  // a pop would probably get jobs
)

// feed is a shard from which a worker gets jobs.
type feed struct {
	shard      uint32 // 0 follows the slot of a queue or a tag
	state      feedState
	source     Source             // for a set
	readySince time.Time          // by hostClock
	latency    time.Duration      // of its last pop with jobs
	hasFailed  bool               // its last pop has, and the shard has not responded since
	cancelWait context.CancelFunc // nil unless it has waited
}

// feeds is the state of a worker's pops.
type feeds struct {
	inTurn   []*feed // the one that has gone longest without a pop comes first
	requests int     // in flight

	current  *feed // has the pop that is not overdue, if any
	promised int   // the slots that this pop may fill

	isFollowing bool            // a request waits for the next change of the shards
	mapChanged  <-chan struct{} // nil at first
}

func newFeeds(q *Queue) feeds {
	if q.set != nil {
		return feeds{}
	}
	return feeds{inTurn: []*feed{{state: feedReady}}}
}

// pop requests a job for each free slot, and waits at the shards that have none.
func (w *worker) pop(waitCtx, values context.Context) {
	free := w.concurrency - w.handlers - len(w.main.unsent) - w.errorReports
	mayPop := !w.isIsolating() && free > 0 && w.feeds.current == nil && !w.isBackedUp()
	if w.stopping {
		return
	}

	if w.queue.set != nil {
		w.followShards(waitCtx)
		w.awaitAllFeeds(waitCtx)
	} else if only := w.feeds.inTurn[0]; mayPop && only.state == feedEmpty { // its leader expects a pop for each wakeup
		w.await(waitCtx, only)
	}

	i := slices.IndexFunc(w.feeds.inTurn, func(f *feed) bool { return f.state == feedReady })
	if !mayPop || i < 0 {
		return
	}
	f := w.feeds.inTurn[i]
	if f.hasFailed && w.inDoubt.hasOutcomes() {
		w.yieldToOutcomes(waitCtx, f)
		w.pop(waitCtx, values) // from another feed
		return
	}
	w.feeds.inTurn = append(slices.Delete(w.feeds.inTurn, i, i+1), f)
	w.popFrom(waitCtx, values, f, free)
}

// yieldToOutcomes replaces a pop in an outage. When that ends, the outcomes of the second lane get a head start, or the worker would take
// their expired jobs again. It cannot wait for them to be confirmed, because they may be locked.
func (w *worker) yieldToOutcomes(waitCtx context.Context, f *feed) {
	w.feedRequest(f, func(_ context.Context, q *Queue) func() {
		var err error
		if q.set == nil { // a set has just had the response to a wait
			_, err = q.readKeys(waitCtx, []string{q.anchorKey()}, 0 /* revision */)
		}
		_ = notify.Pause(waitCtx, stallTimeout)
		return func() {
			f.state = feedReady
			f.hasFailed = err != nil // the settles report it
		}
	})
}

// followShards keeps a feed for each shard of a set.
func (w *worker) followShards(waitCtx context.Context) {
	if w.feeds.isFollowing {
		return
	}
	w.feeds.isFollowing = true
	changed := w.feeds.mapChanged
	w.request(func(ctx context.Context, q *Queue) func() {
		ctx, stop := endingWith(waitCtx, ctx)
		defer stop()
		if changed != nil {
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
		shards, next, err := q.client.Internal().QueueShards(ctx, q.set)
		if err != nil && !w.isFinal(err) {
			_ = notify.Pause(ctx, retryPause)
		}
		if ctx.Err() != nil {
			return func() {}
		}

		return func() {
			w.feeds.isFollowing = err == nil && next == nil // the shards of a tag never change
			if err != nil {
				w.requestFailed(err)
				return
			}
			w.feeds.mapChanged = next
			w.setShards(shards)
		}
	})
}

func (w *worker) setShards(shards []uint32) {
	w.feeds.inTurn = slices.DeleteFunc(w.feeds.inTurn, func(f *feed) bool {
		isGone := !slices.Contains(shards, f.shard)
		if isGone && f.cancelWait != nil {
			f.cancelWait()
		}
		return isGone
	})
	for _, shard := range shards {
		if !slices.ContainsFunc(w.feeds.inTurn, func(f *feed) bool { return f.shard == shard }) {
			w.feeds.inTurn = slices.Insert(w.feeds.inTurn, 0, &feed{shard: shard})
		}
	}
}

func (w *worker) awaitAllFeeds(waitCtx context.Context) {
	now := w.queue.shared.now()
	for _, f := range w.feeds.inTurn {
		if f.state == feedEmpty || (f.state == feedReady && now.Sub(f.readySince) >= presenceInterval) {
			w.await(waitCtx, f)
		}
	}
}

// feedRequest is request for a feed, which stays busy until the event sets its state.
func (w *worker) feedRequest(f *feed, send func(ctx context.Context, q *Queue) (event func())) {
	f.state = feedBusy
	w.feeds.requests++
	w.request(func(ctx context.Context, q *Queue) func() {
		event := send(ctx, q)
		return func() {
			w.feeds.requests--
			f.readySince = q.shared.now()
			event()
		}
	})
}

// await waits until a feed has jobs.
func (w *worker) await(waitCtx context.Context, f *feed) {
	feedCtx, cancel := context.WithCancel(waitCtx)
	f.cancelWait = cancel
	w.feedRequest(f, func(ctx context.Context, q *Queue) func() {
		defer cancel()
		if q.set == nil {
			_ = q.Wait(feedCtx) // it fails only if the worker stops
			return func() { f.state = feedReady }
		}

		ctx, stop := endingWith(feedCtx, ctx)
		defer stop()
		source, found, err := q.awaitShard(ctx, f.shard, kvdpb.QueueAwaitRequest_MODE_UNSPECIFIED)
		isCanceled := ctx.Err() != nil
		return func() {
			f.state = feedEmpty
			if found {
				f.state = feedReady
				f.source = source
			} else if err != nil && !isCanceled {
				w.backOff(waitCtx, f, err)
			}
		}
	})
}

// backOff reports the error of a feed's request, and delays its next one.
func (w *worker) backOff(waitCtx context.Context, f *feed, err error) {
	w.requestFailed(err)
	w.feedRequest(f, func(_ context.Context, q *Queue) func() {
		_ = notify.Pause(waitCtx, retryPause)
		return func() {
			f.state = feedReady
			if q.set != nil { // a wait needs no slots, however long the shard is unavailable
				f.state = feedEmpty
			}
		}
	})
}

// popFrom requests count jobs from a feed.
func (w *worker) popFrom(waitCtx, values context.Context, f *feed, count int) {
	w.feeds.current = f
	w.feeds.promised = count
	source, patience, isShared := f.source, max(minPatience, 2*f.latency), len(w.feeds.inTurn) > 1
	w.feedRequest(f, func(ctx context.Context, q *Queue) func() {
		if isShared {
			defer time.AfterFunc(patience, func() { w.post(func() { w.giveUpSlots(f) }) }).Stop()
		}
		sentAt := q.shared.now()
		messages, hasMore, err := q.popForFeed(ctx, f.shard, source, count)
		receivedAt := q.shared.now()

		return func() {
			w.giveUpSlots(f)
			f.state = feedEmpty
			f.hasFailed = err != nil && !errors.Is(err, ErrQueueEmpty)
			switch {
			case f.hasFailed:
				w.backOff(waitCtx, f, err)
			case hasMore:
				f.state = feedReady
			}
			if len(messages) > 0 {
				f.latency = receivedAt.Sub(sentAt)
			}

			wasPaused := w.isolation.isPaused
			w.receive(values, messages, receivedAt)
			if w.isolation.isPaused && !wasPaused && len(w.main.unsent) > 0 {
				w.keepTurn(f)
			}
		}
	})
}

// popForFeed is one pop. hasMore is false if the next one should begin with a wait.
func (q *Queue) popForFeed(ctx context.Context, shard uint32, source Source, count int) (_ []Message, hasMore bool, _ error) {
	if q.set == nil {
		messages, err := q.TryPopMany(ctx, count)
		return messages, err == nil && !q.OthersIdle(), err
	}
	messages, resp, err := q.popFromSet(ctx, source, count)
	hasMoved := shard != 0 && resp.GetHeader().GetShard() != shard // the source stands for another shard now
	return messages, err == nil && !resp.IdleConsumers && !hasMoved, err
}

func (w *worker) giveUpSlots(f *feed) {
	if w.feeds.current == f {
		w.feeds.current = nil
		w.feeds.promised = 0
	}
}

// keepTurn gives the next pop to a feed whose suspect the worker has given back. The jobs of another would make it busy again.
func (w *worker) keepTurn(f *feed) {
	if i := slices.Index(w.feeds.inTurn, f); i >= 0 && w.queue.set != nil {
		w.feeds.inTurn = slices.Insert(slices.Delete(w.feeds.inTurn, i, i+1), 0, f)
		f.state = feedReady
	}
}
