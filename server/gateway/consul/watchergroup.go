package consul

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

const (
	// idleGroupTimeout is how long a group outlives its last caller. Most callers send their next query as soon as they have a
	// response.
	idleGroupTimeout = time.Minute
	// Beyond maxGroups, a group stops as soon as its last caller leaves.
	maxGroups = 1024
	// groupBytes is the cost of a group without its snapshot: its goroutines and watches.
	groupBytes = 24 << 10
)

// watcherGroups holds one watcherGroup for each client and span that blocking queries wait on.
type watcherGroups struct {
	mu         sync.Mutex // guards groups and closed, and the fields waiting and idleTimer of each group
	groups     map[groupKey]*watcherGroup
	closed     bool
	background sync.WaitGroup // runs the groups
}

type groupKey struct {
	client *client.Client
	keys   span
}

// watcherGroup watches a span (a range of keys) for the blocking queries that wait for a change there and use the same
// cluster client. A blocking query is Consul's long poll. The group lets any number of them share the watch, and one read
// after each change:
//
//  1. A query joins with the revision after which it wants to see changes.
//  2. watch receives a change, records its revision and wakes readLoop.
//  3. If any query waits for that change, readLoop reads the span and publishes the snapshot, which wakes the queries.
//  4. The queries respond and leave. The group stays for idleGroupTimeout, ready for the next ones.
//
// The read in step 3 costs two round trips, but the event cannot replace it. A response holds the whole span, and must include
// every write that was acknowledged before its query arrived, while a watch may lag.
//
// A group that watches since revision 100 can serve a query since 120, but not one since 90, which would miss a change
// at 95. That query starts a new group, which replaces the old one in watcherGroups. The old group keeps running until
// its last query leaves.
//
// watcherGroups.mu is locked before watcherGroup.mu.
type watcherGroup struct {
	groupKey
	since  uint64 // the watch covers all changes after this revision
	cancel context.CancelFunc
	caches *memory.Consumer

	waiting   map[*call]uint64 // the revision after which each call waits for a change
	idleTimer *time.Timer      // ends a group without callers

	readRequested chan struct{} // wakes readLoop

	mu                 sync.Mutex // guards the following fields
	lastChangeRevision uint64     // 0 until the first change
	readCount          uint64     // number of reads that have started
	latest             snapshot   // result of the last read, if any
	latestMemory       memory.Reservation
	err                error         // why the watch has ended
	updated            chan struct{} // closed when latest or err changes
}

// join adds a request to a group that observes every change after since. The caller must call leave.
func (gs *watcherGroups) join(c *call, keys span, since uint64) (g *watcherGroup, leave func()) {
	gs.mu.Lock()
	defer gs.mu.Unlock()

	key := groupKey{c.client, keys}
	g = gs.groups[key]
	if g == nil || since < g.since {
		if g != nil && len(g.waiting) == 0 {
			// The old group has no caller left to stop it.
			gs.stop(g)
		}
		g = gs.start(c, key, since)
	}
	g.waiting[c] = since
	g.idleTimer.Stop()

	return g, func() { gs.leave(g, c) }
}

// leave removes a request from its group. After the last request, the group becomes idle, or stops if it has been replaced
// or there are too many groups.
func (gs *watcherGroups) leave(g *watcherGroup, c *call) {
	gs.mu.Lock()
	defer gs.mu.Unlock()
	delete(g.waiting, c)
	if len(g.waiting) > 0 {
		return
	}

	g.dropSnapshot()
	if gs.groups[g.groupKey] != g || len(gs.groups) > maxGroups {
		gs.stop(g)
		return
	}
	g.idleTimer.Reset(idleGroupTimeout)
}

// start starts a new group. mu is held.
func (gs *watcherGroups) start(c *call, key groupKey, since uint64) *watcherGroup {
	ctx, cancel := context.WithCancel(context.Background())
	g := &watcherGroup{
		groupKey:      key,
		since:         since,
		cancel:        cancel,
		caches:        c.memory.Caches,
		waiting:       make(map[*call]uint64),
		readRequested: make(chan struct{}, 1),
		updated:       make(chan struct{}),
	}
	g.idleTimer = time.AfterFunc(idleGroupTimeout, func() {
		gs.mu.Lock()
		defer gs.mu.Unlock()
		if len(g.waiting) == 0 {
			gs.stop(g)
		}
	})

	if gs.groups == nil {
		gs.groups = make(map[groupKey]*watcherGroup)
	}
	gs.groups[key] = g
	if gs.closed {
		cancel()
	}

	// The query is admitted already. This charge limits the next ones.
	reservation := c.memory.Watches.For(c.responseWriter.Host)
	reservation.ForceResize(groupBytes)
	gs.background.Go(func() {
		defer reservation.Release()
		err := g.run(ctx, gs)

		gs.mu.Lock()
		defer gs.mu.Unlock()
		gs.stop(g)
		g.publish(snapshot{}, memory.Reservation{}, err)
	})
	return g
}

// stop cancels a group and removes it, so that no query joins it while its goroutine exits. mu is held.
func (gs *watcherGroups) stop(g *watcherGroup) {
	g.cancel()
	g.idleTimer.Stop()
	if gs.groups[g.groupKey] == g {
		delete(gs.groups, g.groupKey)
	}
}

// run watches the span until ctx is done or the watch fails.
func (g *watcherGroup) run(ctx context.Context, gs *watcherGroups) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	var watches sync.WaitGroup
	for _, part := range g.keys.split() {
		watches.Go(func() { cancel(g.watch(ctx, part)) })
	}
	g.readLoop(ctx, gs)
	watches.Wait()
	return context.Cause(ctx)
}

func (g *watcherGroup) watch(ctx context.Context, part span) error {
	for u, err := range g.client.Watch(ctx, client.From(part.from), client.To(part.to), client.FromRevision(g.since+1)) {
		if err != nil {
			return err
		}

		lastChange := uint64(0)
		for _, e := range u.Events {
			if !isLockDelay(e.KV.Key) {
				lastChange = e.KV.ModRevision
			}
		}
		if lastChange > 0 {
			g.mu.Lock()
			g.lastChangeRevision = max(g.lastChangeRevision, lastChange)
			g.mu.Unlock()
			g.requestRead()
		}
	}
	return ctx.Err()
}

// requestRead makes readLoop read the keys.
func (g *watcherGroup) requestRead() {
	select {
	case g.readRequested <- struct{}{}:
	default: // a requested read has not started yet
	}
}

// readLoop reads the keys whenever requestRead is called, until ctx is done. Requests that arrive before a read starts are
// coalesced.
func (g *watcherGroup) readLoop(ctx context.Context, gs *watcherGroups) {
	for {
		select {
		case <-g.readRequested:
		case <-ctx.Done():
			return
		}

		g.mu.Lock()
		g.readCount++
		lastChange := g.lastChangeRevision
		readNumber := g.readCount
		g.mu.Unlock()
		if !gs.hasWaiter(g, lastChange) {
			continue
		}

		reservation := g.caches.For("")
		charge := func(bytes int) error { return reservation.Resize(ctx, reservation.Bytes()+bytes) }
		snap, err := readKeys(ctx, g.client, g.keys, charge)
		if err != nil {
			// Publish the empty snapshot. Each query then reads for itself, and returns its own error.
			reservation.Release()
		}

		snap.readNumber = readNumber
		snap.responses = &responseCache{responses: make(map[string]func() jsonBody)}
		g.publish(snap, reservation, nil /* err */)
	}
}

// readsStarted returns how many reads have started. Their results may be older than a call that arrives now.
func (g *watcherGroup) readsStarted() uint64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.readCount
}

// hasWaiter reports whether a call in the group waits for a change at a revision.
func (gs *watcherGroups) hasWaiter(g *watcherGroup, revision uint64) bool {
	gs.mu.Lock()
	defer gs.mu.Unlock()
	for _, since := range g.waiting {
		if since < revision {
			return true
		}
	}
	return false
}

// publish wakes the waiting calls, with a new snapshot or an error. It takes over the reservation.
func (g *watcherGroup) publish(snap snapshot, reservation memory.Reservation, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.latestMemory.Release()
	g.latest = snap
	g.latestMemory = reservation
	g.err = err
	close(g.updated)
	g.updated = make(chan struct{})
}

// dropSnapshot frees the last snapshot, which no call needs any more.
func (g *watcherGroup) dropSnapshot() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.latest = snapshot{}
	g.latestMemory.Release()
}

// state returns the revision of the last change, the last snapshot, and a channel that is closed when there is a newer
// one.
func (g *watcherGroup) state() (lastChange uint64, latest snapshot, next <-chan struct{}, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.lastChangeRevision, g.latest, g.updated, g.err
}

// close ends all groups and waits for them.
func (gs *watcherGroups) close() {
	gs.mu.Lock()
	gs.closed = true
	for _, g := range gs.groups {
		g.cancel()
	}
	gs.mu.Unlock()
	gs.background.Wait()
}
