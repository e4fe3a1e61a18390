package sim

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/revision"
)

// consumer is a concurrency.Queue or a releasedConsumer.
type consumer interface {
	TryPop(ctx context.Context) (concurrency.Message, error)
	Ack(ctx context.Context, id string) error
	AckTx(tx *client.Tx, id string) error
	Fail(ctx context.Context, id string, delay time.Duration, reason string) error
	Release(ctx context.Context, id string) error
	Renew(ctx context.Context, id string) error
}

// drawConsumer returns a current consumer of a queue, or in a third of the cases one of release 1.4.
func drawConsumer(rng *rand.Rand, s *concurrency.Session, name string, visibility time.Duration, maxAttempts int) consumer {
	if rng.IntN(3) == 0 {
		return newReleasedConsumer(s.Client(), name, visibility, maxAttempts)
	}
	return s.Queue(name, concurrency.Visibility(visibility), concurrency.MaxAttempts(maxAttempts))
}

// releasedConsumer sends the requests of the Go client of release 1.4, which knows nothing of later records. It must not change with
// the current client. It omits the batching, and the renewal of a slow pop or of a message that shares its timer.
type releasedConsumer struct {
	client      *client.Client
	name        string
	prefix      queue.Prefix
	visibility  time.Duration
	maxAttempts int
}

func newReleasedConsumer(cl *client.Client, name string, visibility time.Duration, maxAttempts int) releasedConsumer {
	return releasedConsumer{client: cl, name: name, prefix: queue.PrefixOf(name), visibility: visibility, maxAttempts: maxAttempts}
}

// TryPop returns a message without a name or a reason.
func (c releasedConsumer) TryPop(ctx context.Context) (concurrency.Message, error) {
	resp, err := c.client.Internal().Take(ctx, c.name, 1, c.visibility+c.visibility/4, uint32(c.maxAttempts), nil /* worker */)
	if len(resp.GetMessages()) == 0 {
		return concurrency.Message{}, cmp.Or(err, concurrency.ErrQueueEmpty)
	}
	m := resp.Messages[0]
	return concurrency.Message{ID: m.Id, Value: m.Value, Attempts: int(m.Attempts), Priority: queue.PriorityOf(queue.PositionOf(m.Id))}, nil
}

// Ack deletes an unnamed message without any condition. For a named one, it first reads the records that it deletes too.
func (c releasedConsumer) Ack(ctx context.Context, id string) error {
	key := c.prefix.TakenKey(id)
	timer, _ := c.prefix.OwnTimer(id)
	if !queue.MayHaveName(id) {
		res, err := c.client.Txn(ctx, client.Txn{Then: []client.Op{client.OpDelete(key), client.OpDelete(timer)}})
		if err == nil && res.Results[0].Count == 0 {
			return cmp.Or(res.Results[0].Err, concurrency.ErrNotTaken)
		}
		return err
	}

	records, err := c.nameRecords(func(key string) (client.KeyValue, error) { return c.client.Get(ctx, key) }, id)
	if err != nil {
		return err
	}
	return c.ifTaken(ctx, id, client.OpDelete(key).AlsoDeleting(append(records, timer)...))
}

// Renew restarts the timer, and blanks its value.
func (c releasedConsumer) Renew(ctx context.Context, id string) error {
	timer, _ := c.prefix.OwnTimer(id)
	return c.ifTaken(ctx, id, client.OpPut(timer, nil /* value */, client.WithTTL(c.visibility), client.AllowReserved()))
}

func (c releasedConsumer) ifTaken(ctx context.Context, id string, op client.Op) error {
	res, err := c.client.Txn(ctx, client.Txn{If: []client.Compare{client.IfExists(c.prefix.TakenKey(id))}, Then: []client.Op{op}})
	if err == nil && !res.Succeeded {
		return concurrency.ErrNotTaken
	}
	return err
}

func (c releasedConsumer) AckTx(tx *client.Tx, id string) error {
	if _, _, err := c.getTaken(tx, id); err != nil {
		return tx.Reject(err)
	}
	return tx.Reject(c.deleteTaken(tx, id, "" /* movedTo */))
}

// Fail keeps a reason only for a dead letter, which loses its name.
func (c releasedConsumer) Fail(ctx context.Context, id string, delay time.Duration, reason string) error {
	position := queue.PositionOf(id)
	_, err := c.client.Transact(ctx, func(tx *client.Tx) error {
		attempts, payload, err := c.getTaken(tx, id)
		if err != nil {
			return err
		}

		key := c.prefix.Key(queue.Waiting, position)
		switch {
		case c.maxAttempts > 0 && attempts >= c.maxAttempts:
			key = c.prefix.Key(queue.Dead, position)
			if reason != "" {
				err = tx.Put(c.prefix.Key(queue.Reasons, position), []byte(reason), client.AllowReserved())
			}
		case delay > 0:
			now := time.Now()
			bucket := queue.DelayedBucket(now.Add(delay), rand.Uint32(), queue.AfterDelay)
			key = c.prefix.Key(queue.Taken, bucket+"/"+queue.WithRevision(position, revision.FromTime(now))+".0")
			err = tx.Put(c.prefix.Key(queue.Timers, bucket), nil /* value */, client.WithTTL(max(delay, client.MinLeaseTTL)), client.AllowReserved())
		}
		return errors.Join(err, c.deleteTaken(tx, id, key), tx.Put(key, queue.Encode(attempts, payload), client.AllowReserved()))
	})
	return err
}

func (c releasedConsumer) Release(ctx context.Context, id string) error {
	key := c.prefix.Key(queue.Waiting, queue.Reissued(queue.PositionOf(id)))
	_, err := c.client.Transact(ctx, func(tx *client.Tx) error {
		attempts, payload, err := c.getTaken(tx, id)
		if err != nil {
			return err
		}
		return errors.Join(c.deleteTaken(tx, id, key), tx.Put(key, queue.Encode(max(attempts-1, 0), payload), client.AllowReserved()))
	})
	return err
}

func (c releasedConsumer) getTaken(tx *client.Tx, id string) (attempts int, payload []byte, err error) {
	kv, err := tx.Get(c.prefix.TakenKey(id))
	if errors.Is(err, client.ErrNotFound) {
		return 0, nil, concurrency.ErrNotTaken
	}
	if err != nil {
		return 0, nil, err
	}
	return queue.Decode(kv.Value)
}

// deleteTaken deletes a message and its timer. Its name follows it to a new key, unless that is empty or a dead letter's.
func (c releasedConsumer) deleteTaken(tx *client.Tx, id, movedTo string) error {
	records, err := c.nameRecords(tx.Get, id)
	if len(records) > 0 && movedTo != "" && !strings.HasPrefix(movedTo, c.prefix.Key(queue.Dead, "")) {
		err = tx.Put(records[0], c.prefix.Location(movedTo), client.AllowReserved())
		records = nil
	}

	timer, _ := c.prefix.OwnTimer(id)
	for _, key := range append(records, timer, c.prefix.TakenKey(id)) {
		err = errors.Join(err, tx.Delete(key))
	}
	return err
}

// nameRecords returns the location key and the name key of a message, if both exist and agree.
func (c releasedConsumer) nameRecords(get func(key string) (client.KeyValue, error), id string) ([]string, error) {
	if !queue.MayHaveName(id) {
		return nil, nil
	}
	name, err := get(c.prefix.NameKey(id))
	var location client.KeyValue
	if err == nil {
		location, err = get(c.prefix.LocationKey(string(name.Value)))
	}
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return nil, err
	}

	if owner, ok := c.prefix.ParseLocation(location.Value); !ok || c.prefix.NameKey(owner.ID) != name.Key {
		return nil, nil
	}
	return []string{location.Key, name.Key}, nil
}
