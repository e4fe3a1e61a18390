package bench

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// Client is a Target for a kvd cluster. All goroutines share one client.
type Client struct {
	KV *client.Client
}

var _ SessionOpener = Client{}

// Put implements Target.
func (c Client) Put(ctx context.Context, key string, value []byte) error {
	_, err := c.KV.Put(ctx, key, value)
	return err
}

// Get implements Target.
func (c Client) Get(ctx context.Context, key string) (bool, error) {
	return isFound(c.KV.Get(ctx, key))
}

// GetStale implements Target.
func (c Client) GetStale(ctx context.Context, key string) (bool, error) {
	return isFound(c.KV.Get(ctx, key, client.Stale()))
}

// Transact implements Target.
func (c Client) Transact(ctx context.Context, keys []string, writes int, value []byte) error {
	_, err := c.KV.Transact(ctx, func(tx *client.Tx) error {
		for i, key := range keys {
			if _, err := tx.Get(key); err != nil && !errors.Is(err, client.ErrNotFound) {
				return err
			}
			if i >= writes {
				continue
			}
			if err := tx.Put(key, value); err != nil {
				return err
			}
		}
		return nil
	})
	return err
}

// PutAll implements Target.
func (c Client) PutAll(ctx context.Context, keys []string, value []byte) error {
	txn := client.Txn{Then: make([]client.Op, len(keys))}
	for i, key := range keys {
		txn.Then[i] = client.OpPut(key, value)
	}
	_, err := c.KV.Txn(ctx, txn)
	return err
}

// maxConcurrentDeletes is the concurrency limit of DeleteKeys.
const maxConcurrentDeletes = 1024

// DeleteKeys deletes the keys that earlier runs have written with a prefix. It keeps other keys with that prefix.
func (c Client) DeleteKeys(ctx context.Context, prefix string) (cleaned client.DeleteResult, err error) {
	prefix = cmp.Or(prefix, DefaultPrefix)
	var mu sync.Mutex // guards cleaned
	record := func(res client.DeleteResult, err error) error {
		mu.Lock()
		defer mu.Unlock()
		cleaned.Deleted += res.Deleted
		cleaned.Revision = max(cleaned.Revision, res.Revision)
		return err
	}

	deletes, deleteCtx := errgroup.WithContext(ctx) // after one error, the other deletes would most likely fail, too
	deletes.SetLimit(maxConcurrentDeletes)
	// Benchmark keys continue with a digit, and ':' is the successor of '9'.
	candidates := c.KV.Range(deleteCtx, client.From(prefix+"0"), client.To(prefix+":"), client.KeysOnly())
	for kv, err := range candidates {
		if err != nil {
			deletes.Go(func() error { return err })
			break
		}
		if isKey(kv.Key, prefix) {
			deletes.Go(func() error { return record(c.KV.Delete(deleteCtx, kv.Key)) })
		}
	}

	err = deletes.Wait()
	if err == nil {
		queuePrefix := concurrency.QueuePrefix(QueueName(prefix))
		err = record(c.KV.DeletePrefix(ctx, queuePrefix))
	}
	return cleaned, err
}

func isFound(_ client.KeyValue, err error) (bool, error) {
	if errors.Is(err, client.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// Open implements SessionOpener.
func (c Client) Open(context.Context) (Session, error) {
	s, err := concurrency.NewSession(c.KV)
	if err != nil {
		return nil, err
	}
	return clientSession{s}, nil
}

type clientSession struct{ *concurrency.Session }

func (s clientSession) Lock(ctx context.Context, name string, held func()) error {
	h, err := s.Mutex(name).Lock(ctx)
	if err != nil {
		return err
	}
	held()
	return h.Unlock(ctx)
}

func (s clientSession) KeepAlive(ctx context.Context) error {
	lease, err := s.Lease(ctx)
	if err == nil {
		_, err = s.Client().KeepAlive(ctx, lease)
	}
	return err
}

// Close may take DefaultTimeout to release the locks.
func (s clientSession) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), DefaultTimeout)
	defer cancel()
	return s.Session.Close(ctx)
}

// ClientQueue is a Client with a queue.
type ClientQueue struct {
	Client
	queue *concurrency.Queue
}

var _ Queuer = (*ClientQueue)(nil)

// QueueName returns the name of the queue for a key prefix.
func QueueName(prefix string) string { return prefix + "queue" }

// NewClientQueue returns a ClientQueue.
func NewClientQueue(c Client, name string) *ClientQueue {
	return &ClientQueue{Client: c, queue: concurrency.NewQueue(c.KV, name)}
}

// PushAndPop implements Queuer.
func (q *ClientQueue) PushAndPop(ctx context.Context, message []byte) error {
	if err := q.queue.Push(ctx, message); err != nil {
		return err
	}
	m, err := q.queue.Pop(ctx)
	if err != nil {
		return err
	}
	return q.queue.Ack(ctx, m.ID)
}
