package lock

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/tidwall/btree"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// A lease ID consists of a slot, the "owner slot", and a number. The shard that has the owner slot stores the lease. The
// lease's keys may hash to any slot, and so live on other shards. An attachment lists the keys of one lease in one slot
// (attachments.go).
//
//	Grant --> live --End--> ending --RemoveEnded--> gone
//
//  1. While the lease is live, RecordSlot adds a slot to its record before that slot gets an attachment.
//  2. After End, RecordSlot fails. The record therefore lists every slot that needs to be cleaned up.
//  3. Once the keys and attachments in those slots are deleted, RemoveEnded deletes the record.
//
// A lease without recorded slots has nothing to clean up, so End removes it immediately.

const (
	// MaxLeases bounds the leases of a shard.
	MaxLeases = 1 << 20
	// longSlotList is the number of slots from which a lease's record is encoded at checkpoints, and not for each new slot.
	longSlotList = 64
	// revisionShift fits a revision (53 bits) into the number of a lease (50 bits).
	revisionShift = 3
	// Below feature level 5, lease numbers are a plain counter. Quorum-loss recovery may lose the latest leases, and advances
	// the Raft term to the next multiple of 2^termEraBits. Lease numbers then skip to the next multiple of 2^numberEraBits, so
	// that a client cannot mistake a new lease for its lost one.
	termEraBits   = 32
	numberEraBits = 40
)

// UnusedID returns an ID that has the same owner slot as lease, but is never assigned.
func UnusedID(lease uint64) uint64 { return lease | (1<<slot.LeaseSlotShift - 1) }

// Record keys. There is one record for the last lease number, one for the lease clock, and one per lease.
const (
	numberRecordKey   = "n"
	clockRecordKey    = "c"
	leaseRecordPrefix = 'l'
)

// lease is a lease whose owner slot is in this shard.
type lease struct {
	pb   *logpb.Lease
	gone chan struct{} // closed when the lease and its keys are gone; see waitChannel
}

// LeaseInfo describes a lease.
type LeaseInfo struct {
	ID            uint64
	TTLMs         uint64
	GrantRevision uint64
	ForKey        bool     // see logpb.KeyTTL
	Ending        bool     // the lease has ended, but may still have attached keys
	Expired       bool     // it is ending because it has expired
	Slots         []uint32 // slots that may have attachments; must not be modified
	Owner         uint64   // id of the user who owns the lease; 0 if it has no owner
	ElapsedMs     uint64   // elapsed part of the TTL, according to the lease's checkpoint; 0 without a checkpoint
	Copy          bool     // it replaces a lease of another cluster
	Aging         bool     // ElapsedMs rises with the lease clock
}

// Leases holds a shard's leases and the attachments in its slots. An attachment may belong to a lease in another shard.
type Leases struct {
	records     Records
	wakes       pendingWakes
	attachments attachments

	idsFromRevisions bool // set by the entry that is being applied
	numberUnsaved    bool // lastNumber is above its record; see SaveNumber

	mu          sync.RWMutex // guards the fields below and the leases
	lastNumber  uint64       // sequence number in the id of the last granted lease
	clockMs     uint64       // see Clock
	leasesByID  btree.Map[uint64, *lease]
	countByUser map[uint64]int // how many leases each user has
	ending      btree.Set[uint64]
}

// NewLeases returns leases that are stored in records, and attachments that are stored in attached. Load reads them.
func NewLeases(records, attached Records) *Leases {
	return &Leases{
		records:     records,
		attachments: attachments{records: attached},
		countByUser: make(map[uint64]int),
	}
}

// Load replaces the in-memory state with the content of the records.
func (l *Leases) Load() error {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.leasesByID.Scan(func(_ uint64, old *lease) bool {
		l.wakes.add(&old.gone)
		return true
	})

	l.leasesByID = btree.Map[uint64, *lease]{}
	l.ending = btree.Set[uint64]{}
	l.lastNumber = 0
	l.numberUnsaved = false
	l.countByUser = make(map[uint64]int)
	l.clockMs = 0
	l.Ledger().reset()

	err := l.records.Each(func(key string, value []byte) (err error) {
		switch key {
		case numberRecordKey:
			l.lastNumber, err = parseNumber(key, value)
			return err
		case clockRecordKey:
			l.clockMs, err = parseNumber(key, value)
			return err
		}

		id, lease, err := parseLease(key, value)
		if err == nil {
			l.insert(id, lease)
		}
		return err
	})
	if err != nil {
		return err
	}
	return l.attachments.load()
}

// parseNumber parses the record of the last lease's number, or of the lease clock.
func parseNumber(key string, value []byte) (uint64, error) {
	if len(value) != 8 {
		return 0, fmt.Errorf("record %q of leases: %w", key, ErrMalformedRecord)
	}
	return binary.BigEndian.Uint64(value), nil
}

// parseLease parses the record of a lease.
func parseLease(key string, value []byte) (id uint64, _ *lease, err error) {
	if len(key) != 9 || key[0] != leaseRecordPrefix {
		return 0, nil, fmt.Errorf("record %q of leases: %w", key, ErrMalformedRecord)
	}
	pb := new(logpb.Lease)
	if err := proto.Unmarshal(value, pb); err != nil {
		return 0, nil, fmt.Errorf("record %q of leases: %w: %w", key, ErrMalformedRecord, err)
	}
	return binary.BigEndian.Uint64([]byte(key[1:])), &lease{pb: pb}, nil
}

// insert adds a lease. The caller holds mu.
func (l *Leases) insert(id uint64, lease *lease) {
	if old, replaced := l.leasesByID.Set(id, lease); replaced {
		l.uncount(old)
	}
	l.countByUser[lease.pb.Owner]++
	l.Ledger().add(lease.pb.Owner, LeaseHeapBytes)
	if lease.pb.Ending {
		l.ending.Insert(id)
	}
}

// uncount removes a lease from the count of its user. The caller holds mu.
func (l *Leases) uncount(lease *lease) {
	l.Ledger().add(lease.pb.Owner, -LeaseHeapBytes)
	l.countByUser[lease.pb.Owner]--
	if l.countByUser[lease.pb.Owner] == 0 {
		delete(l.countByUser, lease.pb.Owner)
	}
}

// CountOwnedBy returns how many leases a user has. Safe for concurrent use.
func (l *Leases) CountOwnedBy(user uint64) int {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.countByUser[user]
}

// Publish wakes the goroutines waiting for changes made since the last call. Call it once those changes are visible to
// readers.
func (l *Leases) Publish() { l.wakes.wakeAll() }

// SetIDsFromRevisions sets how Grant numbers the leases of the next log entry.
func (l *Leases) SetIDsFromRevisions(enabled bool) { l.idsFromRevisions = enabled }

// Grant creates a lease. term is the Raft term of the log entry. It returns false if there are MaxLeases already.
func (l *Leases) Grant(ownerSlot uint16, pb *logpb.Lease, term uint64) (id uint64, ok bool) {
	// For a key lease, fsm checks the limit before the commit.
	if l.leasesByID.Len() >= MaxLeases && !pb.ForKey {
		return 0, false
	}

	id = l.NewID(ownerSlot, pb.Revision, term, pb.Copy)
	l.SaveNumber()
	l.GrantWithID(id, pb)
	return id, true
}

// GrantWithID creates a lease under an ID that NewID has returned, in any shard. It applies no limit.
func (l *Leases) GrantWithID(id uint64, pb *logpb.Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	granted := &lease{pb: pb}
	l.insert(id, granted)
	l.save(id, granted)
}

// NewID returns an unused lease ID for a command at a revision. The caller must call SaveNumber before the entry commits.
//
// A restore, a promotion and a recovery all continue at least a second above the revisions of the predecessor. Numbers that
// follow revisions are therefore never reused, unless a shard sustains 256,000 grants per second. Copies are granted while
// the predecessor still runs, so they get the odd numbers and all other leases the even ones.
func (l *Leases) NewID(ownerSlot uint16, revision, term uint64, isCopy bool) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()

	eraStart := term >> termEraBits << numberEraBits
	number := max(l.lastNumber, eraStart) + 1
	if l.idsFromRevisions {
		number = max(number, revision>>revisionShift)
		if isOdd := number%2 == 1; isOdd != isCopy {
			number++
		}
	}
	l.lastNumber = number
	l.numberUnsaved = true
	return uint64(ownerSlot)<<slot.LeaseSlotShift | number
}

// SaveNumber records which IDs NewID has used. An entry with many TTLs thus writes that record only once.
func (l *Leases) SaveNumber() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.numberUnsaved {
		l.setNumber(l.lastNumber)
	}
}

// SkipNumbers skips all numbers that may have been assigned to leases before the last recovery. epoch is the cluster map's
// epoch. Each recovery begins a new era of epochs, and the leases of each era have higher numbers.
func (l *Leases) SkipNumbers(epoch uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if first := epoch >> termEraBits << numberEraBits; first > l.lastNumber {
		l.setNumber(first)
	}
}

// setNumber sets the number of the last lease. The caller holds mu.
func (l *Leases) setNumber(n uint64) {
	l.lastNumber = n
	l.numberUnsaved = false
	l.records.Put(numberRecordKey, numberValue(n))
}

func numberValue(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// save writes the record of a lease.
func (l *Leases) save(id uint64, lease *lease) { l.records.Put(leaseRecordKey(id), lease.value()) }

// value returns the value of the lease's record.
func (l *lease) value() []byte {
	data, err := l.pb.MarshalVT()
	if err != nil {
		panic(err) // cannot happen: a lease has only numbers
	}
	return data
}

func leaseRecordKey(id uint64) string {
	return string(binary.BigEndian.AppendUint64([]byte{leaseRecordPrefix}, id))
}

// End ends a lease. It returns false if the lease has ended already or does not exist. A lease without slots in its
// record is removed immediately.
func (l *Leases) End(id uint64) bool { return l.end(id, false /* expired */) }

// Expire is End, and records that the lease has expired, so that the deletions of its keys can say so. It does both in one step,
// because the leader begins to delete the keys as soon as it sees that the lease is ending.
func (l *Leases) Expire(id uint64) bool { return l.end(id, true /* expired */) }

func (l *Leases) end(id uint64, expired bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	lease, ok := l.leasesByID.Get(id)
	switch {
	case !ok || lease.pb.Ending:
		return false
	case len(lease.pb.Slots) == 0:
		l.remove(id, lease)
		return true
	}

	lease.pb.Ending = true
	lease.pb.Expired = expired
	l.ending.Insert(id)
	l.save(id, lease)
	return true
}

// remove deletes a lease. The next Publish wakes its waiters. The caller holds mu.
func (l *Leases) remove(id uint64, lease *lease) {
	l.wakes.add(&lease.gone)
	l.leasesByID.Delete(id)
	l.uncount(lease)
	l.ending.Delete(id)
	l.records.Delete(leaseRecordKey(id))
}

// Remove removes a lease that has no attachments and no locks.
func (l *Leases) Remove(id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lease, ok := l.leasesByID.Get(id); ok {
		l.remove(id, lease)
	}
}

// RemoveEnded removes an ended lease. All its attachments must have been dropped.
func (l *Leases) RemoveEnded(id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lease, ok := l.leasesByID.Get(id); ok && lease.pb.Ending {
		l.remove(id, lease)
	}
}

// RecordSlot adds a slot to the record of a lease, so that the slot may get an attachment. It returns false if the
// lease has ended.
func (l *Leases) RecordSlot(id uint64, s uint16) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	lease, ok := l.leasesByID.Get(id)
	if !ok || lease.pb.Ending {
		return false
	}

	if slices.Contains(lease.pb.Slots, uint32(s)) {
		return true
	}

	// Those who share the slice see only its old length.
	lease.pb.Slots = append(lease.pb.Slots, uint32(s))
	if len(lease.pb.Slots) < longSlotList {
		l.save(id, lease)
	} else {
		l.records.PutMessage(leaseRecordKey(id), lease.pb)
	}
	return true
}

// PrepareAttach reports whether keys of a slot may be attached to a lease. ownsLease says whether the shard has the
// lease's owner slot. If so, and if the lease has not ended, PrepareAttach creates the slot's attachment.
func (l *Leases) PrepareAttach(id uint64, s uint16, ownsLease bool) bool {
	lease, known := l.Get(id)
	if !known || !ownsLease {
		_, open := l.attachments.has(attachmentID{id, s})
		return open
	}

	if !l.RecordSlot(id, s) {
		return false
	}
	l.attachments.add(attachmentID{id, s}, lease.Owner)
	return true
}

// AddAttachment creates the attachment of a lease in a slot. user is the owner of the lease.
func (l *Leases) AddAttachment(id uint64, s uint16, user uint64) {
	l.attachments.add(attachmentID{id, s}, user)
}

// AttachKey attaches a key to a lease. The key's slot must have an attachment.
func (l *Leases) AttachKey(id uint64, s uint16, key []byte) {
	l.attachments.attach(attachmentID{id, s}, key)
}

// DetachKey detaches a key from a lease.
func (l *Leases) DetachKey(id uint64, s uint16, key []byte) {
	l.attachments.detach(attachmentID{id, s}, key)
}

// CloseAttachment closes the attachment of an ended lease. After that, only transactions that are already prepared may
// attach keys.
func (l *Leases) CloseAttachment(id uint64, s uint16) { l.attachments.close(attachmentID{id, s}) }

// AttachmentsFull reports whether the attached keys exceed MaxAttachedBytes.
func (l *Leases) AttachmentsFull() bool { return l.attachments.full() }

// HasKey reports whether a key is attached to a lease.
func (l *Leases) HasKey(id uint64, s uint16, key []byte) bool {
	return l.attachments.hasKey(attachmentID{id, s}, key)
}

// DropAttachment removes the attachment of a lease from a slot, unless it has keys.
func (l *Leases) DropAttachment(id uint64, s uint16) { l.attachments.drop(attachmentID{id, s}) }

// KeysInSlot returns up to limit keys in a slot that are attached to a lease. Safe for concurrent use.
func (l *Leases) KeysInSlot(id uint64, s uint16, limit int) (keys [][]byte, more bool) {
	return l.attachments.keysInSlot(attachmentID{id, s}, limit)
}

// Keys returns up to limit keys in this shard that are attached to a lease, sorted by slot and key. They follow the key after,
// unless that is empty. Safe for concurrent use.
func (l *Leases) Keys(id uint64, after []byte, limit int) (keys [][]byte, more bool) {
	return l.attachments.keys(id, after, limit)
}

// HasAttachment reports whether a slot has an attachment of a lease. Safe for concurrent use.
func (l *Leases) HasAttachment(id uint64, s uint16) bool {
	exists, _ := l.attachments.has(attachmentID{id, s})
	return exists
}

// Get returns a lease. Safe for concurrent use.
func (l *Leases) Get(id uint64) (LeaseInfo, bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.get(id)
}

// Owner returns the id of the user who owns a lease, or 0 if it has no owner. known is false if the shard has neither the
// lease nor an attachment of it. Safe for concurrent use.
func (l *Leases) Owner(id uint64) (owner uint64, known bool) {
	if lease, ok := l.Get(id); ok {
		return lease.Owner, true
	}
	return l.attachments.owner(id)
}

// get implements Get. The caller holds mu.
func (l *Leases) get(id uint64) (LeaseInfo, bool) {
	lease, ok := l.leasesByID.Get(id)
	if !ok {
		return LeaseInfo{}, false
	}
	return lease.info(id, l.clockMs), true
}

func (l *lease) info(id, clockMs uint64) LeaseInfo {
	return LeaseInfo{
		ForKey:        l.pb.ForKey,
		ID:            id,
		TTLMs:         l.pb.TtlMs,
		GrantRevision: l.pb.Revision,
		Ending:        l.pb.Ending,
		Expired:       l.pb.Expired,
		Slots:         slices.Clip(l.pb.Slots),
		Owner:         l.pb.Owner,
		ElapsedMs:     l.elapsedMs(clockMs),
		Aging:         l.pb.ClockMs != 0,
		Copy:          l.pb.Copy,
	}
}

// IsLive reports whether a lease exists and has not ended. Safe for concurrent use.
func (l *Leases) IsLive(id uint64) bool {
	info, ok := l.Get(id)
	return ok && !info.Ending
}

// NotifyGone returns a channel that is closed once the lease and all its attached keys are gone. It returns nil if they
// already are. Safe for concurrent use.
func (l *Leases) NotifyGone(id uint64) <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lease, ok := l.leasesByID.Get(id); ok {
		return waitChannel(&lease.gone)
	}
	return nil
}

// All returns all leases, sorted by id. Safe for concurrent use.
func (l *Leases) All() []LeaseInfo {
	// A shard can exceed MaxLeases when slots move to it.
	leases, _ := l.List(0 /* after */, math.MaxInt)
	return leases
}

// Ending returns the ended leases that may still have attachments, sorted by id. Safe for concurrent use.
func (l *Leases) Ending() []LeaseInfo {
	l.mu.RLock()
	defer l.mu.RUnlock()
	leases := make([]LeaseInfo, 0, l.ending.Len())
	l.ending.Scan(func(id uint64) bool {
		info, _ := l.get(id)
		leases = append(leases, info)
		return true
	})
	return leases
}

// List returns up to limit leases with ids above after, in order. Safe for concurrent use.
func (l *Leases) List(after uint64, limit int) (leases []LeaseInfo, more bool) {
	if after == math.MaxUint64 {
		return nil, false
	}

	l.mu.RLock()
	defer l.mu.RUnlock()

	leases = make([]LeaseInfo, 0, min(limit, l.leasesByID.Len()))
	l.leasesByID.Ascend(after+1, func(id uint64, lease *lease) bool {
		more = len(leases) == limit
		if more {
			return false
		}
		leases = append(leases, lease.info(id, l.clockMs))
		return true
	})
	return leases, more
}

// Len returns the number of leases. Safe for concurrent use.
func (l *Leases) Len() int {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.leasesByID.Len()
}
