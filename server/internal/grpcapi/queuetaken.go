package grpcapi

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// The response to a take comes from the history, so that a retry gets the same one.

// readTaken reserves the memory for the response that collect reads. Its errors say that the take was executed.
func readTaken(
	ctx context.Context, limit *responseLimit, collect func() (resp *kvdpb.QueueTakeResponse, size int, err error),
) (*kvdpb.QueueTakeResponse, error) {
	resp, err := addResult(ctx, limit, collect)
	switch {
	case errors.Is(err, store.ErrCompacted):
		return nil, takenAnswerLost("the result has since been compacted")
	case errors.Is(err, errTakeScattered):
		return nil, takenAnswerLost(err.Error())
	case errors.Is(err, memory.ErrOverloaded):
		return nil, errResponseFull // "overloaded" would claim that the take was not executed
	case err != nil:
		return nil, fmt.Errorf("%w: the messages were taken, but reading them failed: %w", shard.ErrOutcomeUnknown, err)
	}
	return resp, nil
}

func takenAnswerLost(cause string) error {
	return apierr.Errorf(kvdpb.Reason_REASON_ANSWER_LOST, "messages were taken, but %s: they are delivered again after their visibility timeout", cause)
}

// collectTaken reads the messages that some queues have delivered at the revision of a take. See store.ChangesOptions for slots.
func collectTaken(
	ctx context.Context, st *store.Store, slots *slot.Set, isServed func(queue.Prefix) bool, req *kvdpb.QueueTakeRequest, out *fsm.Outcome,
) (resp *kvdpb.QueueTakeResponse, size int, _ error) {
	page, err := st.Changes(ctx, store.ChangesOptions{
		AfterRevision: out.Revision - 1,
		UpToRevision:  out.Revision,
		Slots:         slots,
		Select:        func(key []byte, deleted bool) (want, prev bool) { return !deleted && queue.MayBeTaken(key), false },
	})
	if err != nil {
		return nil, 0, err
	}

	resp = new(kvdpb.QueueTakeResponse)
	for _, c := range page.Changes {
		key := string(c.Key)
		prefix, state, _ := queue.StateOf(key)
		if state != queue.StateTaken || !isServed(prefix) {
			continue
		}
		// A cross-shard transaction can commit another message at the same revision.
		m, ok := prefix.Parse(queue.Entry{Key: key, Value: c.Value})
		if _, isOwn := prefix.OwnTimer(m.ID); !ok || !isOwn {
			continue
		}

		delivered, err := describeTaken(ctx, st, prefix, &m, out, int(req.MaxAttempts))
		if err != nil {
			return nil, 0, err
		}
		if req.Set != nil {
			delivered.Queue = []byte(prefix.Name())
		}
		resp.Messages = append(resp.Messages, delivered)
		size += versionOverheadBytes + len(m.ID) + len(m.Payload) + len(delivered.Name) + len(delivered.Reason) + len(delivered.Queue)
	}
	return resp, size, nil
}

// describeTaken adds its records to a message that a take has delivered.
func describeTaken(
	ctx context.Context, st *store.Store, prefix queue.Prefix, m *queue.Message, out *fsm.Outcome, maxAttempts int,
) (*kvdpb.QueueMessage, error) {
	var readErr error
	read := func(key string, revision uint64) (value []byte) {
		if key == "" || readErr != nil {
			return nil
		}
		var v store.Version
		v, _, readErr = st.Get(ctx, []byte(key), revision)
		return v.Value
	}

	keys := prefix.DetailsOf(m.ID, int(out.DeletedCount), maxAttempts)
	described := &kvdpb.QueueMessage{Id: m.ID, Value: m.Payload, Attempts: uint32(m.Attempts)}
	described.Name = read(keys.Name, out.Revision)
	described.Reason = []byte(queue.DecodeFailure(read(keys.LastError, out.Revision)).Reason)
	described.Alone = len(read(keys.Expired, out.Revision-1)) > 0
	return described, readErr
}
