package client

import (
	"slices"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// The later reads of a transaction can validate themselves, so that a read-only attempt needs no checkReads. This is the
// argument of batchedread.go, spread over time:
//
//  1. The attempt notes the mark of each shard.
//  2. Its first read is linearizable, so the result was current at some point in time during that read.
//  3. A later read proves leadership too, and reports whether its key has changed above the mark or above readRevision. If not,
//     the key has had this value from before the first read until after it.
//
// The marks come from earlier validated reads, such as checkReads. A mark that arrives after the first read has begun would hide
// the writes in between. test/model/reads.pml checks that.

// txMarks are the marks that the client had at one point in time.
type txMarks struct {
	table *cluster.RoutingTable
	marks []*cluster.ReadMark // parallel to table.ShardsWithSlots; nil where the client had none
}

func newTxMarks(table *cluster.RoutingTable) txMarks {
	if table == nil {
		return txMarks{}
	}
	marks := make([]*cluster.ReadMark, len(table.ShardsWithSlots))
	for i, sh := range table.ShardsWithSlots {
		marks[i] = sh.ReadMark()
	}
	return txMarks{table: table, marks: marks}
}

// ofSlot returns the shard that owned a slot, and its mark. The mark is nil if there was none.
func (m *txMarks) ofSlot(s uint16) (*cluster.Shard, *cluster.ReadMark) {
	if m.table == nil || m.table.Owner(s) == nil {
		return nil, nil
	}
	sh := m.table.Owner(s)
	return sh, m.marks[slices.Index(m.table.ShardsWithSlots, sh)]
}

// readSinceMark reads a key at readRevision, and sets readsMayBeOld unless it was current during the first read. It returns nil
// if the caller has to use a plain get instead, which also follows moved slots.
func (tx *Tx) readSinceMark(key string, keySlot uint16) (*kvdpb.ShardReadResult, error) {
	c := tx.client.cluster
	isValidatedAnyway := tx.readsMayBeOld || len(tx.writes)+len(tx.fences) > 0
	sh, mark := tx.marks.ofSlot(keySlot)
	if isValidatedAnyway || mark == nil || !c.BatchesReads() {
		return nil, nil
	}

	if invariant.Enabled {
		invariant.Check(slices.Contains(tx.marks.marks, mark), "T9: the mark predates the attempt's first read")
	}

	// With LocateChange, the key is read even if it has changed.
	read := &cluster.ShardRead{Shard: sh, Request: &kvdpb.ShardRead{
		Keys:         [][]byte{[]byte(key)},
		Revision:     tx.readRevision,
		Since:        new(min(mark.Revision, tx.readRevision)),
		LocateChange: true,
	}}
	err := c.ReadShards(tx.ctx, c.Deadline(tx.ctx), []*cluster.ShardRead{read})
	switch {
	case cluster.NeedsUnbatchedRead(err):
		return nil, nil
	case err != nil:
		return nil, err
	}

	res := read.Result
	if res.Changed && len(res.FirstChange) == 0 {
		return nil, nil // the shard has given up the search, and has not read the key
	}
	if res.Changed || res.Tenure != mark.Tenure {
		tx.readsMayBeOld = true
	}
	return res, nil
}
