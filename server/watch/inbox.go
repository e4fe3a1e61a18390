package watch

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/internal/notify"
)

// inbox holds the watches of a feed, and the pending work for its goroutines. New watches and progress requests reach the
// sender through prepare. Canceled and denied watches go to the sender directly. It is safe for concurrent use.
type inbox struct {
	wake chan struct{} // capacity 1; signaled when the sender has work

	mu               sync.Mutex        // guards the fields below, and the fields deniedErr and reservation of the watches
	watches          map[uint64]*watch // all watches by ID; nil once the feed has ended
	unpreparedWork   feedWork          // input of prepare
	preparing        bool              // prepare is running
	preparedWork     feedWork          // output of prepare, consumed by the sender
	prepareErr       error             // why prepare has failed
	cancelledWatches []*watch          // consumed by the sender
	deniedErr        error             // set if some watches lost authorization; consumed by the sender
}

// feedWork is a batch of new watches and an optional progress request.
type feedWork struct {
	watches []*watch
	request progressRequest
}

func (w *feedWork) isEmpty() bool { return len(w.watches) == 0 && w.request.id == 0 }

// progressRequest requests a message once the watches of a shard are complete up to a revision. Clients send it as a
// WatchAdvance.
type progressRequest struct {
	id        uint64 // the WatchAdvance's ID
	revision  uint64
	upToNow   bool // up to the present, even if revision is lower
	allShards bool // report the other shards of the stream as well
	// coversIntents extends the request to the writes of the transactions that were prepared below revision.
	coversIntents bool
}

// merge extends the request so that it covers another one.
func (r *progressRequest) merge(other progressRequest) {
	r.id = max(r.id, other.id)
	r.revision = max(r.revision, other.revision)
	r.upToNow = r.upToNow || other.upToNow
	r.allShards = r.allShards || other.allShards
	r.coversIntents = r.coversIntents || other.coversIntents
}

// errFeedEnded means that a feed accepts no more watches, so the shard needs a new feed.
var errFeedEnded = errors.New("the feed is closed")

// add adds a new watch.
func (in *inbox) add(w *watch) error {
	in.mu.Lock()
	defer in.mu.Unlock()

	backlog := len(in.unpreparedWork.watches) + len(in.preparedWork.watches) + len(in.cancelledWatches)
	switch {
	case in.watches == nil:
		return errFeedEnded
	case in.watches[w.id] != nil:
		return ErrDuplicateWatchID
	case backlog >= 2*maxStreamWatches:
		return ErrClientNotReading
	}

	in.watches[w.id] = w
	in.unpreparedWork.watches = append(in.unpreparedWork.watches, w)
	notify.Wake(in.wake)
	return nil
}

// cancel removes a watch, and reports whether it existed.
func (in *inbox) cancel(id uint64) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	w := in.watches[id]
	if w == nil {
		return false
	}

	delete(in.watches, id)
	w.reservation.Release()
	in.cancelledWatches = append(in.cancelledWatches, w)
	notify.Wake(in.wake)
	return true
}

// reauthorize marks the watches that are no longer authorized, so that the sender ends them.
func (in *inbox) reauthorize(mayRead func(start, end []byte) error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, w := range in.watches {
		w.deniedErr = mayRead(w.start, w.end)
		if w.deniedErr != nil {
			in.deniedErr = w.deniedErr
			notify.Wake(in.wake)
		}
	}
}

// takeDeniedErr returns and clears the error set by reauthorize, if any.
func (in *inbox) takeDeniedErr() error {
	in.mu.Lock()
	defer in.mu.Unlock()
	err := in.deniedErr
	in.deniedErr = nil
	return err
}

// addRequest adds a progress request. ready is true if it need not go through prepare.
func (in *inbox) addRequest(r progressRequest, ready bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if ready {
		in.preparedWork.request.merge(r)
	} else {
		in.unpreparedWork.request.merge(r)
	}
	notify.Wake(in.wake)
}

// beginPreparing reports whether the caller must start prepare, and if so marks it as running.
func (in *inbox) beginPreparing() bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.preparing || in.unpreparedWork.isEmpty() {
		return false
	}
	in.preparing = true
	return true
}

// takeUnprepared returns the work for prepare. If ok is false, there is none, and prepare has to return.
func (in *inbox) takeUnprepared() (todo feedWork, ok bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	todo = in.unpreparedWork
	in.unpreparedWork = feedWork{}
	in.preparing = !todo.isEmpty()
	return todo, in.preparing
}

// returnUnprepared requeues work for prepare, ahead of anything that has arrived meanwhile.
func (in *inbox) returnUnprepared(w feedWork) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.unpreparedWork.watches = append(w.watches, in.unpreparedWork.watches...)
	in.unpreparedWork.request.merge(w.request)
}

// passToSender passes prepared work to the sender.
func (in *inbox) passToSender(w feedWork) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.preparedWork.watches = append(in.preparedWork.watches, w.watches...)
	in.preparedWork.request.merge(w.request)
	notify.Wake(in.wake)
}

// setPrepareError makes the sender end the feed, because prepare has failed.
func (in *inbox) setPrepareError(err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.prepareErr = err
	notify.Wake(in.wake)
}

// takePrepared returns the work for the sender: prepared work, and watches that were cancelled.
func (in *inbox) takePrepared() (ready feedWork, cancelled []*watch, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()

	ready = in.preparedWork
	in.preparedWork = feedWork{}
	// Drop the watches that were canceled while they were being prepared.
	ready.watches = slices.DeleteFunc(ready.watches, func(w *watch) bool { return in.watches[w.id] != w })
	for _, w := range ready.watches {
		// takeDeniedErr may have been called while the watch was being prepared.
		in.deniedErr = cmp.Or(in.deniedErr, w.deniedErr)
	}

	cancelled = in.cancelledWatches
	in.cancelledWatches = nil
	return ready, cancelled, in.prepareErr
}

// endMatching ends the watches for which match returns true. It returns them, and the ids of those that the client has not
// cancelled.
func (in *inbox) endMatching(candidates map[*watch]int, match func(*watch) bool) (ended []*watch, ids []uint64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	for w := range candidates {
		if !match(w) {
			continue
		}
		ended = append(ended, w)
		if in.watches[w.id] == w {
			delete(in.watches, w.id)
			w.reservation.Release()
			ids = append(ids, w.id)
		}
	}
	slices.Sort(ids)
	return ended, ids
}

// endAllWatches ends all watches and returns their IDs. Later calls to add fail.
func (in *inbox) endAllWatches() (ids []uint64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	ids = slices.Sorted(maps.Keys(in.watches))
	for _, w := range in.watches {
		w.reservation.Release()
	}
	in.watches = nil
	return ids
}
