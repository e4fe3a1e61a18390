package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TxnID identifies one attempt of a cross-shard transaction. It is only valid in the term in which the anchor created it.
type TxnID struct {
	AnchorSlot  uint32 // any slot of the anchor
	AnchorShard uint32 // the anchor, which is the shard that decides
	Term        uint64
	Seq         uint64
}

// TxnIDOf converts an ID from its protobuf form.
func TxnIDOf(pb *logpb.TxnID) TxnID {
	return TxnID{
		AnchorSlot:  pb.GetSlot(),
		AnchorShard: pb.GetShard(),
		Term:        pb.GetTerm(),
		Seq:         pb.GetSeq(),
	}
}

// PB returns the protobuf form of the ID.
func (id TxnID) PB() *logpb.TxnID {
	return &logpb.TxnID{
		Slot:  id.AnchorSlot,
		Shard: id.AnchorShard,
		Term:  id.Term,
		Seq:   id.Seq,
	}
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
	const keyBytes = 1 + 4 + 8 + 8 + 4
	b := make([]byte, 0, keyBytes)
	b = append(b, kind)
	b = binary.BigEndian.AppendUint32(b, id.AnchorShard)
	b = binary.BigEndian.AppendUint64(b, id.Term)
	b = binary.BigEndian.AppendUint64(b, id.Seq)
	b = binary.BigEndian.AppendUint32(b, id.AnchorSlot)
	return string(b)
}

// anchorKey returns the key of an anchor's record.
func anchorKey(shard uint32) string {
	key := [1 + 4]byte{anchorKeyPrefix}
	binary.BigEndian.PutUint32(key[1:], shard)
	return string(key[:])
}

// Age orders transactions by the revision of their first attempt. ClientID and Seq break ties.
type Age struct {
	Revision uint64
	ClientID uint64
	Seq      uint64
}

// AgeOf converts an age from its protobuf form.
func AgeOf(pb *logpb.Age) Age {
	return Age{Revision: pb.GetRevision(), ClientID: pb.GetClientId(), Seq: pb.GetSeq()}
}

// PB returns the protobuf form of the age.
func (a Age) PB() *logpb.Age {
	return &logpb.Age{Revision: a.Revision, ClientId: a.ClientID, Seq: a.Seq}
}

// Older reports whether a is older than other.
func (a Age) Older(other Age) bool {
	switch {
	case a.Revision != other.Revision:
		return a.Revision < other.Revision
	case a.ClientID != other.ClientID:
		return a.ClientID < other.ClientID
	}
	return a.Seq < other.Seq
}
