package watch

import (
	"context"
	"sync"

	"github.com/kvd-io/kvd/store"
)

// A page of changes never ends within a revision, and one range delete can have 100,000 changes. A feed that meets such a
// revision first only measures it, then waits for the memory, and then reads it again. It holds that memory until the whole
// revision is sent, which also limits how many copies of it the gateways receive concurrently.

const (
	// maxConcurrentReads and maxUnchargedBytes bound the pages that are read but not charged yet. One write can wake thousands
	// of feeds.
	maxConcurrentReads = 16
	maxUnchargedBytes  = 1 << 20

	// eventOverheadBytes is the approximate size of a change without its key and values. An encoded event needs less.
	eventOverheadBytes = 256
)

// pageBytes returns the charge for a page with dataBytes of keys and values. The structs of an ordinary page are not charged,
// so that it stays a small message.
func pageBytes(changes, dataBytes int) int {
	return dataBytes + eventOverheadBytes*max(changes-maxMessageEvents, 0)
}

// readChanges reads a page of changes, and waits for its memory if necessary. The caller releases s.pageMemory.
func (s *sender) readChanges(ctx context.Context, opts store.ChangesOptions) (store.Changes, error) {
	s.pageMemory = s.stream.account.Events.For(s.stream.account.User)
	for {
		page, size, fits, err := s.tryReadChanges(ctx, opts)
		if err != nil || fits {
			return page, err
		}
		if err := s.pageMemory.Resize(ctx, size); err != nil {
			return store.Changes{}, err
		}
	}
}

// tryReadChanges reads and charges a page of changes. If the page does not fit, it returns only its size.
func (s *sender) tryReadChanges(
	ctx context.Context, opts store.ChangesOptions,
) (page store.Changes, size int, fits bool, err error) {
	slots := s.stream.dispatchers.readSlots
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return page, 0, false, ctx.Err()
	}

	meter := pageMeter{
		wants:        opts.Select,
		allowedBytes: s.pageMemory.Bytes() + maxUnchargedBytes,
		maxCharge:    s.stream.account.Events.Max(),
	}
	opts.Select = meter.selectChange
	page, err = s.shard.Store().Changes(ctx, opts)
	if err != nil {
		return page, 0, false, err
	}
	// The store omits slots that have moved away, so after a move not even an empty page may advance the cursor.
	if err := s.checkLayout(); err != nil {
		return store.Changes{}, 0, false, err
	}

	size = meter.chargeFor(page.Changes)
	if meter.omittedChanges == 0 && s.pageMemory.TryResize(size) {
		return page, size, true, nil
	}

	// The buffer would keep the values alive during the wait.
	clear(opts.Buffer[:cap(opts.Buffer)])
	// Never shrink, or a page that was complete could be incomplete next time.
	return store.Changes{}, max(size, s.pageMemory.Bytes()), false, nil
}

// pageMeter measures a page while it is read, and omits the changes beyond allowedBytes.
type pageMeter struct {
	wants        func(key []byte, deleted bool) (want, prev bool)
	allowedBytes int
	maxCharge    int // a client cannot page a watch, so the largest reservation covers any page

	changes, keyBytes int // including the omitted changes
	omittedChanges    int
}

// selectChange implements store.ChangesOptions.Select.
func (m *pageMeter) selectChange(key []byte, deleted bool) (want, prev bool) {
	want, prev = m.wants(key, deleted)
	if !want {
		return false, false
	}

	m.changes++
	m.keyBytes += len(key)
	if m.selectedBytes() > m.allowedBytes {
		m.omittedChanges++
		return false, false
	}
	return true, prev
}

func (m *pageMeter) selectedBytes() int { return min(pageBytes(m.changes, m.keyBytes), m.maxCharge) }

// chargeFor returns the memory to reserve for the page that was read.
func (m *pageMeter) chargeFor(changes []store.Change) int {
	if m.omittedChanges > 0 {
		return m.selectedBytes()
	}

	dataBytes := 0
	for i := range changes {
		c := &changes[i]
		dataBytes += len(c.Key) + len(c.Value) + len(c.PrevVersion.Value)
	}
	return min(pageBytes(len(changes), dataBytes), m.maxCharge)
}

// changeBuffers pools the slices for pages of changes.
var changeBuffers = sync.Pool{New: func() any { return new([]store.Change) }}

// maxPooledChanges keeps the slice of a large revision out of changeBuffers.
const maxPooledChanges = 4 * maxMessageEvents

// emptiedBuffer returns the slice of a page for changeBuffers, or nil if it is too large.
func emptiedBuffer(changes []store.Change) []store.Change {
	if cap(changes) > maxPooledChanges {
		return nil
	}
	clear(changes)
	return changes[:0]
}
