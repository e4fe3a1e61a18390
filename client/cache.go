package client

import (
	"context"
	"errors"
	"iter"
	"sync"
	"time"

	"github.com/tidwall/btree"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/notify"
)

// Cache is an in-memory copy of all keys with a prefix, kept up to date by a watch. Reads are served locally. A Cache
// is safe for concurrent use, and reloads all keys if the cluster is replaced or rolled back to a snapshot.
type Cache struct {
	client *Client
	prefix string
	stop   context.CancelFunc
	done   chan struct{} // closed when run has returned

	mu           sync.RWMutex // guards the fields below
	kvs          *btree.Map[string, KeyValue]
	revision     uint64        // kvs reflects all writes up to this revision
	clusterEra   uint32        // the client's Era when it began to load kvs
	asOfTime     time.Time     // kvs reflects all writes acknowledged before this time
	changed      notify.Signal // notified whenever a guarded field changes
	watcher      *watcher      // nil between a watch failure and the next watch
	lastWatchErr error         // error that stopped the last watch
	endErr       error         // terminal error; the cache no longer updates
}

const (
	// cacheProgressInterval is how often the watch sends an update even if no key changes, so that the age of the cache is
	// known.
	cacheProgressInterval = time.Second
	// cacheRetryPause is the backoff before the cache reloads after a watch failure. cacheDeniedRetryPause replaces it after
	// an authentication or permission error.
	cacheRetryPause       = 100 * time.Millisecond
	cacheDeniedRetryPause = 5 * time.Second
)

// NewCache returns a cache of the keys with a prefix, once it has loaded all of them. The cache runs until it or the
// client is closed. If the user loses the read permission, the cache stops updating until the permission is granted
// again. Errors: ErrInvalid if the prefix is too long, ErrDenied, ErrUnauthenticated, ErrClosed and ctx.Err().
func (c *Client) NewCache(ctx context.Context, prefix string) (*Cache, error) {
	watchCtx, stop := context.WithCancel(context.Background())
	x := &Cache{
		client: c,
		prefix: prefix,
		stop:   stop,
		done:   make(chan struct{}),
		kvs:    new(btree.Map[string, KeyValue]),
	}
	go x.run(watchCtx)

	if err := x.waitUntil(ctx, func() bool { return x.revision != 0 }); err != nil {
		x.Close()
		return nil, &Error{Op: "cache", Key: prefix, Err: err}
	}
	return x, nil
}

// Close stops the watch and waits for it to exit.
func (x *Cache) Close() {
	x.stop()
	<-x.done
}

// Get returns the cached version of a key. It is at most Staleness old. The caller must not modify the value.
func (x *Cache) Get(key string) (kv KeyValue, found bool) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.kvs.Get(key)
}

// Range returns a consistent snapshot of the keys at or after from, in order. The caller must not modify the values.
func (x *Cache) Range(from string) iter.Seq[KeyValue] {
	return func(yield func(KeyValue) bool) {
		x.mu.Lock() // Copy mutates x.kvs to set up copy-on-write
		snapshot := x.kvs.Copy()
		x.mu.Unlock()
		snapshot.Ascend(from, func(_ string, kv KeyValue) bool { return yield(kv) })
	}
}

// Len returns the number of keys.
func (x *Cache) Len() int {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.kvs.Len()
}

// Revision returns the revision up to which the cache reflects all writes.
func (x *Cache) Revision() uint64 {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.revision
}

// Staleness returns an upper bound on the age of the cache: it contains every write acknowledged before then. The bound
// is normally about a second, and grows while a shard has no leader. Call Staleness before Get for it to apply to the
// result.
func (x *Cache) Staleness() time.Duration {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return time.Since(x.asOfTime)
}

// Sync waits until the cache has everything that this client has written and read so far. Errors: ErrDenied,
// ErrUnauthenticated, ErrClosed and ctx.Err().
func (x *Cache) Sync(ctx context.Context) error {
	known := x.client.cluster.Revision()
	err := x.waitUntil(ctx, func() bool {
		if x.revision < known && x.watcher != nil {
			x.watcher.requestProgress(known)
		}
		return x.revision >= known && x.clusterEra == x.client.cluster.Era()
	})
	if err != nil {
		return &Error{Op: "sync cache", Key: x.prefix, Err: err}
	}
	return nil
}

// waitUntil blocks until condition returns true, and re-evaluates it whenever the cache changes. If the user lacks
// permission to read the keys, it returns that error immediately.
func (x *Cache) waitUntil(ctx context.Context, condition func() bool) error {
	for {
		x.mu.Lock()
		err := x.endErr
		done := err != nil || condition()
		accessDenied := !done && x.watcher == nil && isAccessError(x.lastWatchErr)
		if accessDenied {
			done = true
			err = x.lastWatchErr
		}
		if done {
			x.mu.Unlock()
			return err
		}
		changed := x.changed.Wait()
		x.mu.Unlock()

		select {
		case <-changed:
		case <-ctx.Done():
			x.mu.RLock()
			defer x.mu.RUnlock()
			return &cluster.DeadlineError{CtxErr: ctx.Err(), LastErr: x.lastWatchErr}
		}
	}
}

// run keeps the cache up to date until ctx is canceled or a terminal error occurs.
func (x *Cache) run(ctx context.Context) {
	defer close(x.done)
	for {
		err := x.loadAndFollow(ctx)
		final := errors.Is(err, ErrClosed) || errors.Is(err, ErrInvalid)
		if ctx.Err() != nil {
			final = true
			err = ErrClosed
		}

		x.mu.Lock()
		x.watcher = nil
		x.lastWatchErr = err
		if final {
			x.endErr = err
		}
		x.changed.Notify()
		x.mu.Unlock()
		if final {
			return
		}

		pause := cacheRetryPause
		if isAccessError(err) {
			pause = cacheDeniedRetryPause
		}
		_ = notify.Pause(ctx, backoff.Jitter(pause))
	}
}

// loadAndFollow loads all keys, and applies changes until the watch ends.
func (x *Cache) loadAndFollow(ctx context.Context) error {
	start := time.Now()
	era := x.client.cluster.Era()
	o := watchOptions{
		rangeOptions:     rangeOptions{prefix: x.prefix},
		includePuts:      true,
		includeDeletes:   true,
		includeInitial:   true,
		progressInterval: cacheProgressInterval,
		onStart: func(w *watcher) {
			x.mu.Lock()
			defer x.mu.Unlock()
			x.watcher = w
			x.changed.Notify()
		},
	}

	// Load the snapshot into a separate tree, so that readers never see a partial copy.
	fresh := new(btree.Map[string, KeyValue])
	return x.client.watch(ctx, &o, func(u Update) bool {
		if u.Initial {
			for _, e := range u.Events {
				fresh.Set(e.KV.Key, e.KV)
			}
			if u.Revision == 0 {
				return true // the snapshot is not complete yet
			}
			u.AsOf = start
		}

		x.mu.Lock()
		defer x.mu.Unlock()
		if u.Initial {
			x.kvs = fresh
			x.clusterEra = era
		} else {
			x.applyEvents(u.Events)
		}
		x.revision = u.Revision
		if u.AsOf.After(x.asOfTime) {
			x.asOfTime = u.AsOf
		}
		x.changed.Notify()
		return true
	})
}

// applyEvents applies the events. The caller holds mu.
func (x *Cache) applyEvents(events []*Event) {
	for _, e := range events {
		if e.Deleted {
			x.kvs.Delete(e.KV.Key)
		} else {
			x.kvs.Set(e.KV.Key, e.KV)
		}
	}
}
