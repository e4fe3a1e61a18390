package fsm

import (
	"fmt"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store/dedupe"
)

// moveState is what a generator knows about slots that move.
type moveState struct {
	slotsFixed bool      // the generator moves no slots
	owned      slot.Set  // slots that the shard owns at first
	moveID     uint64    // current move to the shard; 0: there was none yet
	lastPiece  uint64    // number of the last piece that this move has copied
	movedSlots *slot.Set // slots that this move brings
}

// someSlots returns the slots of some keys.
func (g *generator) someSlots() *slot.Set {
	set := new(slot.Set)
	for range 1 + g.rng.IntN(8) {
		set.Add(slot.Of([]byte(g.key())))
	}
	return set
}

// move returns a random command that moves slots. In most cases it has the next piece of the current move.
func (g *generator) move() *logpb.Command {
	switch g.rng.IntN(12) {
	case 0, 1:
		id := g.txnID()
		return &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{
			CloseAttachments: true,
			Id:               id,
			Floor:            g.raiseFloor(id.Shard),
			Age:              &logpb.Age{Revision: g.entryRevision},
			Txn:              &logpb.Txn{},
			Slots:            g.someSlots()[:],
		}}}

	case 2, 3:
		take := &logpb.TakeSlots{Move: g.moveID, Pieces: g.lastPiece}
		if g.movedSlots != nil && g.rng.IntN(2) == 0 { // usually only some of the copied slots
			subset := g.someSlots()
			subset.Intersect(g.movedSlots)
			take.Slots = subset[:]
		} else {
			g.moveID, g.lastPiece = g.moveID+1, 0
		}
		id := &logpb.TxnID{Shard: 1, Term: g.term, Seq: g.rng.Uint64()}
		return &logpb.Command{Op: &logpb.Command_Txn{Txn: &logpb.Txn{Decide: &logpb.Decide{Id: id, Participants: []uint32{2}}, Take: take}}}

	case 4:
		return &logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Limit: g.rng.Uint32N(100)}}}
	case 5:
		return &logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Move: g.moveID}}}
	}

	if g.moveID == 0 || (g.lastPiece > 0 && g.rng.IntN(6) == 0) { // begin another move: the current one may have been rejected
		g.moveID, g.lastPiece = g.moveID+1, 0
	}
	if g.lastPiece == 0 {
		g.movedSlots = g.someSlots()
		g.movedSlots.Subtract(&g.owned)
	}

	g.lastPiece++
	op := &logpb.CopySlots{
		Move:              g.moveID,
		Piece:             g.lastPiece,
		Slots:             g.movedSlots[:],
		Cursor:            []byte("next"),
		ReplaceRecords:    g.rng.IntN(2) == 0,
		UpTo:              g.commandRevision - g.rng.Uint64N(revisionsPerSecond),
		DedupeFloor:       g.commandRevision - 50*revisionsPerSecond,
		CompactedRevision: g.commandRevision - 200*revisionsPerSecond,
	}
	op.Overwrite = op.Piece == 1 && op.ReplaceRecords
	if op.Overwrite {
		op.CompactedRevision = op.UpTo - 300 // below the versions of this piece
	}

	table := dedupe.New()
	table.Put(g.rng.Uint64N(8), dedupe.Record{Seq: g.rng.Uint64N(100), FirstRev: g.commandRevision - g.rng.Uint64N(60*revisionsPerSecond), Code: uint8(OK)})
	for _, b := range table.Export(slot.FullSet()) {
		op.Records = append(op.Records, clientRecord(b))
	}

	for i := range g.rng.IntN(300) {
		key := []byte(numberedKey(i))
		if rev := op.UpTo - uint64(300-i); g.movedSlots.Has(slot.Of(key)) {
			op.Versions = append(op.Versions, &logpb.Version{Key: key, Value: fmt.Append(nil, rev), CreateRevision: rev, ModRevision: rev, Version: 1})
		}
	}
	return &logpb.Command{Op: &logpb.Command_CopySlots{CopySlots: op}}
}
