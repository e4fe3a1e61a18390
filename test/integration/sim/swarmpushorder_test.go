package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	pushOrder           = "push-order"
	pathPushesAfterMove = "transactional pushes on both sides of a slot move"

	orderedQueuesPerClient = 4
)

var _ = registerFeatures(feature{name: pushOrder, percent: 20, paths: []string{pathPushesAfterMove}, start: startPushOrder})

// orderedQueue has one producer, and no consumer.
type orderedQueue struct {
	name   string
	pushed []string        // the values whose pushes have succeeded, in order
	shards map[uint32]bool // the owners of its slot after these pushes
}

// startPushOrder pushes in all forms of transactions, one after the other. At the end, the messages must be in that order.
func startPushOrder(s *swarm) {
	queues := make([]orderedQueue, clientsPerWorkload*orderedQueuesPerClient)
	for i := range queues {
		queues[i] = orderedQueue{name: fmt.Sprint(pushOrder, i), shards: make(map[uint32]bool)}
	}

	s.runClients(pushOrder, clientsPerWorkload, func(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
		own := queues[number*orderedQueuesPerClient:][:orderedQueuesPerClient]
		for i := 0; sleepFor(ctx, durationBelow(rng, s.paced(500*time.Millisecond))); i++ {
			// The second push follows immediately, while the first may still be unresolved.
			q := &own[rng.IntN(len(own))]
			for _, id := range []string{fmt.Sprint(i, "a"), fmt.Sprint(i, "b")} {
				s.recorder.RecordCall(pushOrder, number, history.CallPush, q.push(ctx, s, cl, rng, id))
			}
		}
	})

	s.atEnd(cleanupPhase, func(ctx context.Context, cl *client.Client) (err error) {
		session := openSession(s.t, cl)
		defer session.Close(ctx)
		for _, q := range queues {
			err = errors.Join(err, checkPushOrder(ctx, cl, q.name, q.pushed), errorOf(session.Queue(q.name).Purge(ctx)))
			if len(q.shards) > 1 {
				s.reached(pathPushesAfterMove)
			}
		}
		return err
	})
}

func (q *orderedQueue) push(ctx context.Context, s *swarm, cl *client.Client, rng *rand.Rand, id string) error {
	ctx, cancel := context.WithTimeout(ctx, s.callTimeout())
	defer cancel()
	// The sequence numbers of a new session say nothing about the order.
	session := openSession(s.t, cl)
	defer session.Close(ctx)

	values := []string{id + "1", id + "2"}
	otherKey := fmt.Sprint(q.name, "-", rng.IntN(4))
	if err := oneOf(rng, pushForms...)(ctx, cl, session.Queue(q.name), otherKey, values...); err != nil {
		return err
	}
	q.pushed = append(q.pushed, values...)

	if m, err := s.admin.Admin().ClusterMap(ctx); err == nil {
		slotID, _ := queue.PrefixOf(q.name).Slot()
		q.shards[m.Owners[slotID]] = true
	}
	return nil
}
