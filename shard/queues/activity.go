package queues

import (
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// A job that succeeds leaves no key, so the store cannot tell whether a queue's workers are making progress. Every replica therefore
// remembers how the recent deliveries of each queue have ended, and a new leader knows as much as the old one. A slot move, a
// restart and a snapshot lose that knowledge; see status.go for what takes its place.

const (
	// A generation of the activity ends at this age or size, and the one before it is then dropped. A queue takes about 200 bytes.
	generationLength    = time.Hour
	maxGenerationQueues = 16_384
	// maxPlaceholders limits activity.placeholders, each of which takes about 100 bytes.
	maxPlaceholders = 16_384
	// arrivalGrace is how long the workers of a queue have to show up after its slot has arrived.
	arrivalGrace = 10 * time.Second
)

// recentDeliveries describes the deliveries of a queue that a replica has seen end. The times are revisions, and 0 means none.
type recentDeliveries struct {
	endedAt     uint64 // also by a timeout; a resume counts too, because no delivery could begin before it
	succeededAt uint64

	// These describe the failures since then.
	failures                  int
	firstFailure, lastFailure uint64
	lastErrorKey              string
}

// arrival is a change of the shard's slots.
type arrival struct {
	before *slot.Set
	at     time.Time
}

// activity has the recent deliveries of a shard's queues. Queues.mu guards it.
type activity struct {
	current, previous map[queue.Prefix]*recentDeliveries // no queue is in both
	currentSince      uint64
	// forgottenAt is when the last generation ended that was dropped for lack of space. Any unknown queue may have been in it.
	forgottenAt uint64
	// placeholders has each fsm.DeliveryEnd.Placeholder that still exists. To the state machine, its take looks like that of a timeout.
	placeholders map[string]bool

	slots    *slot.Set
	arrivals []arrival
}

// of returns what is known about a queue.
func (a *activity) of(prefix queue.Prefix) recentDeliveries {
	if d := a.current[prefix]; d != nil {
		return *d
	}
	if d := a.previous[prefix]; d != nil {
		return *d
	}
	return recentDeliveries{endedAt: a.forgottenAt}
}

// noteEnd records that a delivery has ended, and returns the entry of its queue.
func (a *activity) noteEnd(prefix queue.Prefix, at uint64) *recentDeliveries {
	d := a.current[prefix]
	isFull := d == nil && len(a.current) == maxGenerationQueues
	if a.current == nil || isFull || revision.Time(at).Sub(revision.Time(a.currentSince)) > generationLength {
		if isFull && len(a.previous) > 0 {
			a.forgottenAt = a.currentSince
		}
		a.previous = a.current
		a.current = make(map[queue.Prefix]*recentDeliveries)
		a.currentSince = at
		d = nil
	}

	if d == nil {
		d = new(a.of(prefix))
		delete(a.previous, prefix)
		a.current[prefix] = d
	}
	d.endedAt = max(d.endedAt, at)
	return d
}

// notePlaceholders records the placeholder that the end of a delivery has left, and reports whether that delivery was one itself.
func (a *activity) notePlaceholders(end *fsm.DeliveryEnd) (wasPlaceholder bool) {
	wasPlaceholder = a.placeholders[end.ID]
	delete(a.placeholders, end.ID)
	if end.Placeholder != "" {
		if a.placeholders == nil || len(a.placeholders) == maxPlaceholders {
			a.placeholders = make(map[string]bool)
		}
		a.placeholders[end.Placeholder] = true
	}
	return wasPlaceholder
}

// hasJustArrived reports whether the shard has received the slot of a queue within arrivalGrace.
func (a *activity) hasJustArrived(prefix queue.Prefix, now time.Time) bool {
	s, _ := prefix.Slot()
	return slices.ContainsFunc(a.arrivals, func(r arrival) bool { return now.Sub(r.at).Abs() < arrivalGrace && !r.before.Has(s) })
}

// failingQueues returns the queues whose attempts have been failing longest.
func (a *activity) failingQueues(now time.Time) laggards {
	found := make(laggards)
	for _, generation := range []map[queue.Prefix]*recentDeliveries{a.current, a.previous} {
		for prefix, d := range generation {
			if d.failures >= failingAfter {
				span := revision.Time(d.lastFailure).Sub(revision.Time(d.firstFailure))
				found.add(prefix, d.lastErrorKey, now.Add(-span))
			}
		}
	}
	found.trim()
	return found
}

// OnDeliveriesEnded is called with the deliveries that an entry has ended.
func (qs *Queues) OnDeliveriesEnded(ends []fsm.DeliveryEnd) {
	qs.mu.Lock()
	defer qs.mu.Unlock()

	for _, end := range ends {
		qs.notifySets(end.Prefix, deliveryEnded)
		d := qs.activity.noteEnd(end.Prefix, end.Revision)
		wasPlaceholder := qs.activity.notePlaceholders(&end)
		switch end.Result {
		case fsm.DeliveryDone:
			*d = recentDeliveries{endedAt: d.endedAt, succeededAt: end.Revision}
		case fsm.DeliveryFailed:
			if !wasPlaceholder {
				d.noteFailure(end.Revision, end.Prefix.LastErrorKey(end.ID))
			}
		case fsm.DeliveryDied:
			d.noteFailure(end.Revision, end.Prefix.Key(queue.Reasons, queue.PositionOf(end.ID)))
		}
	}
}

func (d *recentDeliveries) noteFailure(at uint64, errorKey string) {
	if d.failures == 0 {
		d.firstFailure = at
	}
	d.failures++
	d.lastFailure = at
	d.lastErrorKey = errorKey
}

// OnSlotsMoved is called when the shard has received or given up slots.
func (qs *Queues) OnSlotsMoved() {
	slots, now := qs.replica.Store().State().Slots, revision.Time(qs.now())

	qs.mu.Lock()
	defer qs.mu.Unlock()
	qs.resetQueues()
	for _, s := range qs.sets.byConsumer {
		s.onSlotsMoved()
	}

	a := &qs.activity
	a.arrivals = slices.DeleteFunc(a.arrivals, func(r arrival) bool { return now.Sub(r.at).Abs() >= arrivalGrace })
	a.arrivals = append(a.arrivals, arrival{before: a.slots, at: now})
	a.slots = slots

	// If a slot returns, its queues may have recovered meanwhile.
	hasLeft := func(prefix queue.Prefix, _ *recentDeliveries) bool {
		s, _ := prefix.Slot()
		return !slots.Has(s)
	}
	maps.DeleteFunc(a.current, hasLeft)
	maps.DeleteFunc(a.previous, hasLeft)
}

// OnSnapshot is called when a snapshot replaces entries that the replica has not seen.
func (qs *Queues) OnSnapshot() {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	qs.activity.current = nil
	qs.activity.previous = nil
}
