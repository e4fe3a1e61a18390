package twophase

import (
	"bytes"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// A log entry costs about as much as ten commands in it, and no client waits for Resolve or Forget. So both are lazy: they wait
// in the proposer's queue for an entry that is needed anyway.
//
// The anchor still sends a resolve at once. The participant then has all that it needs to end the wait:
//
//   - A write or a prepare that arrives later follows the resolve into the same entry, so the intent does not block it.
//   - A read, a watch or a slot move that meets an intent calls Hurry. So does a write that the intent has blocked.
//   - A resolve is not lazy at all if such a request has come before it.
//
// The participant confirms a resolve only once it is in the log, because a new leader does not have the queue.

// MaxLazyDelay is how long a lazy proposal waits for a log entry that is needed anyway. It is below overdueAfter, so that the
// wait causes no inquiry.
const MaxLazyDelay = 100 * time.Millisecond

// laziness records which intents requests are waiting for.
type laziness struct {
	hurried     notify.Signal
	hurriedUpTo atomic.Uint64 // the resolves of intents up to this revision are not lazy
}

// Hurry ends the laziness for all intents that exist now. It also works on followers.
func (t *Txns) Hurry() {
	newest := t.cfg.Replica.Intents().NewestRevision()
	for {
		old := t.laziness.hurriedUpTo.Load()
		if old >= newest || t.laziness.hurriedUpTo.CompareAndSwap(old, newest) {
			break
		}
	}
	t.laziness.hurried.Notify()
}

// isAwaited reports whether an earlier request may be waiting for one of the resolves.
func (t *Txns) isAwaited(resolves []*logpb.Resolve) bool {
	hurriedUpTo := t.laziness.hurriedUpTo.Load()
	return slices.ContainsFunc(resolves, func(op *logpb.Resolve) bool {
		intent, isPrepared := t.cfg.Replica.Intents().Get(fsm.TxnIDOf(op.Id))
		isHurried := isPrepared && intent.Revision <= hurriedUpTo
		return isHurried || slices.ContainsFunc(intent.Accesses, writesQueue)
	})
}

// writesQueue reports whether an access may wake a queue's consumers, who wait for messages and not for intents.
func writesQueue(a conflict.Access) bool {
	return a.IsWrite && bytes.HasPrefix(a.Start, []byte(queue.Root))
}
