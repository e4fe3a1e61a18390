package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	selections   = "selections"
	largeDeletes = "large-deletes"

	pathNewerKeySpared = "a large delete spared a newer key"

	// selectedKeys is the number of the user's keys that each round of selections writes.
	selectedKeys = 6
)

var _ = registerFeatures(
	feature{name: selections, percent: 30, start: startSelections},
	feature{
		name:     largeDeletes,
		percent:  15,
		uses:     history.DiskSpace,
		disturbs: smallKeyspace,
		paths:    []string{pathNewerKeySpared},
		start:    startLargeDeletes,
	},
)

// startSelections fills and deletes a range that has reserved keys among the user's. Reads must see all of the user's keys or none,
// and no delete may take a reserved one.
func startSelections(s *swarm) {
	const prefix = "queue/selections/"
	reservedKey := func(number int) string { return fmt.Sprintf("%s3/{%d}/kept", prefix, number) }

	s.runClients(selections, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		hasReservedKey := false
		for sleepFor(ctx, durationBelow(rng, s.paced(2*time.Second))) {
			callCtx := s.deadline(5 * time.Second)
			var seen uint64
			var err error
			switch rng.IntN(4) {
			case 0:
				fill := client.Txn{Then: []client.Op{client.OpPut(reservedKey(number), nil, client.AllowReserved())}}
				for i := range selectedKeys {
					fill.Then = append(fill.Then, client.OpPut(fmt.Sprint(prefix, i), nil))
				}
				_, err = cl.Txn(callCtx, fill)
				hasReservedKey = hasReservedKey || err == nil
			case 1:
				var res client.DeleteResult
				res, err = cl.DeletePrefix(callCtx, prefix)
				seen = res.Deleted
			default:
				var res client.CountResult
				res, err = cl.Count(callCtx, client.Prefix(prefix))
				seen = res.Count
			}
			s.recorder.RecordCall(selections, number, history.CallPut, err)

			if err == nil && seen != 0 && seen != selectedKeys {
				s.report(fmt.Errorf("a selection of %s took %d keys, want 0 or %d", prefix, seen, selectedKeys))
			}
			if _, err := cl.Get(callCtx, reservedKey(number)); hasReservedKey && errors.Is(err, client.ErrNotFound) {
				s.report(fmt.Errorf("a selection of %s took the reserved key %s", prefix, reservedKey(number)))
			}
		}
	})
}

const largeDeletePrefix = "{large-deletes}/"

// startLargeDeletes runs one large delete. Another client keeps writing to the same slot, and must make progress.
func startLargeDeletes(s *swarm) {
	deleter := s.connect("large-deleter")
	s.runClients(largeDeletes, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		if number == 0 {
			s.checkLargeDelete(ctx, cl, deleter, rng)
			return
		}
		for sleepFor(ctx, time.Second) {
			s.recorder.RecordCall("large-deletes-neighbor", number, history.CallPut, errorOf(cl.Put(s.deadline(3*time.Second), "{large-deletes}other", nil)))
		}
	})
	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) error {
		if !s.wasActive(largeDeletes) { // a fault or the end of the run has interrupted it
			s.checkLargeDelete(ctx, cl, deleter, s.random(largeDeletes))
		}
		return errorOf(cl.DeletePrefix(s.deadline(recoverTimeout), largeDeletePrefix))
	})
}

// checkLargeDelete deletes a range that needs batches, and rewrites its last key after the first batch. That key must survive.
func (s *swarm) checkLargeDelete(ctx context.Context, cl, deleter *client.Client, rng *rand.Rand) {
	const keys = client.MaxTxnKeys + 1
	began := time.Now()
	key := func(i int) string { return fmt.Sprintf("%s%05d", largeDeletePrefix, i) }
	for next := 0; next < keys; {
		var fill client.Txn
		for i := next; i < min(next+1000, keys); i++ {
			fill.Then = append(fill.Then, client.OpPut(key(i), nil, client.AllowReserved()))
		}
		_, err := cl.Txn(s.deadline(10*time.Second), fill)
		if err == nil {
			next += len(fill.Then)
		}
		// A fill that may still arrive would be newer than the delete.
		if errors.Is(err, client.ErrOutcomeUnknown) || !sleepFor(ctx, durationBelow(rng, min(s.faultTime/10, 3*time.Second))) {
			return
		}
	}

	deleted := make(chan error, 1)
	deleteCtx := s.deadline(20 * time.Second)
	go func() { deleted <- errorOf(deleter.DeletePrefix(deleteCtx, largeDeletePrefix)) }()
	var err error
	for len(deleted) == 0 && !errors.Is(err, client.ErrNotFound) {
		time.Sleep(5 * time.Millisecond)
		_, err = cl.Get(deleteCtx, key(0))
	}
	hasBegun := errors.Is(err, client.ErrNotFound)
	isUnderWay := len(deleted) == 0
	_, putErr := cl.Put(deleteCtx, key(keys-1), nil, client.AllowReserved())
	if deleteErr := <-deleted; !hasBegun || putErr != nil || deleteErr != nil {
		return
	}

	left, err := listKeys(s.deadline(5*time.Second), cl, largeDeletePrefix)
	if err == nil && (len(left) != 1 || left[0] != key(keys-1)) {
		s.report(fmt.Errorf("a large delete has left %d keys, want only the newer one", len(left)))
	}
	if err == nil {
		s.activeSince(largeDeletes, began)
	}
	if err == nil && isUnderWay {
		s.reached(pathNewerKeySpared)
	}
}
