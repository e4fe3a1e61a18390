package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// ownedWatch is the events that a watch returned for the revisions (after, upTo].
type ownedWatch struct {
	description string
	keys        []string
	options     []client.WatchOption
	selected    func(key string, deleted bool) bool

	after, upTo uint64 // 0 until the start is known
	events      []*client.Event
}

func (o *owner) endWatch(w *ownedWatch) {
	o.checkLater(func() error {
		if err := o.checkEvents(w.events, w.after, w.upTo, w.selected); err != nil {
			return fmt.Errorf("%s, after revision %d up to %d: %w", w.description, w.after, w.upTo, err)
		}
		return nil
	})
}

// someWatch draws the selection and filter of a watch.
func (o *owner) someWatch(rng *rand.Rand, mayFilter bool) ownedWatch {
	prefix := o.somePrefix(rng)
	w := ownedWatch{keys: o.keysIn(prefix), options: []client.WatchOption{client.Prefix(prefix)}}
	if rng.IntN(6) == 0 {
		w.keys = o.someKeys(rng, 1)
		w.options = []client.WatchOption{client.Key(w.keys[0])}
	}
	w.options = append(w.options, client.Progress(time.Second), drawFrom[client.WatchOption](rng, client.WithPrev(), client.Buffer(1<<10), client.Buffer(8<<20)))

	puts, deletes := true, true
	switch filter := rng.IntN(8); {
	case filter == 0 && mayFilter:
		deletes = false
		w.options = append(w.options, client.PutsOnly())
	case filter == 1 && mayFilter:
		puts = false
		w.options = append(w.options, client.DeletesOnly())
	}

	w.description = fmt.Sprintf("Watch of %d keys from %q at %s", len(w.keys), w.keys[0], clockText(time.Now()))
	w.selected = func(key string, deleted bool) bool {
		return slices.Contains(w.keys, key) && ((deleted && deletes) || (!deleted && puts))
	}
	return w
}

// watchOnce watches for a while, from the past, from the present or with the initial keys.
func (o *owner) watchOnce(ctx context.Context, cl *client.Client, rng *rand.Rand) {
	ctx, cancel := context.WithTimeout(ctx, drawFrom(rng, o.CallTimeout/3, o.CallTimeout/3, o.CallTimeout/2, 3*o.CallTimeout))
	defer cancel()
	from := drawFrom(rng, 0, 2, o.recentRevision(rng)) // 2 is before all writes
	initial := from == 0 && rng.IntN(2) == 0
	w := o.someWatch(rng, !initial)
	if initial {
		w.options = append(w.options, client.Initial())
	}

	request := history.Resumed
	if from > 0 {
		request = history.Arbitrary
	}
	err := o.follow(ctx, cl, w, from, rng)
	if compacted, ok := errors.AsType[*client.CompactedError](err); ok && !initial && o.Recorder.Disturbed.Excuses(request, err) {
		o.Reached(pathWatchCompacted)
		err = o.follow(ctx, cl, w, compacted.Oldest, rng)
	}

	switch {
	case errors.Is(err, client.ErrSlowWatch):
		o.Reached(pathSlowWatch)
	case errors.Is(err, client.ErrClusterReplaced):
		o.firstErr.set(err)
	case ctx.Err() == nil:
		o.record(history.CallGet, request, err)
	}
}

func (o *owner) follow(ctx context.Context, cl *client.Client, w ownedWatch, from uint64, rng *rand.Rand) error {
	defer o.endWatch(&w)
	if from > 0 {
		w.options = append(slices.Clip(w.options), client.FromRevision(from))
		w.after, w.upTo = from-1, from-1
	}

	initialRead := o.beginRead()
	initialRead.description = "initial keys of " + w.description
	initialRead.want = func(keys ownedKeys) string { return describeKVs(keys.pick(w.keys)...) }
	for update, err := range cl.Watch(ctx, w.options...) {
		if err != nil {
			return err
		}

		if update.Initial {
			for _, event := range update.Events {
				initialRead.got += describeKVs(event.KV)
			}
			initialRead.revision = update.Revision
			if update.Revision != 0 {
				o.endRead(initialRead)
			}
			w.after, w.upTo = update.Revision, update.Revision
			continue
		}
		if w.upTo == 0 {
			w.after, w.upTo = revisionBefore(update), revisionBefore(update)
		}

		o.firstErr.set(w.add(update))
		if rng.IntN(8) == 0 {
			pauseRandomly(ctx, rng, 5*time.Second)
		}
	}
	return nil
}

// add checks the order of an update.
func (w *ownedWatch) add(update client.Update) error {
	lowest := w.upTo + 1
	for _, event := range update.Events {
		if event.KV.ModRevision < lowest || event.KV.ModRevision > update.Revision {
			return fmt.Errorf("%s: %s is out of order, want a revision from %d to %d", w.description, describeKVs(event.KV), lowest, update.Revision)
		}
		lowest = event.KV.ModRevision
	}
	if update.Revision < w.upTo {
		return fmt.Errorf("%s: revision %d follows %d", w.description, update.Revision, w.upTo)
	}

	w.events = append(w.events, update.Events...)
	w.upTo = update.Revision
	return nil
}
