package queues

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/proto/queue"
)

// A scan finds the queues of a set that have messages. It runs when the set begins, when slots have moved, and after an overflow. It skips
// most of each backlog, and reads only where the consumer has permissions, so its duration says nothing about the queues of others.
//
// Requests advance it page by page. The queues of a page have had no turn yet, so they go to the front of the ring, and the next page
// waits until they have been inspected. So a scan needs no more memory than one page.

// scanPageKeys is the size of a page.
const scanPageKeys = 128

type scan struct {
	turn chan struct{} // capacity 1: full while a request reads a page

	// Queues.mu guards these fields.
	rest        []keyRange // of the current pass
	isRequested bool       // another pass follows it
}

func (sc *scan) isPending() bool { return len(sc.rest) > 0 || sc.isRequested }

// requestScan makes sure that all queues of the set are inspected again. The caller holds Queues.mu.
func (s *Set) requestScan() {
	if only := s.consumer.Selector.Only; only != "" {
		s.notify(only, queueChanged)
		return
	}
	s.scan.isRequested = true
	s.alert()
}

// isScanDue reports whether the scan is waiting for its next page. The caller holds Queues.mu.
func (s *Set) isScanDue() bool {
	r := &s.ring
	if r.hasOverflowed && r.order.Len() == 0 && len(s.scan.rest) == 0 {
		r.hasOverflowed = false
		s.requestScan()
	}
	return s.scan.isPending() && r.scanned == 0 && !s.isDropped
}

// scanPage reads the next page, unless a concurrent request has done so.
func (s *Set) scanPage(ctx context.Context) error {
	select {
	case s.scan.turn <- struct{}{}:
		defer func() { <-s.scan.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	keys := s.nextRange()
	if keys.isEmpty() {
		return nil
	}

	page, more, err := s.queues.reader(ctx)(keys.from, keys.to, scanPageKeys, false /* withValues */)
	if err != nil {
		return err
	}
	var found []queue.Prefix
	for _, e := range page {
		if p, ok := servedFrom(e.Key); ok && (len(found) == 0 || found[len(found)-1] != p) {
			found = append(found, p)
		}
	}
	found = slices.DeleteFunc(found, func(p queue.Prefix) bool { return !s.consumer.Serves(p) })
	if more {
		keys.from = scanAfter(page[len(page)-1].Key)
	}

	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()
	s.scan.rest[0] = keys
	if !more || keys.isEmpty() {
		s.scan.rest = s.scan.rest[1:]
	}
	for _, p := range slices.Backward(found) {
		s.addScanned(p)
	}
	return nil
}

// nextRange returns where the scan continues, or an empty range if it is not due. The caller has its turn.
func (s *Set) nextRange() keyRange {
	s.queues.mu.Lock()
	defer s.queues.mu.Unlock()
	if !s.isScanDue() {
		return keyRange{}
	}

	sc := &s.scan
	if len(sc.rest) == 0 {
		sc.isRequested = false
		for from, to := range s.consumer.Permissions.KeyRanges(s.consumer.Selector) {
			sc.rest = append(sc.rest, keyRange{from, to})
		}
	}
	if len(sc.rest) == 0 {
		return keyRange{}
	}
	return sc.rest[0]
}

// addScanned adds a queue that the scan has found. The caller holds Queues.mu.
func (s *Set) addScanned(p queue.Prefix) {
	if m := s.ring.members[p]; m != nil {
		m.events++ // an inspection in progress may predate the arrival of its slot
		return
	}
	if s.isDropped {
		return
	}
	m := s.addMember(p)
	m.isScanned = true
	s.ring.scanned++
	s.ring.order.MoveToFront(m.position)
}

// servedFrom returns the queue whose consumers get the job that a key stores. ok is false if it stores none.
func servedFrom(key string) (p queue.Prefix, ok bool) {
	p, state, ok := queue.CountedStateOf(key)
	if state == queue.StateDead {
		return p.Companion(), ok
	}
	return p, ok
}

// scanAfter returns the key at which a scan continues after the last one of a page.
func scanAfter(key string) string {
	if p, part, _, ok := queue.Split(key); ok {
		return p.AfterOwnKeys(part)
	}
	return key + "\x00"
}
