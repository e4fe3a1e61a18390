package twophase

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// preparedAttempts are the attempts of a batch whose parts are all prepared.
type preparedAttempts struct {
	txns        []*batchedTxn
	maxRevision uint64 // the decisions must be logged above it
	// nextWaveEnded is set if the decisions can wait for the entry that the next wave causes on this shard.
	nextWaveEnded <-chan struct{}
}

// roundResult is a participant's response to the prepares of a batch. After an error, it may have prepared any of them.
type roundResult struct {
	replies []*peerpb.PrepareReply // one for each attempt
	err     error
}

// prepareAttempts returns the attempts that all participants have prepared. It ends the others.
func (b *batch) prepareAttempts(ctx context.Context, txns []*batchedTxn) (prepared preparedAttempts) {
	start := time.Now()
	results, wave := b.sendPrepares(ctx, txns)
	prepared.nextWaveEnded = wave.nextEnded

	var aborts []*resolution
	for i, txn := range txns {
		maxRevision, err := txn.countVotes(results, i)
		if err != nil {
			// If a delayed duplicate of a round creates an intent after all, the participant's sweep finds it.
			if txn.mayHaveIntents {
				aborts = append(aborts, newResolution(txn.decision.Id, nil /* out */, txn.Txn))
			}
			b.endAttempt(ctx, txn, nil /* out */, err)
			continue
		}

		if b.route.isOrdered() {
			txn.decision.Revision = wave.firstRevision + uint64(i)
			invariant.Check(wave.order == b.route.order, "T9: the revision is from the sequencer that the intents name")
			invariant.Check(txn.decision.Revision > maxRevision, "T7: the commit revision is above all prepares")
		}
		prepared.maxRevision = max(prepared.maxRevision, maxRevision, txn.decision.Revision)
		prepared.txns = append(prepared.txns, txn)
	}

	if len(aborts) > 0 {
		b.resolver.enqueue(b.participants, aborts...)
	}
	b.metrics.observePhase(phasePrepare, start, len(prepared.txns))
	return prepared
}

// sendPrepares returns the result of each participant. What a wave has not prepared goes to the participant directly.
func (b *batch) sendPrepares(ctx context.Context, txns []*batchedTxn) (results []roundResult, wave waveResult) {
	results = make([]roundResult, len(b.participants))
	calls := make([]*prepareCall, len(b.participants))
	for i, shard := range b.participants {
		calls[i], results[i].err = b.prepareCallFor(shard, txns)
		if results[i].err != nil {
			return results[i : i+1], wave
		}
	}

	if b.route.waves != nil {
		wave = b.route.prepare(ctx, b.participants, calls)
	}

	var missing []int
	for i := range results {
		switch {
		case wave.replies != nil && len(wave.replies[i]) > 0:
			results[i].replies = wave.replies[i]
		case b.route.isOrdered():
			// The sequencer has assigned the revisions before this part was prepared.
			results[i].err = errRetryAlone
			b.missedWave = true
		default:
			missing = append(missing, i)
		}
	}
	if len(missing) == 0 {
		return results, wave
	}

	// Even if the direct prepares are blocked, their copies in the wave may still arrive and succeed.
	for _, txn := range txns {
		txn.mayHaveIntents = b.route.waves != nil
	}

	// The last round uses this goroutine.
	var rounds sync.WaitGroup
	for k, i := range missing {
		send := func() { results[i].replies, results[i].err = b.resolver.prepare(ctx, b.participants[i], calls[i]) }
		if k < len(missing)-1 {
			rounds.Go(send)
		} else {
			send()
		}
	}
	rounds.Wait()
	return results, waveResult{}
}

// prepareCallFor returns the prepares for one participant.
func (b *batch) prepareCallFor(shard uint32, txns []*batchedTxn) (*prepareCall, error) {
	commands := make([]*logpb.Command, len(txns))
	clientLatches := make([]uint64, len(txns))
	for i, txn := range txns {
		part := txn.Parts[shard]
		if b.route.isOrdered() {
			part = &logpb.Txn{Then: part.Then, Layout: part.Layout} // without the anchor's Slot
		}
		commands[i] = &logpb.Command{Op: &logpb.Command_Prepare{Prepare: &logpb.Prepare{
			Id:    txn.decision.Id,
			Floor: txn.floor,
			Age:   txn.age.PB(),
			Txn:   part,
			Order: b.route.order,
		}}}
		clientLatches[i] = txn.ClientLatch
	}
	return newPrepareCall(commands, clientLatches)
}

// countVotes records the participants' replies to the attempt at an index. It returns the highest revision at which a part was
// prepared, or how to continue if one was not.
func (txn *batchedTxn) countVotes(results []roundResult, index int) (maxRevision uint64, err error) {
	for _, result := range results {
		partErr := result.err
		if partErr == nil {
			reply := result.replies[index]
			partErr = roundError(reply)
			maxRevision = max(maxRevision, reply.Revision)
			txn.decision.CompareFailed = txn.decision.CompareFailed || fsm.Code(reply.Code) == fsm.ElseExecuted
		}
		txn.mayHaveIntents = txn.mayHaveIntents || partErr == nil || result.err != nil

		// A transaction that has lost one conflict must back off, whatever else has happened.
		if errors.Is(partErr, errDied) {
			err = partErr
		}
		err = cmp.Or(err, partErr)
	}
	return maxRevision, err
}

// roundError returns nil if a round has prepared a part, and otherwise how to retry its transaction.
func roundError(reply *peerpb.PrepareReply) error {
	switch code := fsm.Code(reply.Code); {
	case reply.LostConflict:
		return errDied
	case code == fsm.Blocked:
		return errBlocked
	case !tookEffect(code):
		return errRetryAlone
	}
	return nil
}
