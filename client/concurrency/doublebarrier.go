package concurrency

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// In the simple version of the protocol, Enter writes the participant's key and counts the barrier's keys at that revision. It
// then updates the count from watch events until the barrier is full. Leave deletes the key, and waits in the same way for a
// count of zero. With two participants:
//
//	revision 10: A enters  count 1
//	revision 11: B enters  count 2, so the barrier opens
//	revision 12: B leaves  count 1
//
// If A polled the count at revision 12, it would wait forever. Replaying the events shows it revision 11.
//
// That sends each participant an event for every other one, so it is only the fallback; see doublebarrierwait.go.
//
// The same race affects an Enter that is canceled. If A gives up before it has seen revision 11, B has already counted it. So
// undoEnter proceeds as follows:
//
//  1. If the outcome of the write is unknown, settle it: find out whether it was executed, and prevent a later execution.
//  2. Replay the events up to the current revision. If the barrier was ever full, Enter succeeds after all.
//  3. Otherwise delete the key, provided that the barrier's keys are unchanged. If they have changed, return to step 2.
//
// If a step fails, the session removes the key in the background.

// DoubleBarrier synchronizes the start and the end of a computation among a fixed number of participants. Each participant
// that has entered is represented by a key whose {tag} is the barrier's name.
type DoubleBarrier struct {
	session *Session
	prefix  string // common prefix of all participants' keys
	key     string // this participant's key
	size    int    // number of participants
}

// DoubleBarrier returns the double barrier with the given name, for one of n participants. After all have left, it can
// be used again.
func (s *Session) DoubleBarrier(name string, n int) DoubleBarrier {
	b := DoubleBarrier{session: s, prefix: "barrier/{" + name + "}/", size: n}
	owner := strings.ReplaceAll(s.owner, nestedMark, "}-")
	b.key = fmt.Sprintf("%s%016x-%s", b.groupPrefix(), rand.Uint64(), owner)
	return b
}

// nestedMark is part of the keys that have a barrier's prefix, but belong to a barrier with a longer name, such as
// "a}/b" for the barrier "a".
const nestedMark = "}/"

// enterUndoTimeout bounds how long a failed Enter waits for its key to be removed.
const enterUndoTimeout = time.Second

// countProgressInterval is how often the revision of an unchanged count advances, so that an undo does not start from a
// compacted revision.
const countProgressInterval = 10 * time.Second

// noRevisionLimit makes advanceCount wait for future events.
const noRevisionLimit = math.MaxUint64

// participantCount is the number of participants at a revision.
type participantCount struct {
	isKnown       bool // entered and keyCount are valid; see recount
	entered       int
	keyCount      int // all keys with the prefix, including those of nested barriers (see nestedMark)
	revision      uint64
	startRevision uint64 // revision of the caller's own write, or 0 before the first count
}

// Enter blocks until all participants have entered.
//
// If Enter fails, the participant has not entered and is not counted. If the barrier has opened in the meantime, Enter
// succeeds instead. Resolving this race can take up to a second after ctx is done; if it cannot be resolved, the error
// also matches client.ErrOutcomeUnknown. Other errors: client.ErrInvalid, ErrSessionLost, ErrSessionClosed, and
// ctx.Err().
//
// If another participant both enters and calls Leave while the race is being resolved, Enter succeeds, but the Leave calls of
// the others may not wait for this participant.
func (b DoubleBarrier) Enter(ctx context.Context) error {
	if b.size < 1 {
		return fmt.Errorf("barrier: %w: %d participants, must be at least 1", client.ErrInvalid, b.size)
	}

	s := b.session
	if err := s.beginCall(); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	defer s.calls.leave()

	if err := s.client.Internal().CheckScope(ctx); err != nil {
		return fmt.Errorf("barrier: %w", err)
	}
	lease, err := s.Lease(ctx)
	if err != nil {
		return fmt.Errorf("barrier: %w", err)
	}

	// The value identifies this call's write even after the cluster has forgotten its outcome.
	enterID := fmt.Appendf(nil, "%016x", rand.Uint64())
	count, err := b.enterAndWait(ctx, enterID, lease)
	if err != nil {
		err = b.undoEnter(enterID, count, err)
	}
	if err == nil {
		s.recordEntered(b)
	}
	return err
}

// Leave waits until all participants have left or died. Errors: ErrNotEntered if the session has not entered the
// barrier, ErrSessionLost, ErrSessionClosed, and any error from client.Txn.
func (b DoubleBarrier) Leave(ctx context.Context) error {
	key, ok := b.session.participantFor(b)
	if !ok {
		return fmt.Errorf("barrier: %w", ErrNotEntered)
	}
	// The others wait for this participant, whether or not it still holds a lock.
	err := b.leaveAndWait(client.Unfenced(ctx), key)
	if err == nil {
		b.session.recordLeft(key)
	}
	return err
}

func (b DoubleBarrier) isFull(entered int) bool { return entered >= b.size }

// countUntil waits until enough returns true for the number of participants at count.revision or later. The latest
// number is not sufficient, because the first participants may already have moved on.
func (b DoubleBarrier) countUntil(ctx context.Context, count *participantCount, enough func(entered int) bool) error {
	if err := b.recount(ctx, count); err != nil {
		return fmt.Errorf("barrier: %w", errors.Join(context.Cause(ctx), err))
	}
	_, err := b.advanceCount(ctx, count, noRevisionLimit, enough)
	return err
}

// add adjusts the count by n for a key that was created (1) or deleted (-1).
func (c *participantCount) add(b DoubleBarrier, key string, n int) {
	c.keyCount += n
	if !strings.Contains(key[len(b.prefix):], nestedMark) {
		c.entered += n
	}
}

// apply adjusts the count for a watch event. Overwriting an existing key changes nothing.
func (c *participantCount) apply(b DoubleBarrier, ev *client.Event) {
	switch {
	case ev.Deleted:
		c.add(b, ev.KV.Key, -1)
	case ev.KV.Version == 1:
		c.add(b, ev.KV.Key, 1)
	}
}

// advanceCount applies events to the count until enough returns true for a number of participants, or until the count has
// reached the revision upTo. It reports whether there were enough.
func (b DoubleBarrier) advanceCount(
	ctx context.Context, count *participantCount, upTo uint64, enough func(entered int) bool,
) (reached bool, err error) {
	reached = enough(count.entered)
	if reached || count.revision >= upTo {
		return reached, nil
	}

	var progress client.ProgressRequester
	if upTo != noRevisionLimit {
		progress.UpTo(upTo)
	}
	updates := b.session.client.Watch(ctx, client.Prefix(b.prefix), client.FromRevision(count.revision+1),
		client.Progress(countProgressInterval), client.WithProgressRequester(&progress))
	for update, err := range updates {
		if err != nil {
			return false, fmt.Errorf("barrier: %w", errors.Join(context.Cause(ctx), err))
		}
		for _, ev := range update.Events {
			if ev.KV.ModRevision <= upTo {
				count.apply(b, ev)
			}
			reached = reached || enough(count.entered)
		}

		count.revision = min(update.Revision, upTo)
		if reached || count.revision == upTo {
			return reached, nil
		}
	}
	return false, context.Cause(ctx)
}

// undoEnter undoes an Enter that has failed, and returns the error for its caller, or nil if the participant has
// entered together with the others. enterErr is the error with which Enter failed.
func (b DoubleBarrier) undoEnter(enterID []byte, count participantCount, enterErr error) error {
	s := b.session
	var unknown *client.OutcomeUnknownError
	errors.As(enterErr, &unknown)
	nothingWritten := unknown == nil && count.startRevision == 0
	if nothingWritten || errors.Is(s.Err(), ErrSessionLost) {
		return enterErr // no key was written, or the key is deleted with the session
	}

	ctx, cancel := context.WithTimeout(s.background, enterUndoTimeout)
	defer cancel()
	undoLater := func(err error) error {
		s.cleanUp(b.removeLater(enterID, unknown))
		return fmt.Errorf("%w: %w", client.ErrOutcomeUnknown, errors.Join(enterErr, err))
	}

	if unknown != nil {
		settled, err := unknown.Settle(ctx)
		if err != nil {
			return undoLater(err)
		}
		enterErr = fmt.Errorf("barrier: %w", unknown.Cause)
		unknown = nil
		if !settled.Executed {
			return enterErr
		}
		count.revision = settled.Revision
		count.startRevision = settled.Revision
	}
	if !count.isKnown {
		if err := b.recount(ctx, &count); err != nil {
			return undoLater(err)
		}
	}

	entered, err := b.removeUnlessEntered(ctx, &count)
	switch {
	case err != nil:
		return undoLater(err)
	case entered:
		return nil
	}
	return enterErr
}

// recount counts the participants at the revision of count.
func (b DoubleBarrier) recount(ctx context.Context, count *participantCount) error {
	count.entered = 0
	count.keyCount = 0
	keys := b.session.client.Range(ctx, client.Prefix(b.prefix), client.KeysOnly(), client.AtRevision(count.revision))
	for kv, err := range keys {
		if err != nil {
			return err
		}
		count.add(b, kv.Key, 1)
	}
	count.isKnown = true
	return nil
}

// removeUnlessEntered removes the participant, unless all participants were present at some revision.
//
// The compare misses a participant that has entered and left since the count, so only the events are conclusive. They are
// read before the removal, so that the key remains for the Leave of the others, and again up to the removal.
func (b DoubleBarrier) removeUnlessEntered(ctx context.Context, count *participantCount) (entered bool, err error) {
	res, err := b.session.client.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet(b.key)}})
	if err != nil {
		return false, err
	}

	removed := false
	for {
		entered, err = b.advanceCount(ctx, count, res.Revision, b.isFull)
		if err != nil || entered || removed {
			return entered, err
		}

		unchanged := client.IfNoneNewer(count.revision, client.Prefix(b.prefix)).Exactly(uint64(count.keyCount))
		res, err = b.session.client.Txn(ctx, client.Txn{
			If:   []client.Compare{unchanged},
			Then: []client.Op{client.OpDelete(b.key)},
		})
		if err != nil {
			return false, err
		}
		removed = res.Succeeded
	}
}

// removeLater returns a function for Session.cleanUp that removes the key written by one call of Enter. unknown is set if
// that write may still be executed. If the participant has entered again since, its new key remains.
func (b DoubleBarrier) removeLater(enterID []byte, unknown *client.OutcomeUnknownError) func(context.Context) error {
	return func(ctx context.Context) error {
		if unknown != nil {
			// An expired write may have been executed, but cannot be executed later.
			if _, err := unknown.Settle(ctx); err != nil && !errors.Is(err, client.ErrRequestExpired) {
				return err
			}
			unknown = nil
		}

		_, err := b.session.client.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfValue(b.key, client.Equal, enterID)},
			Then: []client.Op{client.OpDelete(b.key)},
		})
		return err
	}
}

// participant is a participant of a double barrier in this session.
type participant struct {
	prefix    string // the barrier's key prefix
	leaverKey string // key of the DoubleBarrier whose Leave is removing it, if any
}

// recordEntered records that the session has entered the barrier.
func (s *Session) recordEntered(b DoubleBarrier) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.participants[b.key] = participant{prefix: b.prefix}
}

// participantFor returns the key of the participant that b.Leave removes: its own, or one that the session has
// entered with another DoubleBarrier of the same name.
func (s *Session) participantFor(b DoubleBarrier) (key string, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// The highest rank wins, and the lowest key breaks ties. Rank 0 is not eligible.
	rank := func(k string, p participant) int {
		switch {
		case p.prefix != b.prefix:
			return 0
		case k == b.key:
			return 4
		case p.leaverKey == b.key: // Leave is called again after an error
			return 3
		case p.leaverKey == "":
			return 2
		}
		return 1
	}

	best := 0
	for k, p := range s.participants {
		r := rank(k, p)
		winsTie := r == best && r > 0 && k < key
		if r > best || winsTie {
			key = k
			best = r
		}
	}
	if best > 0 {
		s.participants[key] = participant{prefix: b.prefix, leaverKey: b.key}
	}
	return key, best > 0
}

// recordLeft records that a participant has left.
func (s *Session) recordLeft(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.participants, key)
}
