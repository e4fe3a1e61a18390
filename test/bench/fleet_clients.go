package main

import (
	"context"
	"errors"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/kvd-io/kvd/client"
)

// fleetClient has the operations of the fleet rows, each as a user of the system's Go client would write it. All reads are
// linearizable.
type fleetClient interface {
	get(ctx context.Context, key string) error
	getMany(ctx context.Context, keys []string) error
	put(ctx context.Context, key string, value []byte) error
	putBoth(ctx context.Context, first, second string, value []byte) error
	// replaceAll puts the keys atomically, on the condition that they all exist.
	replaceAll(ctx context.Context, keys []string, value []byte) error
	// readBoth reads one key after the other, from one snapshot.
	readBoth(ctx context.Context, first, second string) error
	increment(ctx context.Context, key string) error
	transfer(ctx context.Context, from, to string) error
	// scan reads the keys with a prefix, starting at from, and returns their number. A limit of 0 means all.
	scan(ctx context.Context, prefix, from string, limit int) (int, error)
	watch(ctx context.Context, prefix string, onEvent func(value []byte)) error
	Close() error
}

var errMissingKey = errors.New("a key that was loaded is missing")

func connectFleetClient(sys system) (fleetClient, error) {
	if e, ok := sys.(*etcd); ok {
		t, err := e.connect(1, e.endpoints)
		if err != nil {
			return nil, err
		}
		return etcdFleetClient{t.clients[0]}, nil
	}

	c, err := client.New(client.Config{Endpoints: sys.(*kvd).endpoints, Timeout: fleetTimeout})
	return kvdFleetClient{c}, err
}

// addToText adds to a decimal number. The empty value of a missing key counts as 0.
func addToText(value string, delta int64) string { return strconv.FormatInt(atoi(value)+delta, 10) }

type kvdFleetClient struct{ *client.Client }

func (c kvdFleetClient) get(ctx context.Context, key string) error {
	_, err := c.GetWithInfo(ctx, key)
	return err
}

func (c kvdFleetClient) getMany(ctx context.Context, keys []string) error {
	_, err := c.GetMany(ctx, keys)
	return err
}

func (c kvdFleetClient) put(ctx context.Context, key string, value []byte) error {
	_, err := c.Put(ctx, key, value)
	return err
}

func (c kvdFleetClient) putBoth(ctx context.Context, first, second string, value []byte) error {
	_, err := c.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(first, value), client.OpPut(second, value)}})
	return err
}

func (c kvdFleetClient) replaceAll(ctx context.Context, keys []string, value []byte) error {
	var txn client.Txn
	for _, key := range keys {
		txn.If = append(txn.If, client.IfVersion(key, client.Greater, 0))
		txn.Then = append(txn.Then, client.OpPut(key, value))
	}

	res, err := c.Txn(ctx, txn)
	if err == nil && !res.Succeeded {
		return errMissingKey
	}
	return err
}

func (c kvdFleetClient) readBoth(ctx context.Context, first, second string) error {
	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		if _, err := tx.Get(first); err != nil {
			return err
		}
		_, err := tx.Get(second)
		return err
	})
	return err
}

func (c kvdFleetClient) increment(ctx context.Context, key string) error {
	_, err := c.Increment(ctx, key, 1)
	return err
}

func (c kvdFleetClient) transfer(ctx context.Context, from, to string) error {
	add := func(tx *client.Tx, key string, delta int64) error {
		kv, err := tx.Get(key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return tx.Put(key, []byte(addToText(string(kv.Value), delta)))
	}

	_, err := c.Transact(ctx, func(tx *client.Tx) error {
		if err := add(tx, from, -1); err != nil {
			return err
		}
		return add(tx, to, 1)
	})
	return err
}

func (c kvdFleetClient) scan(ctx context.Context, prefix, from string, limit int) (int, error) {
	count := 0
	for _, err := range c.Range(ctx, client.Prefix(prefix), client.From(from), client.Limit(limit)) {
		if err != nil {
			return 0, err
		}
		count++
	}
	return count, nil
}

func (c kvdFleetClient) watch(ctx context.Context, prefix string, onEvent func([]byte)) error {
	for update, err := range c.Watch(ctx, client.Prefix(prefix)) {
		if err != nil {
			return err
		}
		for _, event := range update.Events {
			onEvent(event.KV.Value)
		}
	}
	return ctx.Err()
}

type etcdFleetClient struct{ *clientv3.Client }

func (c etcdFleetClient) get(ctx context.Context, key string) error {
	_, err := c.Get(ctx, key)
	return err
}

func (c etcdFleetClient) getMany(ctx context.Context, keys []string) error {
	var ops []clientv3.Op
	for _, key := range keys {
		ops = append(ops, clientv3.OpGet(key))
	}
	_, err := c.Txn(ctx).Then(ops...).Commit()
	return err
}

func (c etcdFleetClient) put(ctx context.Context, key string, value []byte) error {
	_, err := c.Put(ctx, key, string(value))
	return err
}

func (c etcdFleetClient) putBoth(ctx context.Context, first, second string, value []byte) error {
	_, err := c.Txn(ctx).Then(clientv3.OpPut(first, string(value)), clientv3.OpPut(second, string(value))).Commit()
	return err
}

func (c etcdFleetClient) replaceAll(ctx context.Context, keys []string, value []byte) error {
	var compares []clientv3.Cmp
	var puts []clientv3.Op
	for _, key := range keys {
		compares = append(compares, clientv3.Compare(clientv3.Version(key), ">", 0))
		puts = append(puts, clientv3.OpPut(key, string(value)))
	}

	resp, err := c.Txn(ctx).If(compares...).Then(puts...).Commit()
	if err == nil && !resp.Succeeded {
		return errMissingKey
	}
	return err
}

// readBoth reads the second key at the revision of the first, which is cheaper than etcd's STM.
func (c etcdFleetClient) readBoth(ctx context.Context, first, second string) error {
	resp, err := c.Get(ctx, first)
	if err != nil {
		return err
	}
	_, err = c.Get(ctx, second, clientv3.WithRev(resp.Header.Revision))
	return err
}

// increment uses etcd's STM, because etcd has no such request.
func (c etcdFleetClient) increment(ctx context.Context, key string) error {
	_, err := concurrency.NewSTM(c.Client, func(stm concurrency.STM) error {
		stm.Put(key, addToText(stm.Get(key), 1))
		return nil
	}, concurrency.WithAbortContext(ctx))
	return err
}

func (c etcdFleetClient) transfer(ctx context.Context, from, to string) error {
	_, err := concurrency.NewSTM(c.Client, func(stm concurrency.STM) error {
		stm.Put(from, addToText(stm.Get(from), -1))
		stm.Put(to, addToText(stm.Get(to), 1))
		return nil
	}, concurrency.WithAbortContext(ctx), concurrency.WithPrefetch(from, to))
	return err
}

func (c etcdFleetClient) scan(ctx context.Context, prefix, from string, limit int) (int, error) {
	resp, err := c.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)), clientv3.WithLimit(int64(limit)))
	if err != nil {
		return 0, err
	}
	return len(resp.Kvs), nil
}

func (c etcdFleetClient) watch(ctx context.Context, prefix string, onEvent func([]byte)) error {
	for resp := range c.Watch(ctx, prefix, clientv3.WithPrefix()) {
		if err := resp.Err(); err != nil {
			return err
		}
		for _, event := range resp.Events {
			onEvent(event.Kv.Value)
		}
	}
	return ctx.Err()
}
