package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TxnID identifies one attempt of a transaction with several shards. It is valid only in the term in which the anchor has
// created it.
type TxnID struct {
	AnchorSlot  uint32 // any slot of the anchor
	AnchorShard uint32 // the anchor, which is the shard that decides
	Term        uint64
	Seq         uint64
}

// TxnIDOf converts the id from a message.
func TxnIDOf(pb *logpb.TxnID) TxnID {
	return TxnID{AnchorSlot: pb.GetSlot(), AnchorShard: pb.GetShard(), Term: pb.GetTerm(), Seq: pb.GetSeq()}
}

// PB converts the id to a message.
func (id TxnID) PB() *logpb.TxnID {
	return &logpb.TxnID{Slot: id.AnchorSlot, Shard: id.AnchorShard, Term: id.Term, Seq: id.Seq}
}

// String returns the id in the format of the API and of kvctl.
func (id TxnID) String() string {
	return fmt.Sprintf("%d-%d-%d-%d", id.AnchorShard, id.Term, id.Seq, id.AnchorSlot)
}

// ParseTxnID parses the result of String.
func ParseTxnID(s string) (id TxnID, err error) {
	_, err = fmt.Sscanf(s, "%d-%d-%d-%d", &id.AnchorShard, &id.Term, &id.Seq, &id.AnchorSlot)
	if err != nil || id.String() != s {
		return TxnID{}, fmt.Errorf("invalid transaction ID %q: expected an ID such as 3-17-42-9001", s)
	}
	return id, nil
}

// The first byte of a record's key is the type of the record.
const (
	intentKeyPrefix   = 'i'
	anchorKeyPrefix   = 'a'
	decisionKeyPrefix = 'd'
)

// recordKey returns the key of a record for the transaction.
func (id TxnID) recordKey(kind byte) string {
	b := append(make([]byte, 0, 25), kind)
	b = binary.BigEndian.AppendUint32(b, id.AnchorShard)
	b = binary.BigEndian.AppendUint64(b, id.Term)
	b = binary.BigEndian.AppendUint64(b, id.Seq)
	return string(binary.BigEndian.AppendUint32(b, id.AnchorSlot))
}

// anchorKey returns the key of an anchor's record.
func anchorKey(shard uint32) string {
	return string(binary.BigEndian.AppendUint32([]byte{anchorKeyPrefix}, shard))
}

// Age is the age of a transaction: when its first attempt was made, and by whom.
type Age struct {
	Revision, ClientID, Seq uint64
}

// AgeOf converts the age from a message.
func AgeOf(pb *logpb.Age) Age {
	return Age{Revision: pb.GetRevision(), ClientID: pb.GetClientId(), Seq: pb.GetSeq()}
}

// PB converts the age to a message.
func (a Age) PB() *logpb.Age {
	return &logpb.Age{Revision: a.Revision, ClientId: a.ClientID, Seq: a.Seq}
}

// Older reports whether the transaction is older than another one.
func (a Age) Older(than Age) bool {
	switch {
	case a.Revision != than.Revision:
		return a.Revision < than.Revision
	case a.ClientID != than.ClientID:
		return a.ClientID < than.ClientID
	}
	return a.Seq < than.Seq
}
