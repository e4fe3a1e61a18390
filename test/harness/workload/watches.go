package workload

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Watches has clients watch the keys of the other kinds of work. The events must be the writes of these clients,
// complete and in order.
type Watches struct {
	Recorder *history.Recorder // the recorder of Registers

	// ProgressInterval is how often idle shards report their progress, which takes a log entry each. A watch can end only when
	// all shards have reported.
	ProgressInterval time.Duration

	endRevision atomic.Uint64              // revision at which the watches end; 0: not known yet
	finalKeys   map[string]client.KeyValue // at endRevision

	mu            sync.Mutex // guards the fields below
	spans         []*watchedSpan
	resumes       int // watches that continued an earlier one
	failedResumes int // how many of them returned nothing
}

// watchedSpan has the events of a watch without a gap, and the keys that existed when it began.
type watchedSpan struct {
	prefix                      string
	afterRevision, upToRevision uint64
	initialKeys                 map[string]client.KeyValue // keys at afterRevision; nil: not known
	events                      []*client.Event

	// For a watch that starts at its call: when Watch was called and has returned, on the recorder's clock. Otherwise 0.
	calledAt, returnedAt time.Duration
}

// revisionBefore returns a revision after which a watch that starts at its call must be complete, given its first update.
func revisionBefore(first client.Update) uint64 {
	if len(first.Events) == 0 {
		return first.Revision
	}
	return first.Events[0].KV.ModRevision - 1
}

func (s *watchedSpan) String() string {
	return fmt.Sprintf("watch of %q with %d events after revision %d up to %d", s.prefix, len(s.events), s.afterRevision, s.upToRevision)
}

// String returns all events.
func (w *Watches) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	var b strings.Builder
	for _, s := range w.spans {
		fmt.Fprintln(&b, s)
		for _, key := range slices.Sorted(maps.Keys(s.initialKeys)) {
			fmt.Fprintf(&b, "  at first %q = %q at %d\n", key, s.initialKeys[key].Value, s.initialKeys[key].ModRevision)
		}
		for _, e := range s.events {
			fmt.Fprintf(&b, "  %q = %q at %d, deleted: %v\n", e.KV.Key, e.KV.Value, e.KV.ModRevision, e.Deleted)
		}
	}
	return b.String()
}

func (s *watchedSpan) covers(key string) bool { return strings.HasPrefix(key, s.prefix) }

// toleratedResumes is how many resumed watches may return nothing. In a long run, up to half of them may.
const toleratedResumes = 20

// Finish reads all keys at a recent revision, and lets each watch end once it has all events up to it. A later read would not do,
// because leases go on expiring.
func (w *Watches) Finish(ctx context.Context, cl *client.Client, revision uint64) error {
	defer w.endRevision.Store(revision)
	w.finalKeys = make(map[string]client.KeyValue)
	for kv, err := range cl.Range(ctx, client.IncludeReserved(), client.AtRevision(revision)) {
		if err != nil {
			w.finalKeys = nil
			return fmt.Errorf("read the final keys: %w", err)
		}
		w.finalKeys[kv.Key] = kv
	}
	return nil
}

// Run watches until the client has all events up to Finish, or ctx ends. Now and then, the client ends its watch and
// resumes it.
func (w *Watches) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) error {
	prefix := []string{"", "{", "{0/"}[number%3]
	var s *watchedSpan
	for {
		if s == nil {
			s = &watchedSpan{prefix: prefix}
			w.mu.Lock()
			w.spans = append(w.spans, s)
			w.mu.Unlock()
		}

		before := s.upToRevision
		err := w.follow(ctx, cl, s, rng)
		if before > 0 {
			w.countResume(s.upToRevision > before)
		}

		var slow *client.SlowWatchError
		var compacted *client.CompactedError
		switch {
		case err == nil && w.isComplete(s):
			return nil
		case err == nil:
		case ctx.Err() != nil:
			return fmt.Errorf("%v does not reach revision %d: %w", s, w.endRevision.Load(), err)
		case errors.As(err, &slow) && s.upToRevision == 0: // it has no start yet
		case errors.As(err, &slow) && slow.Revision >= s.upToRevision:
			s.upToRevision = slow.Revision
		case errors.As(err, &compacted) && compacted.Oldest > s.upToRevision+1 && w.Recorder.Disturbed.Excuses(history.Resumed, err):
			s = nil // the watch was interrupted for too long
		case errors.Is(err, client.ErrUnavailable), errors.Is(err, client.ErrRevisionAhead):
			time.Sleep(retryPause)
		default:
			return fmt.Errorf("%v: %w", s, err)
		}
	}
}

func (w *Watches) countResume(ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.resumes++
	if !ok {
		w.failedResumes++
	}
}

func (w *Watches) isComplete(s *watchedSpan) bool {
	end := w.endRevision.Load()
	return end != 0 && s.upToRevision >= end
}

// follow watches for a random time.
func (w *Watches) follow(ctx context.Context, cl *client.Client, s *watchedSpan, rng *rand.Rand) error {
	opts := []client.WatchOption{client.Prefix(s.prefix), client.IncludeReserved(), client.Progress(w.ProgressInterval)}
	startsAtCall := s.upToRevision == 0 && rng.IntN(2) == 0
	until := uint64(math.MaxUint64)
	switch {
	case s.upToRevision != 0 && rng.IntN(2) == 0:
		until = s.upToRevision + 1 + rng.Uint64N(revision.FromDuration(maxBoundedWatch))
		opts = append(opts, client.FromRevision(s.upToRevision+1), client.UntilRevision(until))
	case s.upToRevision != 0:
		opts = append(opts, client.FromRevision(s.upToRevision+1))
	case !startsAtCall:
		opts = append(opts, client.Initial())
		s.initialKeys = make(map[string]client.KeyValue)
	default:
		pauseRandomly(ctx, rng, maxStartPause) // until the writers are busy
	}

	calledAt := w.Recorder.Elapsed()
	updates := cl.Watch(ctx, opts...)
	returnedAt := w.Recorder.Elapsed()
	if startsAtCall {
		pauseRandomly(ctx, rng, maxStartPause) // the watch must not miss these writes
	}

	for u, err := range updates {
		if err != nil {
			return err
		}
		if startsAtCall && s.upToRevision == 0 {
			if err := s.beginAfter(ctx, cl, revisionBefore(u)); err != nil {
				return err
			}
			s.calledAt, s.returnedAt = calledAt, returnedAt
		}
		for _, e := range u.Events {
			switch last := len(s.events) - 1; {
			case u.Initial:
				s.initialKeys[e.KV.Key] = e.KV
				continue
			case e.KV.ModRevision <= s.upToRevision, e.KV.ModRevision > u.Revision, last >= 0 && e.KV.ModRevision < s.events[last].KV.ModRevision:
				return fmt.Errorf("%q at revision %d is out of order, in an update up to %d", e.KV.Key, e.KV.ModRevision, u.Revision)
			}
			s.events = append(s.events, e)
		}

		if u.Revision < s.upToRevision || u.Revision > until {
			return fmt.Errorf("its revision goes from %d to %d, and its end is %d", s.upToRevision, u.Revision, until)
		}
		s.upToRevision = u.Revision
		if u.Initial {
			s.afterRevision = u.Revision
		}
		if w.isComplete(s) || (u.Revision > 0 && rng.IntN(200) == 0) {
			return nil
		}
	}
	if s.upToRevision != until {
		return fmt.Errorf("it has ended by itself at revision %d instead of %d", s.upToRevision, until)
	}
	return nil
}

// maxBoundedWatch bounds the period that a watch with an end covers.
const maxBoundedWatch = time.Second

// maxStartPause bounds the pauses before and after the call of a watch that starts there.
const maxStartPause = 2 * time.Second

// beginAfter lets the span begin after a revision, and reads the keys at that revision.
func (s *watchedSpan) beginAfter(ctx context.Context, cl *client.Client, revision uint64) error {
	keys := make(map[string]client.KeyValue)
	for kv, err := range cl.Range(ctx, client.Prefix(s.prefix), client.IncludeReserved(), client.AtRevision(revision)) {
		if err != nil {
			return err
		}
		keys[kv.Key] = kv
	}
	s.initialKeys = keys
	s.afterRevision, s.upToRevision = revision, revision
	return nil
}

// checkStart fails unless a watch that starts at its call has begun after all earlier writes, and before all later ones.
func (s *watchedSpan) checkStart(written map[uint64][]history.Op) error {
	if s.returnedAt == 0 {
		return nil
	}
	for rev, ops := range written {
		for _, op := range ops {
			switch {
			case !s.covers(op.Key):
			case op.ReturnedAt < s.calledAt && rev > s.afterRevision:
				return fmt.Errorf("the watch was called at %v, but starts before %v", s.calledAt, op)
			case op.CalledAt > s.returnedAt && rev <= s.afterRevision:
				return fmt.Errorf("the call of the watch returned at %v, but it misses %v", s.returnedAt, op)
			}
		}
	}
	return nil
}

// Check compares the events with the writes in the recorder.
func (w *Watches) Check() error {
	w.mu.Lock()
	defer w.mu.Unlock()

	written := make(map[uint64][]history.Op) // by revision
	unknown := make(map[string][]history.Op) // by key
	ops := w.Recorder.Ops()
	for _, op := range ops {
		switch {
		case op.Kind != history.Put && op.Kind != history.Delete:
		case op.Outcome == history.Unknown:
			unknown[op.Key] = append(unknown[op.Key], op)
		case op.Outcome == history.Done && (op.Kind == history.Put || op.Found):
			written[op.Revision] = append(written[op.Revision], op)
		}
	}

	var violations error
	if limit := max(w.resumes/2, toleratedResumes); w.failedResumes > limit {
		violations = fmt.Errorf("%d of %d resumed watches returned nothing", w.failedResumes, w.resumes)
	}
	for _, s := range w.spans {
		orderErr := check.WriteOrder(ops, s.positions())
		if err := errors.Join(s.checkStart(written), s.checkVersions(), s.checkRegisters(written, unknown), orderErr); err != nil {
			violations = errors.Join(violations, fmt.Errorf("%v: %w", s, err))
		}
	}
	return violations
}

func (w *Watches) EventCount() (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.spans {
		n += len(s.events)
	}
	return n
}

// checkVersions fails if a version of a key is missing.
func (s *watchedSpan) checkVersions() error {
	versions := make(map[string]uint64, len(s.initialKeys))
	for key, kv := range s.initialKeys {
		versions[key] = kv.Version
	}
	for _, e := range s.events {
		before, after := versions[e.KV.Key], e.KV.Version
		if (e.Deleted && before == 0) || (!e.Deleted && after != before+1) {
			return fmt.Errorf("%q at %d is version %d, deleted: %v, after version %d", e.KV.Key, e.KV.ModRevision, after, e.Deleted, before)
		}
		versions[e.KV.Key] = after
	}
	return nil
}

// positions returns a function that finds the position of a write among the events.
func (s *watchedSpan) positions() check.Position {
	type write struct {
		key      string
		revision uint64
	}
	positions := make(map[write]uint64, len(s.events))
	for i, e := range s.events {
		positions[write{e.KV.Key, e.KV.ModRevision}] = uint64(i)
	}
	return func(key string, revision uint64) (uint64, bool) {
		position, found := positions[write{key, revision}]
		return position, found
	}
}

// isRegister reports whether a key belongs to Registers. Keys of the gateways begin with a brace, too.
func isRegister(key string) bool {
	owner, _, _ := strings.Cut(key, "/")
	return strings.HasPrefix(key, "{") && !slices.Contains([]string{"{etcd", "{consul", "{zookeeper"}, owner)
}

// checkRegisters compares the events of registers with the writes to them.
func (s *watchedSpan) checkRegisters(written map[uint64][]history.Op, unknown map[string][]history.Op) error {
	seen := make(map[string]bool)
	for _, e := range s.events {
		if !isRegister(e.KV.Key) {
			continue
		}
		isWriter := func(op history.Op) bool {
			return op.Key == e.KV.Key && (op.Kind == history.Delete) == e.Deleted && (e.Deleted || op.Value == string(e.KV.Value))
		}
		if !slices.ContainsFunc(written[e.KV.ModRevision], isWriter) && !slices.ContainsFunc(unknown[e.KV.Key], isWriter) {
			return fmt.Errorf("no client has written %q = %q at revision %d, deleted: %v", e.KV.Key, e.KV.Value, e.KV.ModRevision, e.Deleted)
		}
		seen[fmt.Sprint(e.KV.ModRevision, e.KV.Key)] = true
	}

	for _, rev := range slices.Sorted(maps.Keys(written)) {
		for _, op := range written[rev] {
			if s.covers(op.Key) && rev > s.afterRevision && rev <= s.upToRevision && !seen[fmt.Sprint(rev, op.Key)] {
				return fmt.Errorf("there is no event for %v", op)
			}
		}
	}
	return s.checkState(written, unknown)
}

// checkState compares the keys that existed when the watch began with the writes until then.
func (s *watchedSpan) checkState(written map[uint64][]history.Op, unknown map[string][]history.Op) error {
	if s.afterRevision == 0 {
		return nil // the watch ended before it had all existing keys
	}

	latest := make(map[string]history.Op) // the last known write of each key up to s.afterRevision
	for rev, ops := range written {
		for _, op := range ops {
			if s.covers(op.Key) && rev <= s.afterRevision && rev > latest[op.Key].Revision {
				latest[op.Key] = op
			}
		}
	}

	for key, op := range latest {
		kv, found := s.initialKeys[key]
		switch {
		case found && kv.ModRevision < op.Revision, !found && op.Kind == history.Put && len(unknown[key]) == 0:
			return fmt.Errorf("at revision %d, %q had revision %d after %v", s.afterRevision, kv.Key, kv.ModRevision, op)
		case found && kv.ModRevision == op.Revision && (op.Kind == history.Delete || op.Value != string(kv.Value)):
			return fmt.Errorf("at revision %d, %q was %q of revision %d, which belongs to %v", s.afterRevision, key, kv.Value, kv.ModRevision, op)
		}
	}

	for key, kv := range s.initialKeys {
		isWriter := func(op history.Op) bool {
			return op.Key == key && op.Kind == history.Put && op.Value == string(kv.Value)
		}
		switch {
		case kv.ModRevision > s.afterRevision || !s.covers(key):
			return fmt.Errorf("at revision %d, the watch had %q of revision %d", s.afterRevision, key, kv.ModRevision)
		case isRegister(key) && !slices.ContainsFunc(written[kv.ModRevision], isWriter) && !slices.ContainsFunc(unknown[key], isWriter):
			return fmt.Errorf("at revision %d, %q was %q of revision %d, which no client has written", s.afterRevision, key, kv.Value, kv.ModRevision)
		}
	}
	return nil
}

// CheckFinalKeys applies the events of each watch to its first state, and compares the result with the keys that Finish has read.
func (w *Watches) CheckFinalKeys() error {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.finalKeys == nil {
		return nil // Finish has returned the error
	}

	end := w.endRevision.Load()
	var violations error
	for _, s := range w.spans {
		if !w.isComplete(s) || s.afterRevision > end {
			continue // the watch was interrupted, or began later
		}
		replayed := maps.Clone(s.initialKeys)
		for _, e := range s.events {
			if e.KV.ModRevision > end {
				break
			}
			replayed[e.KV.Key] = e.KV
			if e.Deleted {
				delete(replayed, e.KV.Key)
			}
		}

		for key, kv := range w.finalKeys {
			if k, ok := replayed[key]; s.covers(key) && (!ok || k.ModRevision != kv.ModRevision || string(k.Value) != string(kv.Value)) {
				violations = errors.Join(violations, fmt.Errorf("%v has %q as %q of revision %d, but it is %q of revision %d",
					s, key, k.Value, k.ModRevision, kv.Value, kv.ModRevision))
			}
			delete(replayed, key)
		}
		for key := range replayed {
			violations = errors.Join(violations, fmt.Errorf("%v has %q, which does not exist", s, key))
		}
	}
	return violations
}
