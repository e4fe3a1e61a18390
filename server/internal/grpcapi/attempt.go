package grpcapi

import (
	"crypto/sha256"
	"encoding/binary"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// Whoever knows a client ID can read and acknowledge its outcomes. A Go client keeps its ID secret, but an idempotency key that the
// HTTP API has issued may end up in logs. So the records of such a key are stored under a hash of its ID and its owner, and only
// that user may present the pair. They have reserved sequence numbers, so that the hash is of no use as an ordinary client ID.

// attempt identifies a write, or the writes of one message, so that their retries are deduplicated.
type attempt struct {
	clientID uint64
	// ackedSeq is the sequence number up to which the client will not retry writes.
	ackedSeq uint64
	// revisionAtFirstTry is the latest revision that the client knew when it first sent the message.
	revisionAtFirstTry uint64

	isIssued bool   // the write has an issued idempotency key
	keyOwner uint64 // see kvdpb.Attempt
}

func attemptOf(pb *kvdpb.Attempt) attempt {
	a := attempt{clientID: pb.GetClientId(), ackedSeq: pb.GetAcked(), revisionAtFirstTry: pb.GetFirstRev()}
	if a.clientID != 0 && pb.GetSeq() >= limits.FirstIssuedSeq {
		a.isIssued = true
		a.keyOwner = pb.GetKeyOwner()
		a.clientID = issuedClientID(a.keyOwner, a.clientID)
	}
	return a
}

// attemptOfWrite returns the identity of one of the message's writes.
func (m *message) attemptOfWrite(op *kvdpb.WriteOp) attempt {
	if op.Attempt != nil {
		return attemptOf(op.Attempt)
	}
	return m.attempt
}

// issuedClientID returns the client ID under which the writes of an issued key are recorded. All releases must compute the same ID.
func issuedClientID(owner, clientID uint64) uint64 {
	data := binary.BigEndian.AppendUint64([]byte("issued key"), owner)
	sum := sha256.Sum256(binary.BigEndian.AppendUint64(data, clientID))
	return max(binary.BigEndian.Uint64(sum[:]), 1)
}

// newGroup returns a log group for the attempt, without commands.
func (a attempt) newGroup() *logpb.Group {
	maxAcked := uint64(limits.FirstIssuedSeq - 1)
	if a.isIssued {
		maxAcked = fsm.MemoSeq - 1
	}
	return &logpb.Group{ClientId: a.clientID, Acked: min(a.ackedSeq, maxAcked), FirstRev: a.revisionAtFirstTry}
}

// check rejects an attempt without the fields that make its retries safe, or with another user's key.
func (a attempt) check(c *authz.Caller, seq uint64) error {
	switch {
	case a.clientID == 0:
		return nil
	case seq == fsm.MemoSeq || (seq >= limits.FirstIssuedSeq && !a.isIssued):
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID, "sequence number %d is reserved", seq)
	case seq == 0 || a.revisionAtFirstTry == 0:
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"a request with a client ID requires a nonzero sequence number and a nonzero first_rev (the revision known at the first attempt)")
	}
	return checkKeyOwner(c, a.keyOwner)
}

// checkKeyOwner rejects a caller who may not use the issued keys of owner. A key stays valid when authentication is enabled or
// disabled, so that the retries of that moment find their records.
func checkKeyOwner(c *authz.Caller, owner uint64) error {
	if owner == 0 || c.Unrestricted() || c.OnlyCountsDenials() {
		return nil
	}
	if err := c.RequireLogin().Err(); err != nil {
		return err
	}
	if c.User().ID != owner {
		return apierr.Errorf(kvdpb.Reason_REASON_DENIED, "the idempotency key was not issued to %s", c.Name())
	}
	return nil
}
