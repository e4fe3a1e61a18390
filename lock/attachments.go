package lock

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/tidwall/btree"

	"github.com/kvd-io/kvd/proto/slot"
)

// attachmentID identifies the attachment of a lease in a slot.
type attachmentID struct {
	lease uint64
	slot  uint16
}

// MaxAttachedBytes bounds the attached keys of a shard, which are in memory. Prepared transactions may exceed it.
const MaxAttachedBytes = 256 << 20

// attachedOverhead is the approximate memory overhead of an attached key, in bytes.
const attachedOverhead = 150

// attachments records which of a shard's keys must be deleted when a lease ends. The keys are grouped by lease and slot
// (the hash bucket of a key), because slots move between shards independently. Each group is an attachment.
//
// The name of an attachment's record is its id, and the name of an attached key's record is the id followed by the key.
// If lease 7 has the keys "a" and "b" in slot 3, the records are:
//
//	(7, 3)       the attachment
//	(7, 3) "a"   an attached key
//	(7, 3) "b"   an attached key
//
// An attachment thus sorts before its keys, and all attachments of a lease are adjacent.
type attachments struct {
	records Records
	ledger  Ledger // includes the leases

	mu                sync.RWMutex                   // guards the fields below
	attachmentsByName btree.Map[string, *attachment] // keyed by record name
	attachedBytes     int                            // memory for all attached keys
}

// attachment holds the keys of one slot that are attached to one lease. It must exist before a key can be attached.
type attachment struct {
	keys       btree.Set[string]
	closed     bool   // the lease has ended, so only transactions that are already prepared may attach keys
	leaseOwner uint64 // 0 if the lease has no owner
	heapBytes  int    // charged to the ledger, including the keys
}

// attachmentIDBytes is the encoded length of an attachmentID: the lease ID followed by the slot.
const attachmentIDBytes = 8 + 2

// Record values. An attached key is stored as presentValue. An attachment is stored as presentValue or closedValue,
// followed by the lease's owner, if any.
var (
	presentValue = []byte{1}
	closedValue  = []byte{2}
)

// value returns the value of the attachment's record.
func (a *attachment) value() []byte {
	state := presentValue
	if a.closed {
		state = closedValue
	}
	if a.leaseOwner == 0 {
		return state
	}
	return binary.BigEndian.AppendUint64(slices.Clone(state), a.leaseOwner)
}

// parseAttachment parses the value of an attachment's record. It returns nil if the value is malformed.
func parseAttachment(value []byte) *attachment {
	a := new(attachment)
	if hasOwner := len(value) == 1+8; hasOwner {
		a.leaseOwner = binary.BigEndian.Uint64(value[1:])
		value = value[:1]
	}
	a.closed = bytes.Equal(value, closedValue)
	if !a.closed && !bytes.Equal(value, presentValue) {
		return nil
	}
	return a
}

// recordKey returns the name of an attached key's record. For an empty key, it returns the name of the attachment's
// record.
func (id attachmentID) recordKey(key string) string {
	b := make([]byte, 0, attachmentIDBytes+len(key))
	b = binary.BigEndian.AppendUint64(b, id.lease)
	b = binary.BigEndian.AppendUint16(b, id.slot)
	return string(append(b, key...))
}

func (s *attachments) load() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.attachmentsByName = btree.Map[string, *attachment]{}
	s.attachedBytes = 0
	return s.records.Each(s.addRecord)
}

// addRecord loads an attachment or an attached key from its record. An attachment must precede its keys. The caller holds
// mu.
func (s *attachments) addRecord(name string, value []byte) error {
	parsed, err := parseAttached(name, value)
	if err != nil {
		return err
	}
	if parsed != nil {
		s.set(name, parsed)
		return nil
	}

	a, ok := s.attachmentsByName.Get(name[:attachmentIDBytes])
	if !ok {
		return fmt.Errorf("record %q of attached keys: %w: its attachment is missing", name, ErrMalformedRecord)
	}
	s.insert(a, name)
	return nil
}

// parseAttached parses the record of an attachment. It returns nil for the record of an attached key.
func parseAttached(name string, value []byte) (*attachment, error) {
	switch {
	case len(name) < attachmentIDBytes:
		return nil, fmt.Errorf("record %q of attached keys: %w", name, ErrMalformedRecord)
	case len(name) > attachmentIDBytes:
		return nil, nil
	}

	a := parseAttachment(value)
	if a == nil {
		return nil, fmt.Errorf("record %q of attached keys: %w: value %q", name, ErrMalformedRecord, value)
	}
	return a, nil
}

// insert adds the key that is encoded in a record name to a. The caller holds mu.
func (s *attachments) insert(a *attachment, name string) {
	a.keys.Insert(name[attachmentIDBytes:])
	s.attachedBytes += len(name) + attachedOverhead
	s.charge(a, KeyHeapBytes(len(name)-attachmentIDBytes))
}

// get returns an attachment or nil. The caller holds mu.
func (s *attachments) get(id attachmentID) *attachment {
	a, _ := s.attachmentsByName.Get(id.recordKey(""))
	return a
}

// has reports whether an attachment exists, and whether it accepts new keys.
func (s *attachments) has(id attachmentID) (exists, open bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	a := s.get(id)
	return a != nil, a != nil && !a.closed
}

// owner returns the owner of a lease. known is false if no slot has an attachment of the lease.
func (s *attachments) owner(lease uint64) (user uint64, known bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()

	first := attachmentID{lease: lease}.recordKey("")
	leasePrefix := first[:8]
	s.attachmentsByName.Ascend(first, func(name string, a *attachment) bool {
		known = strings.HasPrefix(name, leasePrefix)
		if known {
			user = a.leaseOwner
		}
		return false
	})
	return user, known
}

func (s *attachments) add(id attachmentID, user uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.get(id) == nil {
		a := &attachment{leaseOwner: user}
		s.set(id.recordKey(""), a)
		s.records.Put(id.recordKey(""), a.value())
	}
}

func (s *attachments) close(id attachmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if a := s.get(id); a != nil && !a.closed {
		a.closed = true
		s.records.Put(id.recordKey(""), a.value())
	}
}

// drop removes an attachment, unless it has keys.
func (s *attachments) drop(id attachmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if a := s.get(id); a != nil && a.keys.Len() == 0 {
		s.attachmentsByName.Delete(id.recordKey(""))
		s.charge(a, -a.heapBytes)
		s.records.Delete(id.recordKey(""))
	}
}

func (s *attachments) attach(id attachmentID, key []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	a := s.get(id)
	name := id.recordKey(string(key))
	if a == nil || a.keys.Contains(name[attachmentIDBytes:]) {
		// The key is already attached. Package fsm has checked that the attachment exists.
		return
	}
	s.insert(a, name)
	s.records.Put(name, presentValue)
}

func (s *attachments) detach(id attachmentID, key []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if a := s.get(id); a != nil && a.keys.Contains(string(key)) {
		name := id.recordKey(string(key))
		a.keys.Delete(string(key))
		s.attachedBytes -= len(name) + attachedOverhead
		s.charge(a, -KeyHeapBytes(len(key)))
		s.records.Delete(name)
	}
}

func (s *attachments) hasKey(id attachmentID, key []byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	a := s.get(id)
	return a != nil && a.keys.Contains(string(key))
}

func (s *attachments) full() bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.attachedBytes > MaxAttachedBytes
}

// keysInSlot returns up to limit keys of an attachment, in order.
func (s *attachments) keysInSlot(id attachmentID, limit int) (keys [][]byte, more bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if a := s.get(id); a != nil {
		keys, more = a.appendKeys(nil, "" /* from */, limit)
	}
	return keys, more
}

// keys returns up to limit keys of a lease, sorted by slot and key. They follow the key after, unless that is empty.
func (s *attachments) keys(lease uint64, after []byte, limit int) (keys [][]byte, more bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()

	id, from := attachmentID{lease: lease}, ""
	if len(after) > 0 {
		id.slot = slot.Of(after)
		from = string(after) + "\x00"
	}
	first := id.recordKey("")
	leasePrefix := first[:8]
	s.attachmentsByName.Ascend(first, func(name string, a *attachment) bool {
		if !strings.HasPrefix(name, leasePrefix) {
			return false
		}
		if name != first {
			from = ""
		}
		keys, more = a.appendKeys(keys, from, limit)
		return !more
	})
	return keys, more
}

// appendKeys appends the attachment's keys, beginning at from, until keys has limit elements. more reports whether any were omitted.
func (a *attachment) appendKeys(keys [][]byte, from string, limit int) (result [][]byte, more bool) {
	a.keys.Ascend(from, func(key string) bool {
		more = len(keys) == limit
		if more {
			return false
		}
		keys = append(keys, []byte(key))
		return true
	})
	return keys, more
}
