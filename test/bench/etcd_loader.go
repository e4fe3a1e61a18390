package main

import (
	"context"
	"errors"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// etcdTxnOps is the largest number of operations in a transaction that etcd allows by default.
	etcdTxnOps = 128
	// etcdLoaders is the number of concurrent transactions.
	etcdLoaders = 16
)

// etcdLoader groups concurrent puts into transactions, which is several times as fast as single puts. The keys of
// concurrent puts must differ. It only loads keys before a measurement.
type etcdLoader struct {
	bench.Target
	client *clientv3.Client
	queue  chan etcdPut
	done   chan struct{}
	wg     sync.WaitGroup
}

type etcdPut struct {
	ctx  context.Context //nolint:containedctx // the context of the waiting call
	op   clientv3.Op
	errs chan error
}

func newEtcdLoader(t *etcdTarget) *etcdLoader {
	l := &etcdLoader{Target: t, client: t.clients[0], queue: make(chan etcdPut, etcdTxnOps), done: make(chan struct{})}
	for range etcdLoaders {
		l.wg.Go(l.run)
	}
	return l
}

func (l *etcdLoader) Put(ctx context.Context, key string, value []byte) error {
	put := etcdPut{ctx: ctx, op: clientv3.OpPut(key, string(value)), errs: make(chan error, 1)}
	select {
	case l.queue <- put:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-put.errs:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (l *etcdLoader) run() {
	for {
		select {
		case <-l.done:
			return
		case first := <-l.queue:
			l.commit(l.gather(first))
		}
	}
}

func (l *etcdLoader) gather(first etcdPut) []etcdPut {
	puts := []etcdPut{first}
	for len(puts) < etcdTxnOps {
		select {
		case p := <-l.queue:
			puts = append(puts, p)
		default:
			return puts
		}
	}
	return puts
}

func (l *etcdLoader) commit(puts []etcdPut) {
	ops := make([]clientv3.Op, len(puts))
	for i, p := range puts {
		ops[i] = p.op
	}
	_, err := l.client.Txn(puts[0].ctx).Then(ops...).Commit()
	// With large values, a slow disk can make etcd unavailable for a while. It is safe to retry a put.
	for unavailable := (rpctypes.EtcdError{}); errors.As(err, &unavailable) && unavailable.Code() == codes.Unavailable; {
		_, err = l.client.Txn(puts[0].ctx).Then(ops...).Commit()
	}
	for _, p := range puts {
		p.errs <- err
	}
}

func (l *etcdLoader) close() {
	close(l.done)
	l.wg.Wait()
}
