package dedupe

import "slices"

// A client numbers its operations, and the table keeps their outcomes, so that a retry is not executed again. Two things
// bound its size. For example, a client has records for operations 5, 6 and 7, first attempted at revisions 100, 110 and 120:
//
//   - With operation 7, the client acknowledges all up to 6. One "ack" replaces both records, and a delayed duplicate of 5
//     is reported as Acked.
//   - The client disappears, and the floor rises to 121. Record 7 and the ack expire. A duplicate is now Absent, like a new
//     operation, but the caller can tell them apart because its first revision is below the floor.
//
// Replicas may sweep expired records at different times, so lookups must treat them as if they were already gone.

const (
	// noRevision is above every revision.
	noRevision = ^uint64(0)

	// Records below the floor are ignored immediately, but are only removed when the floor crosses a multiple of
	// 2^floorStepBits (about a second of revisions), or after many puts. This avoids a full sweep for every small advance.
	floorStepBits = 22
	// minSweepPuts is the minimum number of puts between two sweeps within one step.
	minSweepPuts = 1024
)

// Record is the outcome of one operation.
type Record struct {
	Seq uint64
	// FirstRev is the revision that the client knew at its first attempt.
	FirstRev uint64
	// Revision, PrevLeaseOrToken, Count and Code are for the state machine; this package only keeps them.
	Revision         uint64
	PrevLeaseOrToken uint64
	Count            uint32
	// Slot is the slot that the record belongs to.
	Slot uint16
	Code uint8
}

// LookupResult is the result of looking up an operation.
type LookupResult uint8

const (
	// Absent means that there is no record. The caller must compare the attempt's first revision with the floor.
	Absent LookupResult = iota
	// Found means that the outcome is recorded.
	Found
	// Acked means that the client has promised never to retry this operation.
	Acked
)

// client holds the records and the ack of one client.
type client struct {
	id         uint64
	orderIndex int // position in Table.order
	dirty      bool
	// ackedSeq is the highest acknowledged sequence number, or 0. ackedRev is an upper bound on the first revisions of the
	// operations up to ackedSeq.
	ackedSeq uint64
	ackedRev uint64
	// oldestRevision is a lower bound on the first revisions of the client's records and ack.
	oldestRevision uint64
	records        window
}

func (c *client) empty() bool { return c.ackedSeq == 0 && len(c.records.liveRecords()) == 0 }

// Table holds the records of all clients. Create it with New. It is not safe for concurrent use.
type Table struct {
	clients      map[uint64]*client
	order        []*client // the same clients, for loops that must not depend on map order
	lastClient   *client   // the client that was looked up last, or nil
	dirtyClients []uint64  // changed since the last TakeChangedBlobs; may repeat

	floor          uint64
	recordCount    int    // number of records and acks, including those below the floor
	sweptStep      uint64 // step of the floor at the last sweep; see floorStepBits
	putsSinceSweep int
}

// New returns an empty table.
func New() *Table {
	return &Table{clients: make(map[uint64]*client)}
}

// Lookup returns the record of operation seq of client id, if there is one.
func (t *Table) Lookup(id, seq uint64) (Record, LookupResult) {
	c := t.find(id)
	if c == nil {
		return Record{}, Absent
	}

	hasAck := c.ackedSeq != 0 && c.ackedRev >= t.floor
	if hasAck && seq <= c.ackedSeq {
		return Record{}, Acked
	}
	if i, ok := c.records.find(seq); ok {
		if r := c.records.liveRecords()[i]; r.FirstRev >= t.floor {
			return r, Found
		}
	}
	return Record{}, Absent
}

// Put records the outcome of operation r.Seq, and replaces an earlier record of it. A
// record below the floor is not kept.
func (t *Table) Put(id uint64, r Record) {
	if r.FirstRev < t.floor {
		return
	}
	c := t.findOrCreate(id)
	if c.records.put(r) {
		t.recordCount++
	}
	c.oldestRevision = min(c.oldestRevision, r.FirstRev)
	t.markDirty(c)
	t.putsSinceSweep++
}

// Ack records that the client will never retry operations up to acked, and drops their records. firstRev is the revision
// at which the message with the ack was first sent.
//
// The ack itself is kept until the floor has passed firstRev and the first revisions of all
// dropped records. Until then it rejects late duplicates.
func (t *Table) Ack(id, acked, firstRev uint64) {
	if acked == 0 {
		return
	}

	c := t.find(id)
	if c == nil {
		if firstRev < t.floor {
			return
		}
		c = t.findOrCreate(id)
	}
	if acked <= c.ackedSeq && c.ackedRev >= t.floor {
		return
	}

	n, rev := c.records.removeUpTo(acked)
	t.recordCount -= n
	rev = max(rev, firstRev)
	if c.ackedSeq != 0 {
		rev = max(rev, c.ackedRev)
		t.recordCount--
	}

	// Drop the old ack even if it has a higher number: in that case, the floor has passed it.
	c.ackedSeq, c.ackedRev = 0, 0
	if rev >= t.floor {
		c.ackedSeq, c.ackedRev = acked, rev
		c.oldestRevision = min(c.oldestRevision, rev)
		t.recordCount++
	}

	t.markDirty(c)
	if c.empty() {
		t.drop(c)
	}
}

// RaiseFloor raises the floor to rev, if it is lower. Records and acks whose first revision is below the floor expire.
func (t *Table) RaiseFloor(rev uint64) {
	if rev <= t.floor {
		return
	}
	t.floor = rev

	sameStep := rev>>floorStepBits == t.sweptStep
	fewPuts := t.putsSinceSweep < minSweepPuts+t.recordCount/4
	if sameStep && fewPuts {
		return
	}
	t.sweep()
}

// sweep removes expired records and acks.
func (t *Table) sweep() {
	t.sweptStep = t.floor >> floorStepBits
	t.putsSinceSweep = 0

	for i := 0; i < len(t.order); {
		c := t.order[i]
		if c.oldestRevision < t.floor {
			t.removeExpired(c)
		}
		if c.empty() {
			t.drop(c) // moves another client to index i
			continue
		}
		i++
	}
}

// removeExpired removes the client's records and ack below the floor.
func (t *Table) removeExpired(c *client) {
	n, oldest := c.records.removeBelow(t.floor)
	if c.ackedSeq != 0 {
		if c.ackedRev < t.floor {
			c.ackedSeq, c.ackedRev = 0, 0
			n++
		} else {
			oldest = min(oldest, c.ackedRev)
		}
	}

	c.oldestRevision = oldest
	t.recordCount -= n
	if n > 0 {
		t.markDirty(c)
	}
}

// Len returns the number of records and acks in memory, including expired ones that have not been swept.
func (t *Table) Len() int { return t.recordCount }

// FloorForLimit returns the lowest floor that leaves at most limit records and acks, but at least the
// present floor. It reads the whole table.
func (t *Table) FloorForLimit(limit int) uint64 {
	if t.recordCount <= limit {
		return t.floor
	}

	revs := t.FirstRevisions(t.floor)
	if len(revs) <= limit {
		return t.floor
	}
	return revs[len(revs)-limit-1] + 1
}

// FirstRevisions returns the sorted first revisions of the unexpired records and acks, starting at from. It reads the whole table.
func (t *Table) FirstRevisions(from uint64) []uint64 {
	from = max(from, t.floor)
	revs := make([]uint64, 0, t.recordCount)
	for _, c := range t.order {
		if c.ackedSeq != 0 && c.ackedRev >= from {
			revs = append(revs, c.ackedRev)
		}
		for i := range c.records.liveRecords() {
			if rev := c.records.liveRecords()[i].FirstRev; rev >= from {
				revs = append(revs, rev)
			}
		}
	}
	slices.Sort(revs)
	return revs
}

// Reset empties the table, and sets its floor to 0.
func (t *Table) Reset() { *t = *New() }

// find returns the client, or nil.
func (t *Table) find(id uint64) *client {
	if t.lastClient != nil && t.lastClient.id == id {
		return t.lastClient
	}
	c := t.clients[id]
	if c != nil {
		t.lastClient = c
	}
	return c
}

// findOrCreate returns the client, and adds it if needed.
func (t *Table) findOrCreate(id uint64) *client {
	if c := t.find(id); c != nil {
		return c
	}
	c := &client{id: id, orderIndex: len(t.order), oldestRevision: noRevision}
	t.clients[id] = c
	t.order = append(t.order, c)
	t.lastClient = c
	return c
}

// drop removes a client from the table.
func (t *Table) drop(c *client) {
	last := len(t.order) - 1
	t.order[c.orderIndex] = t.order[last]
	t.order[c.orderIndex].orderIndex = c.orderIndex
	t.order[last] = nil
	t.order = t.order[:last]

	delete(t.clients, c.id)
	if t.lastClient == c {
		t.lastClient = nil
	}
}

// markDirty notes that the client has changed.
func (t *Table) markDirty(c *client) {
	if !c.dirty {
		c.dirty = true
		t.dirtyClients = append(t.dirtyClients, c.id)
	}
}
