package noraft

import (
	"testing"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// SlotMove moves slots from one shard to another, in a transaction of both, as the leader of the new shard does. A
// test calls the steps one by one, and can do other things between them: Commit, DropFromOld, PublishMap.
type SlotMove struct {
	t        testing.TB
	from, to *Shard
	slots    *slot.Set
	id       *logpb.TxnID
	revision uint64 // the transaction's revision, set by Commit
}

// StartMove makes a shard give up slots with all their data. No shard owns them until Commit or Abort.
func (c *Cluster) StartMove(t testing.TB, from, to uint32, slots ...uint16) *SlotMove {
	t.Helper()
	m := &SlotMove{t: t, from: c.Shard(from), to: c.Shard(to), slots: slot.SetOf(slots...)}
	c.lastMoveID++
	m.id = &logpb.TxnID{Shard: to, Term: m.to.term, Seq: c.lastMoveID}
	m.execute(m.from, &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{
		CloseAttachments: true,
		Id:               m.id,
		Age:              &logpb.Age{Revision: 1},
		Txn:              &logpb.Txn{},
		Slots:            m.slots[:],
	}}})
	return m
}

// execute executes a command, which must succeed.
func (m *SlotMove) execute(s *Shard, c *logpb.Command) fsm.Outcome {
	m.t.Helper()
	outcomes, err := s.Propose(m.t.Context(), &logpb.Group{Commands: []*logpb.Command{c}}, 0)
	if err != nil || outcomes[0].Code != fsm.OK {
		m.t.Fatal(outcomes, err)
	}
	return outcomes[0]
}

// Commit copies the data of the slots to the new shard and makes it their owner.
func (m *SlotMove) Commit() {
	m.t.Helper()
	move := m.id.Seq
	m.execute(m.to, &logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: &logpb.CopySlots{Move: move, Piece: 1, Slots: m.slots[:]}}})

	rest := &logpb.CopySlots{Move: move, Piece: 2, UpTo: m.from.store.Revision()}
	copied := uint64(0) // the new shard has all changes up to here, if it owned the slots before
	for _, f := range m.to.fsm.UnownedSlots() {
		if f.Move == move {
			copied = f.UpTo
		}
	}

	page, err := m.from.store.Changes(m.t.Context(), store.ChangesOptions{
		AfterRevision: copied,
		UpToRevision:  rest.UpTo,
		Slots:         m.slots,
		Select:        func([]byte, bool) (bool, bool) { return true, false },
	})
	if err != nil || page.UpToRevision < rest.UpTo {
		m.t.Fatal(page.UpToRevision, err)
	}
	for i := range page.Changes {
		v := &page.Changes[i]
		rest.Versions = append(rest.Versions, &logpb.Version{
			Key:            v.Key,
			Value:          v.Value,
			CreateRevision: v.CreateRevision,
			ModRevision:    v.ModRevision,
			Version:        v.Version.Version,
			Lease:          v.Lease,
			Deleted:        v.Deleted,
		})
	}

	rest.Records, rest.DedupeFloor, _, err = m.from.fsm.ExportSlots(m.slots)
	if err != nil {
		m.t.Fatal(err)
	}
	m.execute(m.to, &logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: rest}})

	m.revision = m.execute(m.to, &logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{
		Decide: &logpb.Decide{Id: m.id, Participants: []uint32{m.from.ID}}, Take: &logpb.TakeSlots{Move: move, Pieces: 2},
	}}}).Revision
}

// DropFromOld tells the old shard that the move is committed, so that it deletes its copy.
func (m *SlotMove) DropFromOld() { m.resolve(true) }

// Abort gives the slots back to the old shard.
func (m *SlotMove) Abort() { m.resolve(false) }

func (m *SlotMove) resolve(committed bool) {
	m.t.Helper()
	m.execute(m.from, &logpb.Command{Op: &logpb.Command_Resolve{Resolve: &logpb.Resolve{Id: m.id, Committed: committed, Revision: m.revision}}})
}

// PublishMap changes the owner of the slots in the cluster map.
func (m *SlotMove) PublishMap() {
	for s := range m.slots.All() {
		m.from.cluster.newOwners.Store(uint32(s), m.to.ID)
	}
}

// Finish executes all remaining steps.
func (m *SlotMove) Finish() {
	m.t.Helper()
	m.Commit()
	m.DropFromOld()
	m.PublishMap()
}
