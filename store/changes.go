package store

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/kvd-io/kvd/proto/slot"
)

// Change is a put or a deletion of one key. Its slices stay valid and must not be modified.
type Change struct {
	Version     // a deletion sets only Key and ModRevision
	Deleted     bool
	Expired     bool    // the key was deleted because its TTL or lease expired
	PrevVersion Version // the version that was replaced, if ChangesOptions.Select requested it
}

// ChangesOptions selects changes.
type ChangesOptions struct {
	AfterRevision uint64 // return changes above this revision
	UpToRevision  uint64 // return changes up to this revision; 0 means no limit
	// Select reports whether to include a change. prev requests the replaced version in Change.PrevVersion. That version is
	// omitted if it was compacted, or if the replaced versions of one revision exceed 4 MiB.
	Select func(key []byte, deleted bool) (want, prev bool)
	// Limit and MaxBytes, if nonzero, limit the page size in addition to the store's own limits. A revision is never split
	// across pages.
	Limit    int
	MaxBytes int       // limits keys and values, including PrevVersion
	Slots    *slot.Set // slots to include; nil means those that the shard owns
	// Buffer is memory that the page may reuse for its changes. Its content is overwritten.
	Buffer []Change
}

// Changes is a page of changes, in the order of their revisions.
type Changes struct {
	Changes      []Change
	UpToRevision uint64 // the page is complete up to this revision, which is AfterRevision of the next page
	More         bool   // there are already more changes, up to ChangesOptions.UpToRevision
}

// Changes returns the changes above a revision, in the order of revisions. If some of them may be missing because of
// a compaction, it returns a *CompactedError; see oldestChange.
func (s *Store) Changes(ctx context.Context, o ChangesOptions) (Changes, error) {
	p := changePager{options: o, maxSteps: s.config.ShrinkLimits.Of(maxPageSteps), page: Changes{Changes: o.Buffer}}
	if err := s.collectChanges(ctx, &p); err != nil {
		return Changes{}, err
	}
	if err := s.addPrevs(ctx, &p); err != nil {
		return Changes{}, err
	}
	return p.page, nil
}

// maxPrevBytes limits the size of the replaced versions of one revision. One revision can delete a range that is far larger
// than a message may be.
const maxPrevBytes = maxPageBytes

// addPrevs fills in the replaced versions, and truncates the page if they make it too large.
func (s *Store) addPrevs(ctx context.Context, p *changePager) error {
	changes := p.page.Changes
	pageSize := 0
	prevSize := 0 // bytes of replaced versions at the current revision
	for i := range changes {
		c := &changes[i]
		if i > 0 && c.ModRevision > changes[i-1].ModRevision {
			prevSize = 0
			if pageSize >= p.maxBytes {
				p.truncate(i)
				return nil
			}
		}

		pageSize += c.size()
		if c.PrevVersion.ModRevision == 0 {
			continue
		}

		var prev Version
		if prevSize < maxPrevBytes {
			var err error
			prev, err = s.replacedVersion(ctx, c)
			if err != nil && !errors.Is(err, ErrCompacted) {
				return err
			}
			prevSize += len(prev.Value)
			if prevSize > maxPrevBytes {
				prev = Version{}
			}
		}

		c.PrevVersion = prev
		pageSize += len(prev.Value)
		if i%ctxCheckInterval == 0 && ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return nil
}

// replacedVersion reads the version that c replaced, given its revision in c.PrevVersion.
func (s *Store) replacedVersion(ctx context.Context, c *Change) (Version, error) {
	rec, err := s.findRecord(ctx, c.Key, c.ModRevision-1, func(r *fileReader, key []byte, rev uint64) (record, error) {
		if rev < r.compactedRevision {
			return record{}, &CompactedError{OldestRevision: r.compactedRevision}
		}
		return r.findVersion(key, c.PrevVersion.ModRevision, segmentOf(c.ModRevision))
	})
	if err != nil || rec.tombstone() {
		return Version{}, err
	}
	return rec.version(c.Key), nil
}

// collectChanges fills the page: first from the file, if memory does not reach back to AfterRevision, and then from memory.
func (s *Store) collectChanges(ctx context.Context, pager *changePager) error {
	for {
		if err := s.checkUsable(); err != nil {
			return err
		}
		state := s.publishedState.Load() // before the view, as in Get
		pager.start(state.Revision)
		pager.filter = state.slotFilter(pager.options.Slots)
		switch oldest := state.oldestChange(pager.options.Slots); {
		case pager.options.AfterRevision+1 < oldest:
			return &CompactedError{OldestRevision: oldest}
		case state.Revision <= pager.options.AfterRevision:
			return nil
		}

		view := s.view.Load()
		memory := view
		if pager.options.AfterRevision < view.oldestMemtableBase().revision {
			r, err := s.acquireReader(ctx, view.file)
			if errors.Is(err, errFileReplaced) {
				continue
			}
			if err != nil {
				return s.readError(ctx, "read changes of", err)
			}
			err = catchFaults(func() error { return pager.addFromFile(ctx, r) })
			memory = view.notInFile(r)
			s.releaseReader(view.file, r)
			if err != nil {
				return s.readError(ctx, "read changes of", err)
			}
		}

		if memory == nil {
			continue // a checkpoint has moved the memtable into the file meanwhile
		}
		pager.addFromMemory(memory, state.AppliedIndex)
		pager.sortAndTruncate()
		return nil
	}
}

// changedAfter returns the versions in memory above a revision, in write order. It omits versions written by entries above
// index.
func (v *view) changedAfter(above, index uint64) iter.Seq[*version] {
	return v.eachMemtable(func(m *memtable) iter.Seq[*version] { return m.changedAfter(above, index) })
}

// appliedAfter returns the versions in memory that were written by log entries above index `entry` and up to index
// `index`, in the order of writing.
func (v *view) appliedAfter(entry, index uint64) iter.Seq[*version] {
	return v.eachMemtable(func(m *memtable) iter.Seq[*version] { return m.appliedAfter(entry, index) })
}

// eachMemtable calls versionsOf for each memtable, the older one first, and concatenates the results.
func (v *view) eachMemtable(versionsOf func(*memtable) iter.Seq[*version]) iter.Seq[*version] {
	return func(yield func(*version) bool) {
		for _, m := range []*memtable{v.frozen, v.active} {
			if m == nil {
				continue
			}
			for w := range versionsOf(m) {
				if !yield(w) {
					return
				}
			}
		}
	}
}

// oldestMemtableBase returns the state above which memory has all versions; see Batch.Commit.
func (v *view) oldestMemtableBase() memtableBase {
	if v.frozen != nil {
		return v.frozen.base
	}
	return v.active.base
}

// notInFile returns the view without the memtables whose content r already sees in the file. It returns nil if r is newer
// than the view.
func (v *view) notInFile(r *fileReader) *view {
	switch {
	case v.frozen != nil && v.frozen.base.index == r.appliedIndex:
		return v
	case v.active.base.index == r.appliedIndex:
		return &view{active: v.active, file: v.file}
	}
	return nil
}

// unordered reports whether some versions in memory were written after versions with higher revisions.
func (v *view) unordered() bool {
	if v.active.unordered.Load() {
		return true
	}
	return v.frozen != nil && v.frozen.unordered.Load()
}

// changePager collects one page of changes. A watch resumes after the page's UpToRevision, so the page must have every
// selected change up to that revision. It is built in four steps:
//
//  1. addFromFile reads the bucket `chg`, which is sorted by revision, if the memtables do not reach back far enough.
//  2. addFromMemory reads the memtables, in the order of writing.
//  3. sortAndTruncate sorts the changes, and cuts the page between two revisions.
//  4. Store.addPrevs looks up the replaced versions, and may cut the page again.
//
// The order of writing can differ from revision order, because a cross-shard transaction is executed at the revision
// at which another shard decided it. If the memtable holds the revisions 10, 12 and 11, a page of two changes must not stop
// at 12, or the watch would miss 11. Such a memtable is marked as unordered, and is read to its end.
type changePager struct {
	options  ChangesOptions
	filter   slotFilter
	limit    int
	maxBytes int
	maxSteps int

	page         Changes
	bytes        int
	steps        int    // changes scanned, including those filtered out
	lastRevision uint64 // highest revision so far
}

// start resets the page to collect changes up to revision upTo.
func (p *changePager) start(upTo uint64) {
	p.limit = maxPageKeys
	p.maxBytes = maxPageBytes
	p.bytes = 0
	p.steps = 0
	p.lastRevision = 0

	if l := p.options.Limit; l > 0 {
		p.limit = min(p.limit, l)
	}
	if l := p.options.MaxBytes; l > 0 {
		p.maxBytes = min(p.maxBytes, l)
	}
	if u := p.options.UpToRevision; u > 0 {
		upTo = min(upTo, u)
	}

	p.page = Changes{Changes: p.page.Changes[:0], UpToRevision: max(upTo, p.options.AfterRevision)}
}

// endBefore ends the page before change c if the page is full, but never within a revision. It reports whether the page has
// ended.
func (p *changePager) endBefore(c change) bool {
	p.steps++
	full := len(p.page.Changes) >= p.limit || p.bytes >= p.maxBytes || p.steps > p.maxSteps
	if full && c.rev > p.lastRevision {
		p.page.UpToRevision = p.lastRevision
		p.page.More = true
		return true
	}
	p.lastRevision = c.rev
	return false
}

// wants reports whether to include a change in the page, and whether to include the version that it replaced.
func (p *changePager) wants(c change) (want, prev bool) {
	if c.rev > p.page.UpToRevision {
		return false, false
	}
	want, prev = p.options.Select(c.key, c.kind != changePut)
	return want && p.filter.has(c.key), prev && c.prevRevision != 0
}

// add adds a change. rec is the version that the change has written.
func (p *changePager) add(c change, rec record, prev bool) {
	out := Change{Version: rec.version(c.key), Deleted: c.kind != changePut, Expired: c.kind == changeExpire}
	if prev {
		out.PrevVersion.ModRevision = c.prevRevision
	}
	p.bytes += out.size()
	p.page.Changes = append(p.page.Changes, out)
}

// addFromFile adds changes from the file.
func (p *changePager) addFromFile(ctx context.Context, r *fileReader) error {
	return r.forEachChange(ctx, p.options.AfterRevision, func(c change) (bool, error) {
		if c.rev > p.page.UpToRevision {
			return false, nil
		}
		if ended := p.endBefore(c); ended {
			return false, nil
		}
		want, prev := p.wants(c)
		if !want {
			return true, nil
		}

		rec := record{modRevision: c.rev}
		if c.kind == changePut {
			var err error
			rec, err = r.findVersion(c.key, c.rev, segmentOf(c.rev))
			if err != nil {
				return false, err
			}
			if rec.modRevision != c.rev {
				return false, fmt.Errorf("version of key %q at %d: %w: not found", c.key, c.rev, errInconsistent)
			}
			rec, err = r.copyRecord(c.key, rec)
			if err != nil {
				return false, err
			}
		}

		c.key = bytes.Clone(c.key)
		p.add(c, rec, prev)
		return true, nil
	})
}

// addFromMemory adds changes from memory. If they are not ordered by revision, a later one may belong on a page that is
// already full. In that case all of memory is read, and the page is truncated whenever it has become twice as long as
// needed.
func (p *changePager) addFromMemory(v *view, index uint64) {
	unordered := v.unordered()
	if p.page.More && !unordered {
		return
	}

	truncateAt := 2 * p.limit
	for ver := range v.changedAfter(p.options.AfterRevision, index) {
		c := ver.change()
		if !unordered {
			if c.rev > p.page.UpToRevision {
				return
			}
			if ended := p.endBefore(c); ended {
				return
			}
		}

		if want, prev := p.wants(c); want {
			p.add(c, ver.record, prev)
		}
		if unordered && len(p.page.Changes) > truncateAt {
			p.sortAndTruncate()
			truncateAt = 2 * max(len(p.page.Changes), p.limit)
		}
	}
}

// truncate ends the page before change n.
func (p *changePager) truncate(n int) {
	changes := p.page.Changes
	p.page.Changes = changes[:n]
	p.page.UpToRevision = changes[n-1].ModRevision
	p.page.More = true
	// Drop the references, because the caller may keep the slice as ChangesOptions.Buffer.
	clear(changes[n:])
}

// sortAndTruncate sorts the changes, and truncates the page if it is too long.
func (p *changePager) sortAndTruncate() {
	changes := p.page.Changes
	order := func(a, b Change) int {
		if a.ModRevision == b.ModRevision {
			return bytes.Compare(a.Key, b.Key)
		}
		return cmp.Compare(a.ModRevision, b.ModRevision)
	}
	if !slices.IsSortedFunc(changes, order) {
		slices.SortFunc(changes, order)
	}

	size := 0
	for n := range changes {
		full := n >= p.limit || size >= p.maxBytes
		if full && changes[n].ModRevision > changes[n-1].ModRevision {
			p.truncate(n)
			return
		}
		size += changes[n].size()
	}
}

func (c *Change) size() int { return len(c.Key) + len(c.Value) }

// forEachChange calls yield for the changes in the file above a revision, in order, until yield returns false.
func (r *fileReader) forEachChange(ctx context.Context, above uint64, yield func(change) (more bool, err error)) error {
	if above+1 < r.compactedRevision {
		return &CompactedError{OldestRevision: r.compactedRevision}
	}
	if r.revision <= above {
		return nil
	}

	chg := r.tx.Bucket(chgBucket)
	names := bucketIterator{
		cursor: chg.Cursor(),
		verify: verifySegmentName,
		span:   span{start: segmentName(segmentOf(above + 1))},
	}
	steps := 0
	for {
		if err := names.next(); err != nil {
			return fmt.Errorf("chg: %w", err)
		}
		if names.currentKey == nil {
			return nil
		}

		cursor := newChangeCursor(chg.Bucket(names.currentKey))
		c, ok, err := cursor.seek(above+1, nil /* key */)
		for ok && err == nil {
			if steps%ctxCheckInterval == 0 && ctx.Err() != nil {
				return ctx.Err()
			}
			if more, err := yield(c); !more || err != nil {
				return err
			}
			c, ok, err = cursor.next()
			steps++
		}
		if err != nil {
			return err
		}
	}
}
