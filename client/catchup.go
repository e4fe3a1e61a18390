package client

import (
	"sync"
	"time"
)

// A watch can return an event only when all shards have reported that they are complete up to its revision. Busy
// shards do so by themselves. Idle ones have to be asked, after catchUpPause. Each answer wakes all watches that
// wait, so the pause grows with their number, up to maxCatchUpPause.
const (
	catchUpPause    = 2 * time.Millisecond
	maxCatchUpPause = 4 * catchUpPause
)

// catchUpBatch has the watches with pending events that wait for other shards to catch up. It asks the shards for all
// of them together.
type catchUpBatch struct {
	mu         sync.Mutex // guards the fields below
	watchers   []*watcher
	firstAdded time.Time // when the first watcher was added
}

// add adds a watcher, which must not be in the batch yet.
func (l *catchUpBatch) add(w *watcher) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watchers = append(l.watchers, w)
	if len(l.watchers) == 1 {
		l.firstAdded = time.Now()
		time.AfterFunc(catchUpPause, l.flush)
	}
}

// flush asks the shards for which the watchers wait, and empties the batch.
func (l *catchUpBatch) flush() {
	l.mu.Lock()
	all := l.watchers
	pause := min(catchUpPause+time.Duration(len(all))*catchUpPause/32, maxCatchUpPause)
	if rest := pause - time.Since(l.firstAdded); rest > catchUpPause/2 {
		l.mu.Unlock()
		time.AfterFunc(rest, l.flush)
		return
	}
	l.watchers = nil
	l.mu.Unlock()
	for _, w := range all {
		w.catchUp()
	}
}

// catchUp asks the shards for which the watcher still waits.
func (w *watcher) catchUp() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.inCatchUps = false
	if w.completeRevision() < w.awaitedRevision() {
		w.askShardsBehind(max(w.newestPendingRevision(), w.wantedRevision, w.startRevision, w.presentRevision))
	}
	if w.completeRevision() >= w.awaitedRevision() { // perhaps only since the shards were asked
		w.wakeConsumer()
	}
}
