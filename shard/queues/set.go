package queues

import (
	"container/list"
	"iter"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// A Set is the leader's view of the queues that some consumers serve alike: the same selection, with the same limit and permissions. It
// begins with their first request, and needs nothing that is stored.
//
//   - Its ring has the queues that may have a message for them, in the order of their turns (setring.go).
//   - A scan fills the ring at first, and each change to a queue then adds that queue (setscan.go).
//   - A request inspects the queues at the front, and removes those that have nothing (setvisit.go). A take moves the others to the
//     back (settake.go).
//   - Consumers wait in a line until the ring has a queue with a message (setwait.go).
//
// So an idle queue costs nothing, and the cost of a message does not depend on the number of queues. This file finds and drops sets.

const (
	// maxUnusedSets limits the sets that a shard keeps while no request uses them.
	maxUnusedSets = 1024
	// An unused set is dropped after maxIdleSweeps, or after two if its memory is needed. Until then, its queues keep their turns.
	sweepInterval = time.Minute
	maxIdleSweeps = 60
)

// Permissions say which queues a consumer may have. They must be immutable and comparable.
type Permissions interface {
	MayConsume(queue.Prefix) bool
	// KeyRanges yields ranges that cover the selected queues that it may consume.
	KeyRanges(queue.Selector) iter.Seq2[string, string]
}

// Consumer is what the requests for a set have in common.
type Consumer struct {
	Selector    queue.Selector
	MaxInFlight int // per queue; 0 means no limit
	Permissions Permissions
}

// Serves reports whether a queue belongs to the consumer's set.
func (c Consumer) Serves(p queue.Prefix) bool {
	return c.Selector.Contains(p) && c.Permissions.MayConsume(p)
}

// sets has the sets of a shard. Queues.mu guards it.
type sets struct {
	byConsumer  map[Consumer]*Set
	byKeyPrefix map[string][]*Set // see queue.Selector.KeyPrefixes
	lengths     map[int]int       // how many of these prefixes have each length
	unused      list.List         // of *Set, least recently used first
	sweeper     *time.Timer       // nil unless a sweep is scheduled

	ringBytes, alarmBytes int // of all sets
	maxBytes              int // of each of the two; see maxSetBytes
	minRing               int
}

func newSets(limits shrink.Divisor) sets {
	return sets{
		byConsumer:  make(map[Consumer]*Set),
		byKeyPrefix: make(map[string][]*Set),
		lengths:     make(map[int]int),
		maxBytes:    limits.Of(maxSetBytes),
		minRing:     limits.Of(minRing),
	}
}

// Set is safe for concurrent use.
type Set struct {
	queues   *Queues
	consumer Consumer

	// Queues.mu guards these fields.
	users      int
	unusedAt   *list.Element
	usedAt     uint64 // when its last request has ended, by the cluster's clock
	idleSweeps int
	isDropped  bool
	ring       ring
	line       line
	scan       scan
}

// OpenSet returns a set, which the caller must close. The replica must lead.
func (qs *Queues) OpenSet(c Consumer) *Set {
	qs.mu.Lock()
	defer qs.mu.Unlock()

	all := &qs.sets
	s := all.byConsumer[c]
	if s == nil {
		s = &Set{queues: qs, consumer: c, ring: newRing(), scan: scan{turn: make(chan struct{}, 1)}}
		all.byConsumer[c] = s
		for _, prefix := range c.Selector.KeyPrefixes() {
			all.byKeyPrefix[prefix] = append(all.byKeyPrefix[prefix], s)
			all.lengths[len(prefix)]++
		}
		s.requestScan()
	} else if s.users == 0 {
		all.unused.Remove(s.unusedAt)
	}
	s.users++
	return s
}

// Close ends a use of the set.
func (s *Set) Close() {
	qs := s.queues
	now := qs.now()
	qs.mu.Lock()
	defer qs.mu.Unlock()

	s.users--
	s.usedAt = now
	s.idleSweeps = 0
	if s.users == 0 && !s.isDropped {
		s.unusedAt = qs.sets.unused.PushBack(s)
		qs.dropUnusedSets()
	}
}

// The callers of the following methods hold Queues.mu.

// dropUnusedSets drops the sets that are not worth their memory, and schedules the next sweep.
func (qs *Queues) dropUnusedSets() {
	all := &qs.sets
	for all.unused.Len() > 0 {
		oldest := all.unused.Front().Value.(*Set)
		isInTheWay := oldest.idleSweeps >= 2 && max(all.ringBytes, all.alarmBytes) >= all.maxBytes
		isOverLimit := all.unused.Len() > maxUnusedSets || all.ringBytes > 2*all.maxBytes
		if !isInTheWay && !isOverLimit && oldest.idleSweeps < maxIdleSweeps {
			break
		}
		oldest.drop()
	}

	if all.unused.Len() > 0 && all.sweeper == nil {
		all.sweeper = time.AfterFunc(sweepInterval, func() {
			qs.mu.Lock()
			defer qs.mu.Unlock()
			all.sweeper = nil
			for e := all.unused.Front(); e != nil; e = e.Next() {
				e.Value.(*Set).idleSweeps++
			}
			qs.dropUnusedSets()
		})
	}
}

// drop empties the set for good, and signals its waiters. The next request opens a new one.
func (s *Set) drop() {
	all := &s.queues.sets
	s.isDropped = true
	if s.users == 0 {
		all.unused.Remove(s.unusedAt)
	}
	delete(all.byConsumer, s.consumer)
	for _, prefix := range s.consumer.Selector.KeyPrefixes() {
		all.byKeyPrefix[prefix] = slices.DeleteFunc(all.byKeyPrefix[prefix], func(other *Set) bool { return other == s })
		if len(all.byKeyPrefix[prefix]) == 0 {
			delete(all.byKeyPrefix, prefix)
		}
		all.lengths[len(prefix)]--
		if all.lengths[len(prefix)] == 0 {
			delete(all.lengths, len(prefix))
		}
	}

	s.clearRing()
	s.signal(s.line.waiters.Len())
}

// onSlotsMoved keeps the ring, so that the many steps of a resharding do not always give the first turn to the same queues.
func (s *Set) onSlotsMoved() {
	s.requestScan()
	s.signal(s.line.waiters.Len())
}

// setsAround yields the sets that may contain a queue. Its cost does not grow with their number, only with that of their lengths.
func (qs *Queues) setsAround(p queue.Prefix) iter.Seq[*Set] {
	return func(yield func(*Set) bool) {
		for length := range qs.sets.lengths {
			if length > len(p) {
				continue
			}
			for _, s := range qs.sets.byKeyPrefix[string(p[:length])] {
				if !yield(s) {
					return
				}
			}
		}
	}
}

// event is a reason to inspect a queue again.
type event int

const (
	queueChanged     event = iota
	deliveryTimedOut       // or a release has stored a message like that
	deliveryEnded
	reservationEnded
)

func eventOf(c fsm.QueueChange) event {
	if c.Bucket != "" && !queue.IsDelayed(c.Bucket) && (c.Added || c.Expired) {
		return deliveryTimedOut
	}
	return queueChanged
}

// notifySets adds a queue to the rings of its sets.
func (qs *Queues) notifySets(p queue.Prefix, e event) {
	if len(qs.sets.byConsumer) == 0 {
		return
	}
	for s := range qs.setsAround(p) {
		if e == deliveryEnded && s.consumer.MaxInFlight == 0 {
			continue
		}
		if s.ring.members[p] != nil || s.consumer.Serves(p) {
			s.notify(p, e)
		}
	}
}

// lastSetUse returns when a set with a queue was last in use, as a revision, or 0.
func (qs *Queues) lastSetUse(p queue.Prefix) (usedAt uint64) {
	for s := range qs.setsAround(p) {
		switch {
		case !s.consumer.Serves(p):
		case s.users > 0:
			return qs.now()
		default:
			usedAt = max(usedAt, s.usedAt)
		}
	}
	return usedAt
}

// isInUsedSet reports whether a queue has a worker according to its sets. Unlike the others, it acquires Queues.mu.
func (qs *Queues) isInUsedSet(p queue.Prefix) bool {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	usedAt := qs.lastSetUse(p)
	return usedAt != 0 && revision.Time(qs.now()).Sub(revision.Time(usedAt)) < lateAfter
}
