package workload

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// DenseWatchers is the number of clients that must call Dense.Watch.
const DenseWatchers = 3

// denseWatch is a watch and what it has returned.
type denseWatch struct {
	prefix      string
	deletesOnly bool
	progress    time.Duration // 0: no progress updates
	from        uint64        // first revision; 0: the present

	after, upTo uint64 // the events are complete between these revisions
	events      []*client.Event
	claims      []asOfClaim
}

// asOfClaim says that no write above the revision was acknowledged before the time.
type asOfClaim struct {
	time     time.Time
	revision uint64
}

func (w *denseWatch) String() string {
	return fmt.Sprintf("the watch of %q (deletes only: %v) from revision %d", w.prefix, w.deletesOnly, w.from)
}

func (w *denseWatch) selects(e *client.Event) bool {
	return strings.HasPrefix(e.KV.Key, w.prefix) && (e.Deleted || !w.deletesOnly)
}

// watchedRevision returns the revision that all watchers have reached.
func (d *Dense) watchedRevision() uint64 {
	revision := uint64(math.MaxUint64)
	for i := range d.watched {
		revision = min(revision, d.watched[i].Load())
	}
	return revision
}

// Watch follows all keys until ctx ends, which must be after Finish. Watcher 0 supplies the versions.
func (d *Dense) Watch(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	w := &denseWatch{prefix: densePrefix, from: d.firstRevision + 1}
	if number == 0 {
		w.progress = drawFrom(rng, 100*time.Millisecond, time.Second)
	}

	err := d.follow(ctx, cl, w, func(u client.Update) {
		if number == 0 {
			d.addVersions(u.Events)
		}
		d.watched[number].Store(u.Revision)
	})
	if err != nil {
		d.failf("%v failed: %v", w, err)
	}
}

func (d *Dense) addVersions(events []*client.Event) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range events {
		d.versions = append(d.versions, &denseVersion{Event: e, seenAt: time.Now(), seenTick: d.ticks.Add(1)})
	}
}

// Visit runs short watches with random selections until ctx ends.
func (d *Dense) Visit(ctx context.Context, cl *client.Client, _ int, rng *rand.Rand) {
	for d.pause(ctx, rng) {
		w := &denseWatch{
			prefix:      drawFrom(rng, densePrefix, densePrefix, "d/k0", "d/{a}/"),
			deletesOnly: rng.IntN(4) == 0,
			progress:    drawFrom(rng, 0, 0, 0, 100*time.Millisecond, time.Second),
			from:        drawFrom(rng, 0, d.watched[rng.IntN(DenseWatchers)].Load()+1),
		}

		visit, cancel := context.WithTimeout(ctx, time.Duration(rng.Int64N(int64(3*time.Second))))
		if err := d.follow(visit, cl, w, func(client.Update) {}); err != nil && !d.Recorder.Disturbed.Excuses(history.Resumed, err) {
			d.failf("%v failed: %v", w, err)
		}
		cancel()
	}
}

// follow runs a watch until ctx ends, and keeps it for the checker.
func (d *Dense) follow(ctx context.Context, cl *client.Client, w *denseWatch, onUpdate func(client.Update)) error {
	defer func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.watches = append(d.watches, w)
	}()

	opts := []client.WatchOption{client.Prefix(w.prefix), client.WithPrev(), client.FromRevision(w.from)}
	if w.deletesOnly {
		opts = append(opts, client.DeletesOnly())
	}
	if w.progress > 0 {
		opts = append(opts, client.Progress(w.progress))
	}

	if w.from > 0 {
		w.after, w.upTo = w.from-1, w.from-1
	}
	for u, err := range cl.Watch(ctx, opts...) {
		switch {
		case err == nil:
			d.addUpdate(w, u)
			onUpdate(u)
		case ctx.Err() == nil && !errors.Is(err, context.DeadlineExceeded):
			return err
		}
	}
	return nil
}

func (d *Dense) addUpdate(w *denseWatch, u client.Update) {
	if !u.AsOf.IsZero() {
		w.claims = append(w.claims, asOfClaim{u.AsOf, u.Revision})
	}
	if w.from == 0 && w.after == 0 {
		w.after, w.upTo = revisionBefore(u), revisionBefore(u)
	}

	if u.Revision < w.upTo {
		d.failf("%v went back from revision %d to %d", w, w.upTo, u.Revision)
	}
	for _, e := range u.Events {
		if e.KV.ModRevision <= w.upTo || e.KV.ModRevision > u.Revision {
			d.failf("%v returned %+v between the revisions %d and %d", w, e.KV, w.upTo, u.Revision)
		}
	}
	w.events = append(w.events, u.Events...)
	w.upTo = u.Revision
}

// checkWatch checks that a watch has returned exactly the versions that it selects, and that its AsOf times were true.
func (c *denseChecker) checkWatch(w *denseWatch) {
	describe := func(e *client.Event) string {
		return fmt.Sprint(e.KV.ModRevision, " ", e.KV.Key, " ", e.Deleted, " ", e.KV.Version)
	}
	versionsAfter := func(revision uint64) []*denseVersion {
		return c.versions[sort.Search(len(c.versions), func(i int) bool { return c.versions[i].KV.ModRevision > revision }):]
	}

	var got, want []string
	for _, e := range w.events {
		got = append(got, describe(e))
	}
	for _, v := range versionsAfter(w.after) {
		if v.KV.ModRevision <= w.upTo && w.selects(v.Event) {
			want = append(want, describe(v.Event))
		}
	}
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		missing := slices.DeleteFunc(slices.Clone(want), func(e string) bool { return slices.Contains(got, e) })
		c.failf("%v returned %d events up to revision %d, want %d; missing: %q", w, len(got), w.upTo, len(want), missing[:min(len(missing), 5)])
	}

	// Much later versions were written after the claim.
	const maxVersionsPerClaim = 300
	for _, claim := range w.claims {
		later := versionsAfter(claim.revision)
		for _, v := range later[:min(len(later), maxVersionsPerClaim)] {
			if v.acknowledgedBefore(claim.time) && w.selects(v.Event) {
				c.failf("%v was at revision %d as of %s, without %v", w, claim.revision, claim.time.Format("15:04:05.0000"), v.writer)
			}
		}
	}
}
