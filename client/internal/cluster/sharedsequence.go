package cluster

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/slot"
)

// SharedSequence numbers the writes of a request that several processes may run, even concurrently. Every run uses the same
// client ID and first number, so the cluster deduplicates the writes like retries.
//
// A run advances to the next number only if the outcome of its write is recorded, so all runs see the same outcomes in the
// same order. The writes must go to one slot, one at a time.
//
// Suppose that run A executes writes 1 and 2 and then stalls. Run B, a retry of the request, can continue in two ways:
//
//   - It replays the request. Its writes 1 and 2 return A's recorded outcomes, and write 3 is executed once, for whichever run
//     sends it first. This requires that both runs make the same writes.
//   - It calls TakeOver, which settles 1, 2 and 3. Settling the unused number 3 voids it: the cluster will reject A's next
//     write. B continues at 4.
//
// A rejection such as a full quota is not recorded, so it does not stop another run that was admitted earlier, or arrives later. A run
// must call VoidRejected before it reports such a rejection as final.
type SharedSequence struct {
	// RequestID is a secret random number on which all runs agree. Unlike the client ID, no other request has it.
	RequestID uint64
	// Replayed is set once a lock request has got the outcome of an earlier attempt.
	Replayed bool
	// FoundOthers is set once TakeOver has come across a number that is already used.
	FoundOthers bool

	space    seqSpace
	firstRev uint64
	next     uint64
	isRetry  bool  // an earlier run may have used the next number
	isOwner  bool  // see TakeOver
	failure  error // error of a write that may still execute, whose number therefore cannot be reused
	// rejectedAt is a key in the slot of the next write, if this run has failed to execute it and another run still can.
	rejectedAt []byte

	anchor    uint32 // see SetAnchor
	anchorSeq uint64 // the write to which it applies
}

// RejectedEarlier explains the error of a run after another one has made its rejection final.
const RejectedEarlier = "another attempt with this idempotency key was rejected, for example by a quota, and nothing was written: " +
	"to try again, use a new key"

// SharedIdentity is what all runs of a request agree on.
type SharedIdentity struct {
	ClientID, RequestID uint64
	FirstSeq, FirstRev  uint64
	Acked               uint64 // the writes acknowledge the numbers up to this one
	KeyOwner            uint64 // see kvdpb.Attempt
}

// NewSharedSequence returns the sequence for one run of a request.
func NewSharedSequence(id SharedIdentity, isRetry bool) *SharedSequence {
	return &SharedSequence{
		RequestID: id.RequestID,
		space: seqSpace{
			clientID:         id.ClientID,
			keyOwner:         id.KeyOwner,
			isShared:         true,
			next:             id.Acked + 1,
			lowestUnfinished: id.Acked + 1,
		},
		firstRev: id.FirstRev,
		next:     id.FirstSeq,
		isRetry:  isRetry,
	}
}

type sharedSequenceKey struct{}

// Bind returns a context whose writes belong to the sequence.
func (s *SharedSequence) Bind(ctx context.Context) context.Context {
	return context.WithValue(ctx, sharedSequenceKey{}, s)
}

// SharedSequenceOf returns the sequence to which ctx is bound, or nil.
func SharedSequenceOf(ctx context.Context) *SharedSequence {
	s, _ := ctx.Value(sharedSequenceKey{}).(*SharedSequence)
	return s
}

// OwnsNext reports whether no other run can have sent a write with the next number.
func (s *SharedSequence) OwnsNext() bool { return s.isOwner && !s.isRetry }

// ReuseLast gives the number of the last write to the next one. That write must have been sent once, and answered without being
// logged. A gap in the recorded numbers would hide the later writes from TakeOver.
func (s *SharedSequence) ReuseLast() { s.next-- }

// SetAnchor records that the last write was redirected. All runs then send the next one to that anchor, so it may go to another slot
// than the others.
func (s *SharedSequence) SetAnchor(ordinal uint32) {
	s.anchor = ordinal
	s.anchorSeq = s.next
}

// Anchor returns the anchor that the next write must have, or 0 if it follows no redirect.
func (s *SharedSequence) Anchor() uint32 {
	if s.anchorSeq != s.next {
		return 0
	}
	return s.anchor
}

// execute makes r.call the next write in the sequence. send makes its attempts.
func (s *SharedSequence) execute(r *Retry, send func() error) error {
	if s.failure != nil {
		return s.failure
	}
	cl := r.call
	cl.seqSpace = &s.space
	cl.seq = s.next
	cl.firstRev = s.firstRev
	cl.write.Seq = cl.seq
	cl.write.Attempt = cl.identity()

	s.rejectedAt = nil
	err := send()
	switch reason := r.lastReason; {
	case err == nil,
		reason == kvdpb.Reason_REASON_CONDITION_FAILED,
		reason == kvdpb.Reason_REASON_NOT_NUMBER,
		reason == kvdpb.Reason_REASON_OUT_OF_BOUNDS,
		reason == kvdpb.Reason_REASON_ANSWER_LOST:
		// The cluster has recorded the outcome.
		s.next++
	case reason == kvdpb.Reason_REASON_ATTEMPT_VOID && s.isOwner:
		return r.cluster.errorFor(kvdpb.Reason_REASON_UNAVAILABLE,
			"a retry with the same idempotency key has superseded this request")
	case reason == kvdpb.Reason_REASON_ATTEMPT_VOID:
		return r.cluster.errorFor(kvdpb.Reason_REASON_ATTEMPT_VOID, RejectedEarlier)
	case decidesOutcome(reason):
		return err
	case r.maybeExecuted:
		s.failure = err
	case s.isIssued() && reason == kvdpb.Reason_REASON_REQUEST_EXPIRED:
		// The error already says that an earlier run may have executed the write, and no lookup could tell more.
	case reason != kvdpb.Reason_REASON_LOCKED:
		return s.confirmRejection(r, err)
	}
	return err
}

func (s *SharedSequence) isIssued() bool { return s.next >= limits.FirstIssuedSeq }

// mayHaveEarlierRun is always true for an issued key, because only the caller could deny it, and a proxy may have repeated its request.
func (s *SharedSequence) mayHaveEarlierRun() bool { return s.isRetry || s.isIssued() }

// confirmRejection returns the error of a write unless an earlier run has an outcome. Nodes check permissions and limits
// before they look for a recorded outcome.
func (s *SharedSequence) confirmRejection(r *Retry, rejection error) error {
	write := r.call.unsettled(r.cluster)
	// No run can release a lock that has ended, or use a key that has expired.
	if r.lastReason != kvdpb.Reason_REASON_NOT_HELD && r.lastReason != kvdpb.Reason_REASON_REQUEST_EXPIRED {
		s.rejectedAt = write.Key
	}
	if !s.mayHaveEarlierRun() {
		return rejection
	}

	resp, err := s.settle(r.Ctx, r.cluster, write.Key, true /* peek */)
	if err != nil {
		cause := fmt.Errorf("%w; the search for an earlier attempt has failed too: %s", rejection, err.Error())
		return r.cluster.errs.NewOutcomeUnknownError(write, cause)
	}
	return s.errorAfterPeek(r.cluster, resp, rejection)
}

// ConfirmUnsent is confirmRejection for a transaction that this run cannot send to its anchor. It skips the attempts whose guards
// have failed, because an earlier run has started over after them.
func (s *SharedSequence) ConfirmUnsent(ctx context.Context, c *Cluster, anchor uint16, cause error) error {
	if s.rejectedAt == nil {
		s.rejectedAt = slot.KeyIn(anchor)
	}
	if !s.mayHaveEarlierRun() {
		return cause
	}
	for {
		resp, err := s.settle(ctx, c, slot.KeyIn(anchor), true /* peek */)
		if err != nil {
			return c.errorFor(kvdpb.Reason_REASON_OUTCOME_UNKNOWN, cause.Error()+" (retry with the same idempotency key)")
		}
		if resp.Result.GetError().GetReason() != kvdpb.Reason_REASON_CONDITION_FAILED {
			return s.errorAfterPeek(c, resp, cause)
		}
		s.next++
	}
}

// errorAfterPeek returns the error of a rejected write, given what the cluster has recorded under its number.
func (s *SharedSequence) errorAfterPeek(c *Cluster, resp *kvdpb.SettleResponse, rejection error) error {
	if resp.Void {
		return rejection
	}

	// A recorded rejection has written nothing, so it must not be reported as executed.
	if recorded := resp.Result.GetError(); recorded != nil {
		s.next++
		s.rejectedAt = nil
		_, err := c.errs.ClassifyNodeError(recorded)
		return err
	}
	message := fmt.Sprintf("the request was executed, but cannot be replayed: %v", rejection)
	return c.errorFor(kvdpb.Reason_REASON_ANSWER_LOST, message)
}

// VoidRejected ensures that no run executes the write that this one has last failed to execute. It returns false if it is too late.
func (s *SharedSequence) VoidRejected(ctx context.Context, c *Cluster) (isVoid bool, err error) {
	if s.rejectedAt == nil {
		return true, nil
	}
	return s.VoidNext(ctx, c, s.rejectedAt)
}

// VoidNext ensures that no run executes the next write, which goes to the key's slot. It returns false if it is too late.
func (s *SharedSequence) VoidNext(ctx context.Context, c *Cluster, key []byte) (isVoid bool, err error) {
	resp, err := s.settle(ctx, c, key, false /* peek */)
	return resp.GetVoid(), err
}

// TakeOver stops the earlier runs, and returns the revision of their last successful write in the key's slot, or 0. This run
// continues after their writes instead of repeating them.
//
// Each number then has one owner: the run that has used or voided the number before it.
func (s *SharedSequence) TakeOver(ctx context.Context, c *Cluster, key []byte) (revision uint64, err error) {
	s.isRetry = s.isRetry || s.isOwner // another run may have started since the last call
	s.isOwner = true
	s.rejectedAt = nil
	for s.isRetry {
		resp, err := s.settle(ctx, c, key, false /* peek */)
		if err != nil {
			return 0, err
		}
		succeeded := !resp.Void && !resp.Otherwise && resp.Result.GetError() == nil
		if succeeded {
			revision = resp.Result.GetRevision()
		}
		s.next++
		s.isRetry = resp.Repeated
		s.FoundOthers = s.FoundOthers || resp.Repeated
	}
	return revision, nil
}

// settle returns the outcome of the next write.
func (s *SharedSequence) settle(
	ctx context.Context, c *Cluster, key []byte, peek bool,
) (resp *kvdpb.SettleResponse, err error) {
	rpc := func(ctx context.Context, conn ShardConn) (_ *kvdpb.ResponseHeader, err error) {
		resp, err = conn.KV.Settle(ctx, &kvdpb.SettleRequest{
			Header:   conn.Header,
			ClientId: s.space.clientID,
			KeyOwner: s.space.keyOwner,
			Seq:      s.next,
			FirstRev: s.firstRev,
			Key:      key,
			Peek:     peek,
		})
		return resp.GetHeader(), err
	}
	err = c.RunOnLeader(ctx, c.Era(), slot.Of(key), nil /* pinned */, rpc)
	return resp, err
}

// errorFor returns the error that a node would report with this reason.
func (c *Cluster) errorFor(reason kvdpb.Reason, message string) error {
	_, err := c.errs.ClassifyNodeError(&kvdpb.Error{Reason: reason, Message: message})
	return err
}
