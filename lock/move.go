package lock

import (
	"encoding/binary"
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// Slots move between shards with their leases and locks. The old shard exports them as records, the new one imports
// each record, and then the old one drops the slots. Bounds such as MaxLeases do not keep a slot from moving.

// CheckRecord returns an error if a record of leases or locks cannot be imported.
func CheckRecord(rec *logpb.SlotRecord) (err error) {
	name := string(rec.Key)
	switch {
	case rec.Kind == logpb.SlotRecord_KIND_LEASE && name == numberRecordKey:
		_, err = parseNumber(name, rec.Value)
	case rec.Kind == logpb.SlotRecord_KIND_LEASE:
		_, _, err = parseLease(name, rec.Value)
	case rec.Kind == logpb.SlotRecord_KIND_ATTACHED:
		_, err = parseAttached(name, rec.Value)
	case rec.Kind == logpb.SlotRecord_KIND_LOCK:
		_, err = parseLock(name, rec.Value)
	default:
		err = fmt.Errorf("record %q of kind %d: %w", name, rec.Kind, ErrMalformedRecord)
	}
	return err
}

// Export returns the records that move with slots: the leases that they own, attachments with their keys, and the
// number of the last lease, which the new shard must not use again. An attachment comes before its keys. Safe for
// concurrent use.
func (l *Leases) Export(slots *slot.Set) (records []*logpb.SlotRecord) {
	l.mu.RLock()
	if l.lastNumber > 0 {
		records = append(records, recordFor(logpb.SlotRecord_KIND_LEASE, numberRecordKey, numberValue(l.lastNumber)))
	}
	l.mu.RUnlock()

	walkInSteps(&l.mu, func(from uint64, proceed func(uint64) bool) {
		l.leasesByID.Ascend(from, func(id uint64, lease *lease) bool {
			if !proceed(id) {
				return false
			}
			if slots.Has(slot.OfLease(id)) {
				records = append(records, recordFor(logpb.SlotRecord_KIND_LEASE, leaseRecordKey(id), lease.value()))
			}
			return true
		})
	})
	return l.attachments.export(records, slots)
}

// entriesPerExportStep is how many entries an export reads before it releases the lock, so that the state machine is
// not blocked for long.
const entriesPerExportStep = 10_000

// walkInSteps calls walk, which reads entries in the order of their keys, with mu locked for reading. walk must call
// proceed before each entry, and return if that is false. walkInSteps then releases the lock briefly, and calls walk again
// from that entry on.
func walkInSteps[K any](mu *sync.RWMutex, walk func(from K, proceed func(K) bool)) {
	var from K
	more := true
	for more {
		more = false
		remaining := entriesPerExportStep
		mu.RLock()
		walk(from, func(key K) bool {
			remaining--
			if remaining < 0 {
				from = key
				more = true
			}
			return !more
		})
		mu.RUnlock()
	}
}

// InSlots returns the leases that slots own, sorted by id. Safe for concurrent use.
func (l *Leases) InSlots(slots *slot.Set) (leases []LeaseInfo) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	l.leasesByID.Scan(func(id uint64, lease *lease) bool {
		if slots.Has(slot.OfLease(id)) {
			leases = append(leases, lease.info(id, l.clockMs))
		}
		return true
	})
	return leases
}

// Import adds an exported record of leases. It fails if CheckRecord does, and for an attached key whose attachment was
// not imported before.
func (l *Leases) Import(rec *logpb.SlotRecord) error {
	name := string(rec.Key)
	if rec.Kind == logpb.SlotRecord_KIND_ATTACHED {
		return l.attachments.importRecord(name, rec.Value)
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	if name == numberRecordKey {
		number, err := parseNumber(name, rec.Value)
		if err == nil && number > l.lastNumber {
			l.setNumber(number)
		}
		return err
	}

	id, lease, err := parseLease(name, rec.Value)
	if err != nil {
		return err
	}
	l.insert(id, lease)
	l.save(id, lease)
	return nil
}

// DropSlots removes the leases and attachments in slots that have moved to another shard. It closes their NotifyGone
// channels even though the leases may still be live, so NotifyGone callers must check that the shard still owns the slot.
func (l *Leases) DropSlots(slots *slot.Set) {
	leases := l.InSlots(slots)
	l.mu.Lock()
	for _, info := range leases {
		lease, _ := l.leasesByID.Get(info.ID)
		l.remove(info.ID, lease)
	}
	l.mu.Unlock()
	l.attachments.dropSlots(slots)
}

func (s *attachments) export(records []*logpb.SlotRecord, slots *slot.Set) []*logpb.SlotRecord {
	var names []string
	var found []*attachment
	walkInSteps(&s.mu, func(from string, proceed func(string) bool) {
		s.attachmentsByName.Ascend(from, func(name string, a *attachment) bool {
			if !proceed(name) {
				return false
			}
			if slots.Has(slotOf(name)) {
				names = append(names, name)
				found = append(found, a)
			}
			return true
		})
	})

	for i, name := range names {
		s.mu.RLock()
		records = append(records, recordFor(logpb.SlotRecord_KIND_ATTACHED, name, found[i].value()))
		s.mu.RUnlock()

		walkInSteps(&s.mu, func(from string, proceed func(string) bool) {
			found[i].keys.Ascend(from, func(key string) bool {
				if !proceed(key) {
					return false
				}
				records = append(records, recordFor(logpb.SlotRecord_KIND_ATTACHED, name+key, presentValue))
				return true
			})
		})
	}
	return records
}

func (s *attachments) importRecord(name string, value []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.addRecord(name, value); err != nil {
		return err
	}
	s.records.Put(name, value)
	return nil
}

func (s *attachments) dropSlots(slots *slot.Set) {
	s.mu.Lock()
	defer s.mu.Unlock()

	var names []string
	s.attachmentsByName.Scan(func(name string, _ *attachment) bool {
		if slots.Has(slotOf(name)) {
			names = append(names, name)
		}
		return true
	})

	for _, name := range names {
		a, _ := s.attachmentsByName.Delete(name)
		s.charge(a, -a.heapBytes)
		s.records.Delete(name)
		a.keys.Scan(func(key string) bool {
			s.attachedBytes -= len(name) + len(key) + attachedOverhead
			s.records.Delete(name + key)
			return true
		})
	}
}

// slotOf returns the slot in the name of an attachment's record.
func slotOf(name string) uint16 { return binary.BigEndian.Uint16([]byte(name[8:attachmentIDBytes])) }

// Export returns the records of the locks in slots: their tickets and delays. Safe for concurrent use.
func (l *Locks) Export(slots *slot.Set) (records []*logpb.SlotRecord) {
	l.mu.RLock()
	defer l.mu.RUnlock()

	for _, q := range l.inSlots(slots) {
		for _, t := range q.tickets {
			records = append(records, recordFor(logpb.SlotRecord_KIND_LOCK, t.recordKey(q.name), t.value()))
		}
		if q.isDelayed() {
			key := string(lockRecordKey(delayRecordPrefix, q.name))
			records = append(records, recordFor(logpb.SlotRecord_KIND_LOCK, key, q.delay.value()))
		}
	}
	return records
}

// Import adds an exported record of locks. It fails only if CheckRecord does.
func (l *Locks) Import(rec *logpb.SlotRecord) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, err := parseLock(string(rec.Key), rec.Value)
	if err != nil {
		return err
	}

	l.insert(r)
	l.records.Put(string(rec.Key), rec.Value)
	l.wakeObservers(r.name)
	return nil
}

// DropSlots removes the locks in slots that have moved to another shard. It closes the channels returned by WatchTicket
// and Observe, so their callers must check that the shard still owns the slot.
func (l *Locks) DropSlots(slots *slot.Set) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, q := range l.inSlots(slots) {
		for n := len(q.tickets); n > 0; n-- {
			l.remove(q, n-1)
		}
		if q.isDelayed() {
			l.records.Delete(string(lockRecordKey(delayRecordPrefix, q.name)))
		}
		l.queuesByName.Delete(q.name)
	}

	for name := range l.observers { // any order: all of them
		if slots.Has(slot.Of([]byte(name))) {
			l.wakeObservers(name)
		}
	}
}

// inSlots returns the locks in slots, sorted by name. The caller holds mu.
func (l *Locks) inSlots(slots *slot.Set) (queues []*lockQueue) {
	l.queuesByName.Scan(func(name string, q *lockQueue) bool {
		if slots.Has(slot.Of([]byte(name))) {
			queues = append(queues, q)
		}
		return true
	})
	return queues
}

func recordFor(kind logpb.SlotRecord_Kind, name string, value []byte) *logpb.SlotRecord {
	return &logpb.SlotRecord{Kind: kind, Key: []byte(name), Value: value}
}
