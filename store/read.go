package store

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"runtime"
	"runtime/debug"
	"slices"

	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/proto/slot"
)

// Reads run concurrently with batches and checkpoints. They rely on loading three things in this order:
//
//  1. The published state. Its applied index determines which versions in the memtables are visible.
//  2. The view: the memtables and the data file.
//  3. A read transaction on that file. A point lookup skips it if a memtable has the version.
//
// Data only moves from the memtables to the file, so this order misses nothing. If the transaction began first, a checkpoint
// could commit and drop its memtable before the view is loaded, and its writes would be in neither. If a rewrite or a
// snapshot replaces the file between steps 2 and 3, the read gets errFileReplaced, and starts again.

// Version is one version of a key. Its slices stay valid and must not be modified.
type Version struct {
	Key            []byte
	Value          []byte
	CreateRevision uint64  // revision at which the key was created
	ModRevision    uint64  // revision of this version
	Version        uint64  // number of versions since the key was created
	Lease          uint64  // 0 if the key has no lease
	Expiry         *Expiry // nil if the key has no TTL
}

// Get returns the version of key at a revision. Revision 0 means the latest state, which includes everything that was
// committed before the call. Below State.CompactedRevision, Get returns a *CompactedError.
func (s *Store) Get(ctx context.Context, key []byte, rev uint64) (Version, bool, error) {
	if rev == 0 {
		rev = latestRevision
	}
	rec, err := s.findRecord(ctx, key, rev, (*fileReader).findAtOrNone)
	if err != nil || rec.tombstone() {
		return Version{}, false, err
	}
	return rec.version(key), true, nil
}

// fileLookup finds the version of key at rev in the data file.
type fileLookup func(r *fileReader, key []byte, rev uint64) (record, error)

// findRecord returns the version of key at a revision, which may be a tombstone, or an empty record if there is none. If no
// memtable has a version, it calls inFile to read the file.
func (s *Store) findRecord(ctx context.Context, key []byte, rev uint64, inFile fileLookup) (record, error) {
	hash := maphash.Bytes(s.seed, key)
	for {
		if s.failure.Load() != nil {
			return record{}, s.Err()
		}

		// Load the state first, then the view, then read the file. So everything in the state is in the view's memtables or
		// in the file.
		state := s.publishedState.Load()
		if rev < state.CompactedRevision {
			return record{}, &CompactedError{OldestRevision: state.CompactedRevision}
		}
		view := s.view.Load()
		if view.oldestMemtableBase().index > state.AppliedIndex {
			// The view may belong to a snapshot whose state is about to be published. Until then, the caller would check the result
			// against outdated slots.
			if err := ctx.Err(); err != nil {
				return record{}, err
			}
			runtime.Gosched()
			continue
		}

		if v := view.find(key, hash, rev, state.AppliedIndex); v != nil {
			return v.record, nil
		}

		rec, err := s.findInFile(ctx, view.file, key, rev, inFile)
		switch {
		case errors.Is(err, errFileReplaced):
			if err := s.checkUsable(); err != nil {
				return record{}, err
			}
			continue
		case err != nil:
			return record{}, s.readError(ctx, "read", err)
		}
		return rec, nil
	}
}

// KeyVersion is a version of a key, or its deletion.
type KeyVersion struct {
	Version
	Deleted bool // the key was deleted at ModRevision; the other fields except for Key are empty
	Expired bool // it was deleted because its TTL or lease expired
}

// History returns the versions of key at or below a revision, newest first, as far back as history is kept. 0 means the
// latest revision. It stops after limit versions or maxBytes of values, and then returns true for more.
//
// Deletions below State.CompactedRevision are omitted, because their revisions may be inaccurate after a slot move.
func (s *Store) History(
	ctx context.Context, key []byte, below uint64, limit, maxBytes int,
) (versions []KeyVersion, more bool, err error) {
	if below == 0 {
		below = latestRevision
	}

	bytes := 0
	for len(versions) < limit && bytes < maxBytes {
		rec, err := s.findRecord(ctx, key, below, (*fileReader).findAtOrTombstone)
		if errors.Is(err, ErrCompacted) && len(versions) > 0 {
			return versions, false, nil
		}
		if err != nil || rec.modRevision == 0 {
			return versions, false, err
		}
		if rec.tombstone() && rec.modRevision < s.publishedState.Load().CompactedRevision {
			return versions, false, nil
		}

		v := KeyVersion{Version: Version{Key: key, ModRevision: rec.modRevision}, Deleted: true, Expired: rec.expired}
		if !rec.tombstone() {
			v = KeyVersion{Version: rec.version(key)}
		}
		versions = append(versions, v)
		bytes += len(rec.value)
		below = rec.modRevision - 1
	}
	return versions, true, nil
}

// find returns the version of key at rev from the memtables, ignoring log entries above index.
func (v *view) find(key []byte, hash uint64, rev, index uint64) *version {
	if e := v.active.findWithLock(hash, key); e != nil {
		if found := e.visibleVersion(rev, index); found != nil {
			return found
		}
	}
	if v.frozen != nil {
		if e := v.frozen.findWithLock(hash, key); e != nil {
			return e.visibleVersion(rev, index)
		}
	}
	return nil
}

// findInFile calls inFile with a reader of f, and copies the value.
func (s *Store) findInFile(ctx context.Context, f *file, key []byte, rev uint64, inFile fileLookup) (rec record, err error) {
	r, err := s.acquireReader(ctx, f)
	if err != nil {
		return record{}, err
	}
	defer s.releaseReader(f, r)
	defer recoverFault(&err, debug.SetPanicOnFault(true))

	rec, err = inFile(r, key, rev)
	if err != nil {
		return record{}, err
	}
	return r.copyRecord(key, rec)
}

// RangeOptions selects the keys in [Start, End) at a revision. An empty End means the end of the key space, and Revision 0
// means the latest state. Limit and MaxBytes, if nonzero, limit the page size in addition to the store's own limits.
type RangeOptions struct {
	Start, End []byte
	Revision   uint64
	Limit      int
	MaxBytes   int       // limits the total size of keys and values
	Reverse    bool      // descending key order
	KeysOnly   bool      // without values
	CountOnly  bool      // without Versions
	Slots      *slot.Set // slots to include; nil means those that the shard owns
	// SkipReserved omits the keys that package reserved defines. The cost is one seek per reserved prefix.
	SkipReserved bool
	// Filter, if set, reports whether to include a key. CountPage does not support it.
	Filter func(key []byte) bool
	// AfterGroup, if set, returns the key at which the range continues after it has included a key. The cost is at most one seek.
	// Reverse and CountPage do not support it.
	AfterGroup func(key []byte) []byte

	onKey func(keyBytes, valueBytes int) // called for each key of the page; optional
}

// RangePage is one page of a range scan.
type RangePage struct {
	Versions []Version
	Count    int    // number of keys in this page
	More     bool   // the range continues at Next
	Next     []byte // Start of the next page, or End if Reverse was set
	Revision uint64 // revision at which the page was read; use it for the next page, too
}

// Limits of a RangePage. A read transaction keeps free space in the file from being reused. So it must be short, even if it
// finds no keys.
const (
	maxPageKeys  = 10_000
	maxPageBytes = 4 << 20
	maxPageSteps = 100_000
	// seekSteps is the cost of a seek, in steps.
	seekSteps = 64
	// ctxCheckInterval is how many steps pass between two checks of the context.
	ctxCheckInterval = 1024
)

// Range returns the first page of a range. Callers that read the following pages at RangePage.Revision get a consistent
// result. Below State.CompactedRevision, Range returns a *CompactedError.
func (s *Store) Range(ctx context.Context, opts RangeOptions) (RangePage, error) {
	for {
		if err := s.checkUsable(); err != nil {
			return RangePage{}, err
		}

		state := s.publishedState.Load()
		rev := opts.Revision
		if rev == 0 {
			rev = state.Revision
		}
		if rev < state.CompactedRevision {
			return RangePage{}, &CompactedError{OldestRevision: state.CompactedRevision}
		}

		p := s.newRangePager(opts, state, rev)
		_, err := s.fillPage(ctx, &p, state, s.view.Load())
		latestWasCompacted := opts.Revision == 0 && errors.Is(err, ErrCompacted)
		if errors.Is(err, errFileReplaced) || latestWasCompacted {
			continue // retry with the newest state
		}
		if err != nil {
			return RangePage{}, err
		}
		return p.page, nil
	}
}

// fillPage fills a page from a view, which must have been loaded after the state. It returns the applied index of the file.
func (s *Store) fillPage(ctx context.Context, pager *rangePager, state *appliedState, v *view) (applied uint64, err error) {
	reader, err := s.acquireReader(ctx, v.file)
	if errors.Is(err, errFileReplaced) {
		return 0, err
	}
	if err != nil {
		return 0, s.readError(ctx, "scan", err)
	}

	// A checkpoint may have dropped history since the state was loaded.
	if oldest := reader.compactedRevision; pager.page.Revision < oldest {
		s.releaseReader(v.file, reader)
		return 0, &CompactedError{OldestRevision: oldest}
	}

	applied = reader.appliedIndex
	err = catchFaults(func() error {
		sp := span{start: pager.options.Start, end: pager.options.End, reverse: pager.options.Reverse}
		readsState := pager.page.Revision >= state.Revision && applied <= state.AppliedIndex
		if readsState && !sp.reverse {
			sp.start = state.emptyRanges.skip(sp.start)
		}
		for {
			m := newMergeIterator(v, reader, sp, pager.page.Revision, state.AppliedIndex)
			if err := s.fillFrom(ctx, pager, m); err != nil || m.rest == nil {
				return err
			}
			sp = *m.rest
			if !pager.skipTo(sp) {
				return nil
			}
		}
	})
	s.releaseReader(v.file, reader)
	if err != nil {
		return 0, s.readError(ctx, "scan", err)
	}
	return applied, nil
}

// fillFrom adds the keys of an iterator to a page.
func (s *Store) fillFrom(ctx context.Context, pager *rangePager, m *mergeIterator) error {
	m.stopsAtReserved = pager.options.SkipReserved
	if pager.options.Slots == nil {
		s.scanOwned(m, pager.filter)
	} else {
		m.scanSlots(pager.filter)
	}
	defer s.endScan(m)
	return pager.fill(ctx, m)
}

// rangePager collects a page.
type rangePager struct {
	options      RangeOptions
	filter       slotFilter
	steps        int
	maxSteps     int
	page         RangePage
	bytes        int
	countedBytes uint64 // size of all keys and values, even if they are only counted
	lastKey      []byte // last key scanned
	freeChunk    []byte // see clone
}

func (s *Store) newRangePager(o RangeOptions, state *appliedState, rev uint64) rangePager {
	return rangePager{
		options:  o,
		filter:   state.slotFilter(o.Slots),
		maxSteps: s.config.ShrinkLimits.Of(maxPageSteps),
		page:     RangePage{Revision: rev},
	}
}

func (p *rangePager) fill(ctx context.Context, merged *mergeIterator) error {
	limit, maxBytes := p.limits()
	for n := 0; merged.next(); n++ {
		if n%ctxCheckInterval == 0 && ctx.Err() != nil {
			return ctx.Err()
		}

		full := p.page.Count >= limit || p.bytes >= maxBytes
		live := merged.result.live && (p.options.Filter == nil || p.options.Filter(merged.key))
		// A full page ends only before a live key. So More promises another key, unless the page hit maxPageSteps.
		endsPage := full && live
		if endsPage || p.steps >= p.maxSteps {
			p.page.More = true
			p.page.Next = p.nextFrom(merged.key)
			return nil
		}

		if live {
			if err := p.addKey(merged); err != nil {
				return err
			}
			if p.options.AfterGroup != nil {
				merged.groupEnd = p.options.AfterGroup(merged.key)
			}
		}
		p.lastKey = append(p.lastKey[:0], merged.key...)

		// Skipped keys count only now, so that each page passes at least one key.
		p.steps += 1 + merged.skippedKeys
		merged.skippedKeys = 0
	}
	return merged.err
}

// skipTo accounts for a seek past a group or a reserved prefix, and reports whether the page continues with the rest of its span.
func (p *rangePager) skipTo(rest span) bool {
	p.steps += seekSteps
	p.lastKey = append(p.lastKey[:0], rest.end...) // a reverse page resumes before it
	if p.steps < p.maxSteps {
		return true
	}
	p.page.More = true
	p.page.Next = p.nextFrom(rest.start)
	return false
}

func (p *rangePager) limits() (keys, bytes int) {
	keys, bytes = maxPageKeys, maxPageBytes
	if p.options.CountOnly {
		keys = maxPageSteps
	}
	if limit := p.options.Limit; limit > 0 {
		keys = min(keys, limit)
	}
	if limit := p.options.MaxBytes; limit > 0 {
		bytes = min(bytes, limit)
	}
	return keys, bytes
}

// nextFrom returns RangePage.Next for a next page that begins with key.
func (p *rangePager) nextFrom(key []byte) []byte {
	if p.options.Reverse {
		return append([]byte{}, p.lastKey...)
	}
	return append([]byte{}, key...)
}

// addKey adds the current key of m.
func (p *rangePager) addKey(merged *mergeIterator) (err error) {
	rec := merged.result.record
	p.page.Count++
	p.countedBytes += uint64(len(merged.key) + rec.valueLength())
	if p.options.onKey != nil {
		p.options.onKey(len(merged.key), rec.valueLength())
	}
	if p.options.CountOnly {
		return nil
	}

	p.growVersions()
	switch {
	case p.options.KeysOnly:
		rec.value = nil
	case rec.externalLength == 0:
		rec.value = p.clone(rec.value)
	default:
		rec, err = merged.copyRecord()
		if err != nil {
			return err
		}
	}

	key := p.clone(merged.key)
	p.bytes += len(key) + len(rec.value)
	p.page.Versions = append(p.page.Versions, rec.version(key))
	return nil
}

// growVersions makes space for one more version. It grows faster than append, but not beyond the limit of the page.
func (p *rangePager) growVersions() {
	const (
		growth  = 10
		maxStep = 1000
	)
	if n := len(p.page.Versions); n == cap(p.page.Versions) {
		limit, _ := p.limits()
		p.page.Versions = slices.Grow(p.page.Versions, min(growth*n+1, maxStep, limit-n))
	}
}

// Keys and values of up to maxChunkedBytes share chunks of up to maxChunkBytes, which saves two allocations per key.
const (
	maxChunkBytes   = 8 << 10
	maxChunkedBytes = maxChunkBytes / 8
)

// clone returns a copy of a key or value for the page. It is never nil.
func (p *rangePager) clone(b []byte) []byte {
	n := len(b)
	if n == 0 || n > maxChunkedBytes {
		return append([]byte{}, b...)
	}

	if n > len(p.freeChunk) {
		p.freeChunk = make([]byte, min(p.bytes+n, maxChunkBytes))
	}
	copied := p.freeChunk[:n:n]
	p.freeChunk = p.freeChunk[n:]
	copy(copied, b)
	return copied
}

// Limits for the number of concurrent reads. A read that is not in the page cache waits for the disk, and blocks one of the
// processors that Go's runtime uses. If all of them were blocked, nothing else could run, not even heartbeats.
const (
	reservedProcs = 2
	minFileReads  = 2
)

// maxFileReads returns how many reads from files may run at a time.
func maxFileReads() int { return max(minFileReads, runtime.GOMAXPROCS(0)-reservedProcs) }

// acquireReader waits for one of the readSlots, and then returns a reader of f. Slots are held only briefly, unless the
// disk is slow: pages are small (see maxPageSteps), and the holder of a slot must not wait for anything but the disk.
func (s *Store) acquireReader(ctx context.Context, f *file) (*fileReader, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	slots := s.config.Budget.readSlots
	if !admission.Send(ctx, s.config.Budget.config.Meter, admission.FileReads, slots, struct{}{}) {
		return nil, ctx.Err()
	}

	r, err := f.acquireReader()
	if err != nil {
		<-slots
	}
	return r, err
}

// readError handles an error from reading the file. It fails the store, unless the history was compacted, ctx is done, or
// the disk is not to blame. op is a verb for the message, such as "scan".
func (s *Store) readError(ctx context.Context, op string, err error) error {
	canceled := ctx.Err() != nil && errors.Is(err, ctx.Err())
	if errors.Is(err, ErrCompacted) || canceled {
		return err
	}

	err = fmt.Errorf("%s shard %d: %w", op, s.config.Shard, err)
	if errors.Is(err, errInconsistent) {
		return s.diagnose(ctx, err)
	}
	return s.fail(err)
}

// releaseReader undoes acquireReader.
func (s *Store) releaseReader(f *file, r *fileReader) {
	f.releaseReader(r)
	<-s.config.Budget.readSlots
}
