package queues

import (
	"container/list"
	"time"

	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// A queue of a set that has a message, or will have one without a further write, is in one of four places:
//
//   - In the ring.
//   - Set aside for a round, because it is locked. No change is reported if the transaction aborts.
//   - Under an alarm, for the deadline of a delayed message.
//   - Left to the next scan, because the set has overflowed. It then admits no queue and keeps none after its turn, and scans when
//     the ring is empty. So the queues take turns in the order of their names, and each scan pays for itself.
//
// The callers of the methods in this file hold Queues.mu.

const (
	// maxSetBytes limits the rings of a shard, and likewise its sets' alarms. Each has space for about 37,000 queues with short names.
	maxSetBytes = 8 << 20
	// entryBytes is the memory for a queue in either, without its name.
	entryBytes = 200
	// minRing is how many queues a ring may have even if other sets use all that memory.
	minRing = 64
	// minRescanInterval limits the scans that stand in for alarms. A timer normally reports a due message before its deadline.
	minRescanInterval = time.Minute
)

// member is a queue that is in the ring, or set aside.
type member struct {
	prefix    queue.Prefix
	position  *list.Element // nil while it is set aside
	events    int           // counts them, so that none is lost during an inspection
	isScanned bool          // a scan has added it, and it has not been inspected yet
}

type ring struct {
	members       map[queue.Prefix]*member
	order         list.List // of *member
	scanned       int       // members with isScanned
	hasOverflowed bool

	setAside   map[*member]struct{}
	retryTimer *time.Timer // nil unless it runs

	// alarms has those of the queues, and one under "" for all whose alarms have found no space.
	alarms map[queue.Prefix]*alarm
}

func newRing() ring {
	return ring{members: make(map[queue.Prefix]*member), setAside: make(map[*member]struct{}), alarms: make(map[queue.Prefix]*alarm)}
}

// notify puts a queue of the set into the ring. A message that has timed out precedes all others, as it does in its queue: a worker
// that has become idle for a suspect must get that next.
func (s *Set) notify(p queue.Prefix, e event) {
	r := &s.ring
	m := r.members[p]
	switch {
	case m == nil && !s.admits():
		s.alert()
		return
	case m == nil:
		m = s.addMember(p)
	case m.position == nil && e == reservationEnded: // or two sets would keep retrying it for each other
		return
	case m.position == nil:
		s.restore(m)
	}

	m.events++
	if e == deliveryTimedOut {
		r.order.MoveToFront(m.position)
	}
	s.alert()
}

// admits reports whether the ring may take or keep a queue. If not, the next scan finds it.
func (s *Set) admits() bool {
	r, all := &s.ring, &s.queues.sets
	isFull := all.ringBytes >= all.maxBytes && r.order.Len() >= all.minRing
	r.hasOverflowed = r.hasOverflowed || isFull
	return !r.hasOverflowed && !s.isDropped
}

func (s *Set) addMember(p queue.Prefix) *member {
	m := &member{prefix: p}
	m.position = s.ring.order.PushBack(m)
	s.ring.members[p] = m
	s.queues.sets.ringBytes += entryBytes + len(p)
	return m
}

// isInRing reports whether a member has neither been removed nor set aside, as a concurrent request may have done.
func (s *Set) isInRing(m *member) bool { return s.ring.members[m.prefix] == m && m.position != nil }

func (s *Set) removeMember(m *member) {
	if m.position != nil {
		s.ring.order.Remove(m.position)
	}
	s.markInspected(m)
	delete(s.ring.members, m.prefix)
	delete(s.ring.setAside, m)
	s.queues.sets.ringBytes -= entryBytes + len(m.prefix)
}

func (s *Set) markInspected(m *member) {
	if m.isScanned {
		m.isScanned = false
		s.ring.scanned--
	}
}

// setAside takes a member out of the ring for up to roundLength.
func (s *Set) setAside(m *member) {
	r := &s.ring
	s.markInspected(m)
	r.order.Remove(m.position)
	m.position = nil
	r.setAside[m] = struct{}{}
	if r.retryTimer != nil {
		return
	}

	r.retryTimer = time.AfterFunc(roundLength, func() {
		s.queues.mu.Lock()
		defer s.queues.mu.Unlock()
		r.retryTimer = nil
		for m := range r.setAside {
			s.restore(m)
		}
		s.alert()
	})
}

func (s *Set) restore(m *member) {
	delete(s.ring.setAside, m)
	m.position = s.ring.order.PushBack(m)
}

// setAlarm replaces the alarm of a queue. The zero time removes it.
func (s *Set) setAlarm(p queue.Prefix, at time.Time) {
	r, all := &s.ring, &s.queues.sets
	if a := r.alarms[p]; a != nil {
		if a.at.Equal(at) {
			return
		}
		s.queues.removeAlarm(a)
		s.forgetAlarm(p)
	}
	if at.IsZero() || s.isDropped {
		return
	}

	if p != "" && all.alarmBytes >= all.maxBytes {
		if earliest := revision.Time(s.queues.now()).Add(minRescanInterval); at.Before(earliest) {
			at = earliest
		}
		if rescan := r.alarms[""]; rescan == nil || at.Before(rescan.at) {
			s.setAlarm("", at)
		}
		return
	}

	r.alarms[p] = &alarm{at: at, ring: func() {
		s.forgetAlarm(p)
		if p == "" {
			s.requestScan()
		} else {
			s.notify(p, queueChanged)
		}
	}}
	all.alarmBytes += entryBytes + len(p)
	s.queues.addAlarm(r.alarms[p])
}

func (s *Set) forgetAlarm(p queue.Prefix) {
	delete(s.ring.alarms, p)
	s.queues.sets.alarmBytes -= entryBytes + len(p)
}

func (s *Set) clearRing() {
	for _, m := range s.ring.members {
		s.removeMember(m)
	}
	for p := range s.ring.alarms {
		s.setAlarm(p, time.Time{})
	}
}

// hasWork reports whether a request would find a queue to inspect, or a range to scan.
func (s *Set) hasWork() bool {
	return !s.isDropped && (s.ring.order.Len() > 0 || s.ring.hasOverflowed || s.scan.isPending())
}
