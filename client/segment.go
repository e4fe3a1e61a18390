package client

import (
	"cmp"
	"slices"
	"sort"

	"github.com/kvd-io/kvd/proto/slot"
)

// eventSegment is a non-empty group of events that arrived together. Several watches may share it.
type eventSegment struct {
	events          []*Event
	cumulativeBytes []int // prefix sums: element i is the total size of the events before i
	// stripped is set in a new segment if some events have a Prev. It caches the result of withoutPrev for all watches.
	stripped *eventSegment
}

// newSegment returns a segment with the events.
func newSegment(events []*Event) eventSegment {
	events = slices.Clip(events) // so that appending copies them
	s := eventSegment{events: events, cumulativeBytes: make([]int, len(events)+1)}
	for i, e := range events {
		s.cumulativeBytes[i+1] = s.cumulativeBytes[i] + e.size()
		if e.Prev != nil && s.stripped == nil {
			s.stripped = new(eventSegment)
		}
	}
	return s
}

// slice returns the segment of events[i:j].
func (s eventSegment) slice(i, j int) eventSegment {
	return eventSegment{
		events:          s.events[i:j:j],
		cumulativeBytes: s.cumulativeBytes[i : j+1],
	}
}

func (s eventSegment) byteSize() int { return s.cumulativeBytes[len(s.events)] - s.cumulativeBytes[0] }

// countUpTo returns the number of events up to a revision.
func (s eventSegment) countUpTo(rev uint64) int {
	return sort.Search(len(s.events), func(i int) bool { return s.events[i].KV.ModRevision > rev })
}

// eventOverhead is the approximate size of an event without key and value.
const eventOverhead = 160

func (e *Event) size() int {
	n := eventOverhead + len(e.KV.Key) + len(e.KV.Value)
	if e.Prev != nil {
		n += len(e.Prev.Value)
	}
	return n
}

// withoutPrev returns the segment with Prev stripped. Events carry Prev if any watch on the stream has requested it.
// Only the goroutine that created the segment may call it, and not on a slice of the segment.
func (s eventSegment) withoutPrev() eventSegment {
	if s.stripped == nil {
		return s
	}
	if s.stripped.events == nil {
		events := make([]*Event, len(s.events))
		for i, e := range s.events {
			events[i] = &Event{KV: e.KV, Deleted: e.Deleted, Expired: e.Expired}
		}
		*s.stripped = newSegment(events)
	}
	return *s.stripped
}

// inSlots returns the events whose keys are in the slots. There may be none.
func (s eventSegment) inSlots(slots *slot.Set) eventSegment {
	inOtherSlot := func(e *Event) bool { return !slots.Has(slot.Of([]byte(e.KV.Key))) }
	return newSegment(slices.DeleteFunc(slices.Clone(s.events), inOtherSlot))
}

// mergeSegments returns the events of all segments in the order of their revisions. Other watches may share the
// slice.
func mergeSegments(segments []eventSegment) []*Event {
	switch len(segments) {
	case 0:
		return nil
	case 1:
		return segments[0].events
	}

	n := 0
	for _, s := range segments {
		n += len(s.events)
	}
	merged := make([]*Event, 0, n)
	for _, s := range segments {
		merged = append(merged, s.events...)
	}
	slices.SortStableFunc(merged, func(a, b *Event) int { return cmp.Compare(a.KV.ModRevision, b.KV.ModRevision) })
	return merged
}
