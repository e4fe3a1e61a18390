package client

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/grant"
)

// Event is a change of one key.
type Event struct {
	// KV is the version that was written. If the key was deleted, KV has only the Key, and the revision of the
	// deletion as ModRevision.
	KV      KeyValue
	Deleted bool
	// Expired is true if the key was deleted because its TTL or lease expired.
	Expired bool
	// Prev is the version that was replaced, with WithPrev. It is nil if there was none, if it is compacted, or if
	// one revision replaced more than 4 MiB, as a DeleteRange may. To read it, use AtRevision(KV.ModRevision - 1).
	Prev *KeyValue
}

// Update is a batch of events from a watch. Watches may share events, so do not modify or reorder them.
type Update struct {
	// Events are ordered by revision. Events that share a revision, such as a transaction's, are always in the same Update.
	Events []*Event
	// Initial is true if the Events are the keys that existed when the watch began, in byte order.
	Initial bool
	// Revision is the revision up to which the watch is complete: all events up to there have been returned. Another
	// watch can continue with FromRevision(Revision + 1). It is 0 until the last Initial update.
	Revision uint64
	// AsOf is a local time such that all writes acknowledged before it are in this or an earlier update. It is zero if
	// unknown. Use Progress to receive it regularly.
	AsOf time.Time
}

// SlowWatchError is the ErrSlowWatch of a watch. To continue, start a watch with FromRevision(Revision + 1).
type SlowWatchError struct {
	// Revision is the revision up to which the watch is complete.
	Revision uint64
}

// Error implements error.
func (e *SlowWatchError) Error() string {
	return fmt.Sprintf("%v: resume from revision %d", ErrSlowWatch, e.Revision+1)
}

// Is reports whether the target is ErrSlowWatch.
func (e *SlowWatchError) Is(target error) bool { return target == ErrSlowWatch }

// WatchOption is an option for Watch.
type WatchOption interface{ applyWatch(*watchOptions) }

type watchOptions struct {
	rangeOptions     // only the options that select keys
	key              string
	oneKey           bool
	fromRevision     uint64
	startsAtCall     bool // pinWatchStart has chosen fromRevision
	hasEnd           bool
	untilRevision    uint64 // valid if hasEnd; 0 until pinWatchStart has found the present
	includeInitial   bool
	includePuts      bool
	includeDeletes   bool
	includePrev      bool
	progressInterval time.Duration
	bufferBytes      int
	onStart          func(*watcher) // called with the watcher when it has started
	onReady          func()         // see PollWatch; if nil, the consumer blocks on watcher.wake
	resizeQuota      func(int) bool // see BufferQuota; optional
}

type watchOption func(*watchOptions)

func (f watchOption) applyWatch(o *watchOptions) { f(o) }

// Key selects one key.
func Key(key string) WatchOption {
	return watchOption(func(o *watchOptions) {
		o.key = key
		o.oneKey = true
	})
}

// FromRevision starts the watch with the changes at revision rev. The watch fails with a *CompactedError if history
// does not go back that far.
func FromRevision(rev uint64) WatchOption {
	return watchOption(func(o *watchOptions) { o.fromRevision = rev })
}

// UntilRevision ends the watch after the changes at revision rev, which may be in the past or in the future. 0 is the present: it
// covers every write that was acknowledged before the call. The last Update has that Revision, unless the watch starts later.
func UntilRevision(rev uint64) WatchOption {
	return watchOption(func(o *watchOptions) {
		o.hasEnd = true
		o.untilRevision = rev
	})
}

// Initial makes the watch return a snapshot of the existing keys before any changes.
func Initial() WatchOption { return watchOption(func(o *watchOptions) { o.includeInitial = true }) }

// PutsOnly filters out deletions.
func PutsOnly() WatchOption { return watchOption(func(o *watchOptions) { o.includeDeletes = false }) }

// DeletesOnly filters out puts.
func DeletesOnly() WatchOption { return watchOption(func(o *watchOptions) { o.includePuts = false }) }

// Progress makes the watch return an Update at least this often, without events if there are none, to show up to
// which revision it is complete. For that, idle shards write an entry to their logs, at most twice a second.
func Progress(every time.Duration) WatchOption {
	return watchOption(func(o *watchOptions) { o.progressInterval = every })
}

// Buffer is the size of the events that the watch buffers for a slow consumer, and while it waits for shards that are
// behind. The default is 16 MiB.
func Buffer(bytes int) WatchOption {
	return watchOption(func(o *watchOptions) { o.bufferBytes = bytes })
}

// ProgressRequester requests updates from a running watch. The zero value is ready for use. Pass it to one Watch, with
// WithProgressRequester. It is safe for concurrent use.
type ProgressRequester struct {
	mu       sync.Mutex // guards the fields below
	revision uint64     // highest revision that was requested
	watcher  *watcher   // nil until the watch has started
}

// WithProgressRequester makes the watch return the updates that p requests.
func WithProgressRequester(p *ProgressRequester) WatchOption {
	return watchOption(func(o *watchOptions) {
		if p != nil {
			o.onStart = p.attach
		}
	})
}

// UpTo makes the watch return an Update as soon as it is complete up to a revision, without events if there are none.
// If an earlier Update has already shown that, there is no further Update. The cluster must have reached the revision.
func (p *ProgressRequester) UpTo(revision uint64) {
	p.mu.Lock()
	p.revision = max(p.revision, revision)
	w := p.watcher
	p.mu.Unlock()
	if w != nil {
		w.requestProgress(revision)
	}
}

// attach connects the watcher and forwards any earlier request.
func (p *ProgressRequester) attach(w *watcher) {
	p.mu.Lock()
	p.watcher = w
	revision := p.revision
	p.mu.Unlock()
	if revision != 0 {
		w.requestProgress(revision)
	}
}

// defaultWatchBuffer is the default for Buffer.
const defaultWatchBuffer = 16 << 20

// defaultProgressInterval is how often a watch without the Progress option advances its position. This lets an idle watch
// resume at a recent revision that has not been compacted.
const defaultProgressInterval = 30 * time.Second

// Watch returns each change of the selected keys once, in the order of revisions. Without options it watches all keys.
// It runs until ctx is done, the loop exits or it reaches UntilRevision, and resumes automatically when nodes fail or leaders change.
//
// Without FromRevision and Initial, the watch starts at the call, at one revision on all shards. It returns no change that
// was acknowledged before the call, and every change that is sent after Watch has returned. Watch blocks until the shards
// have confirmed that revision. Nothing runs until the iteration begins, so an unused iterator needs no cleanup.
//
// Revisions order the changes of all shards: if a client writes something after it has learned of another write through
// kvd, the new write comes later.
//
// An error ends the iteration:
//   - *SlowWatchError: the consumer has fallen behind by more than the Buffer. A watch that is still catching up waits
//     for its consumer instead.
//   - *CompactedError
//   - ErrClusterReplaced, which is also a *CompactedError: the cluster was replaced, or rolled back to a snapshot.
//     Changes that the watch has returned may no longer exist, so read the keys again.
//   - ErrRevisionAhead: FromRevision is in the future
//   - ErrUnavailable: at the start, no node has returned the cluster map, or the Initial keys could not be read, within
//     Config.Timeout. Otherwise the watch waits while the cluster is unavailable.
//   - ErrOverloaded: at the start, a node has rejected the watch for Config.Timeout. It does so if the client has too
//     many watches. Later the watch waits, and logs a warning.
//   - ErrInvalid, ErrClosed and ctx.Err()
func (c *Client) Watch(ctx context.Context, opts ...WatchOption) iter.Seq2[Update, error] {
	o := applyWatchOptions(opts)
	startErr := c.pinWatchStart(ctx, o)
	return func(yield func(Update, error) bool) {
		err := startErr
		if err == nil {
			err = c.watch(ctx, o, func(u Update) bool { return yield(u, nil) })
		}
		if err != nil {
			yield(Update{}, c.watchError(ctx, o, err))
		}
	}
}

func applyWatchOptions(opts []WatchOption) *watchOptions {
	o := &watchOptions{includePuts: true, includeDeletes: true}
	for _, opt := range opts {
		opt.applyWatch(o)
	}
	return o
}

// checkWatch returns an error if a watch cannot start.
func (c *Client) checkWatch(o *watchOptions) error {
	lastSeen := max(o.fromRevision, 1) - 1
	if err := cmp.Or(o.check(), c.checkRevision(lastSeen)); err != nil {
		return err
	}
	if c.cluster.Closing() {
		return ErrClosed
	}
	return nil
}

// afterRevision returns the revision after which a watch without Initial starts. It is at least 1, because nodes take 0 for
// the present.
func (o *watchOptions) afterRevision() uint64 { return max(o.fromRevision, 2) - 1 }

// endRevision returns the last revision that the watch may return.
func (o *watchOptions) endRevision() uint64 {
	if !o.hasEnd {
		return noRevision
	}
	return o.untilRevision
}

func (c *Client) watch(ctx context.Context, o *watchOptions, yield func(Update) bool) error {
	if err := c.checkWatch(o); err != nil {
		return err
	}

	era := c.cluster.Era()
	after := o.afterRevision()
	if o.includeInitial {
		var err error
		after, err = c.yieldInitialKeys(ctx, o, yield)
		if err != nil && c.cluster.Context().Err() != nil {
			return ErrClosed
		}
		if err != nil || after == 0 {
			return err
		}
	}

	if after >= o.endRevision() {
		if o.startsAtCall && after == o.endRevision() {
			yield(Update{Revision: after})
		}
		return nil
	}

	w, err := c.newWatcher(ctx, o, after)
	if err != nil {
		return err
	}
	defer w.close()

	// The cluster may have been replaced while the consumer handled the initial keys.
	if c.cluster.Era() != era {
		return ErrClusterReplaced
	}
	if o.onStart != nil {
		o.onStart(w)
	}

	for {
		u, err := w.next()
		if err != nil {
			return err
		}
		if !yield(u) || u.Revision == o.endRevision() {
			return nil
		}
	}
}

func (o *watchOptions) check() error {
	invalid := func(message string) error { return &explainedError{Kind: ErrInvalid, Message: message} }
	hasRange := o.prefix != "" || o.from != "" || o.to != ""
	switch {
	case o.oneKey && hasRange:
		return invalid("specify either a key, or a prefix or range")
	case o.includeInitial && o.fromRevision != 0:
		return invalid("Initial reads the current keys and cannot be combined with FromRevision")
	case !o.includePuts && !o.includeDeletes:
		return invalid("PutsOnly and DeletesOnly are mutually exclusive")
	case o.progressInterval < 0 || o.bufferBytes < 0:
		return invalid("negative progress interval or buffer")
	case o.oneKey:
		return checkKeyValue(o.key, nil /* value */)
	}

	sp := o.span()
	if sp.empty() {
		return invalid("the range is empty")
	}
	return checkSpan(sp)
}

// span returns the interval that the options select.
func (o *watchOptions) span() span {
	if !o.oneKey {
		return o.rangeOptions.span()
	}
	key := []byte(o.key)
	return keySpan(key)
}

// An Initial update is complete when it has initialPageKeys keys or initialPageBytes bytes.
const (
	initialPageKeys  = 1000
	initialPageBytes = 1 << 20
)

// yieldInitialKeys yields the existing keys as Initial updates. It returns the revision at which they were read, or 0 if
// the consumer stopped the iteration.
func (c *Client) yieldInitialKeys(ctx context.Context, o *watchOptions, yield func(Update) bool) (uint64, error) {
	s, err := c.scanSpan(ctx, &rangeOptions{}, o.span(), nil /* revisions */)
	if err != nil {
		return 0, err
	}
	defer s.close()

	_, memory := grant.NewScope(ctx)
	defer memory.DropAll()
	update := Update{Initial: true}
	size := 0
	for {
		kv, err := s.next()
		if err != nil {
			return 0, err
		}
		if kv == nil {
			break
		}

		if len(update.Events) == initialPageKeys || size >= initialPageBytes {
			if !yield(update) {
				return 0, nil
			}
			update.Events = nil
			size = 0
			memory.DropAll()
		}
		memory.Keep(kv.MemoryBytes())
		size += len(kv.Key) + len(kv.Value)
		update.Events = append(update.Events, &Event{KV: newKeyValue(kv, "")})
	}

	update.Revision = s.info.Revision
	if !yield(update) {
		return 0, nil
	}
	return update.Revision, nil
}
