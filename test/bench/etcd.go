package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/test/harness/proxy"
)

const etcdName = "etcd"

type etcd struct {
	root      string
	processes nodes
	endpoints []string
	clients   int
	proxies   *network
}

func newEtcd(o options, dir string) (*etcd, error) {
	addrs, err := o.ports.take(2 * o.nodes)
	if err != nil {
		return nil, err
	}

	e := &etcd{root: dir, clients: o.etcdClients}
	names := nodeNames("e", o.nodes)
	for _, name := range names {
		e.processes = append(e.processes, &node{
			name: name, binary: o.etcdBinary,
			dataDir: filepath.Join(dir, name), logFile: filepath.Join(dir, name+".log"),
		})
	}

	peers := addrs[o.nodes:]
	advertised, err := o.distance.reach(peers)
	if err != nil {
		return nil, err
	}
	if o.useProxies {
		e.proxies, err = newNetwork(names, func(links *proxy.Links) error {
			advertised, err = sharedLinks(context.Background(), links, names, peers, e.processes)
			return err
		})
		if err != nil {
			return nil, err
		}
	}

	initial := joinPairs(names, advertised, "http://")
	for i, n := range e.processes {
		client := addrs[i]
		n.args = []string{
			"--name", n.name, "--data-dir", n.dataDir,
			"--listen-client-urls", "http://" + client, "--advertise-client-urls", "http://" + client,
			"--listen-peer-urls", "http://" + peers[i], "--initial-advertise-peer-urls", "http://" + advertised[i],
			"--initial-cluster", initial, "--initial-cluster-state", "new",
			"--initial-cluster-token", filepath.Base(dir),
			"--log-level", "warn",
		}
		if o.etcdQuota > 0 {
			n.args = append(n.args, "--quota-backend-bytes", fmt.Sprint(o.etcdQuota))
		}
		e.endpoints = append(e.endpoints, client)
	}

	return e, os.MkdirAll(dir, 0o700)
}

func (e *etcd) name() string  { return etcdName }
func (e *etcd) nodes() nodes  { return e.processes }
func (e *etcd) dir() string   { return e.root }
func (e *etcd) net() *network { return e.proxies }

func (e *etcd) ready(ctx context.Context) error {
	for i := range e.endpoints {
		t, err := e.connect(1, e.endpoints[i:i+1])
		if err != nil {
			return err
		}
		err = t.Put(ctx, "ready", []byte("yes"))
		err = errors.Join(err, t.close())
		if err != nil {
			return err
		}
	}
	return nil
}

// connectTarget ignores unary, because etcd's client never groups calls.
func (e *etcd) connectTarget(bool) (target, error) {
	return e.connect(e.clients, e.endpoints)
}

// targetWithTimeout limits each put to the time after which kvd's client gives up on a node. etcd's client would wait
// for an unreachable member until its caller's deadline.
func (e *etcd) targetWithTimeout() (target, error) {
	t, err := e.connect(1, e.endpoints)
	if err != nil {
		return nil, err
	}
	t.putTimeout = timing.ClientAttempt
	return t, nil
}

func (e *etcd) connect(clients int, endpoints []string) (*etcdTarget, error) {
	t := &etcdTarget{}
	for range clients {
		c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
		if err != nil {
			return nil, errors.Join(err, t.close())
		}
		t.clients = append(t.clients, c)
	}
	return t, nil
}

// leaderIndex returns the index of the leader.
func (e *etcd) leaderIndex(ctx context.Context) (int, error) {
	c, err := e.connect(1, e.endpoints)
	if err != nil {
		return 0, err
	}
	defer c.close() //nolint:errcheck // it was used only for reading
	for i, endpoint := range e.endpoints {
		st, err := c.clients[0].Status(ctx, endpoint)
		if err != nil {
			return 0, err
		}
		if st.Leader == st.Header.MemberId {
			return i, nil
		}
	}
	return 0, errors.New("there is no leader")
}

func (e *etcd) probes(ctx context.Context) ([]probe, error) {
	leader, err := e.leaderIndex(ctx)
	return []probe{{key: "probe", leader: leader}}, err
}

type etcdTarget struct {
	clients []*clientv3.Client
	next    atomic.Uint64
	loaders []*etcdLoader
	// putTimeout limits each put; 0 means no limit besides the context's deadline.
	putTimeout time.Duration
}

// Transact implements bench.Target with etcd's software transactional memory (STM).
func (t *etcdTarget) Transact(ctx context.Context, keys []string, writes int, value []byte) error {
	text := string(value)
	_, err := concurrency.NewSTM(t.client(), func(s concurrency.STM) error {
		for i, key := range keys {
			s.Get(key)
			if i < writes {
				s.Put(key, text)
			}
		}
		return nil
	}, concurrency.WithAbortContext(ctx))
	return err
}

// PutAll implements bench.Target.
func (t *etcdTarget) PutAll(ctx context.Context, keys []string, value []byte) error {
	text, ops := string(value), make([]clientv3.Op, len(keys))
	for i, key := range keys {
		ops[i] = clientv3.OpPut(key, text)
	}
	_, err := t.client().Txn(ctx).Then(ops...).Commit()
	return err
}

// Open implements bench.SessionOpener with etcd's sessions.
func (t *etcdTarget) Open(ctx context.Context) (bench.Session, error) {
	s, err := concurrency.NewSession(t.client(), concurrency.WithContext(context.WithoutCancel(ctx)))
	if err != nil {
		return nil, err
	}
	return etcdSession{s}, nil
}

type etcdSession struct{ *concurrency.Session }

func (s etcdSession) Lock(ctx context.Context, name string, held func()) error {
	m := concurrency.NewMutex(s.Session, name)
	if err := m.Lock(ctx); err != nil {
		return err
	}
	held()
	return m.Unlock(ctx)
}

// KeepAlive makes the same call as lease-keepalive of etcd's own benchmark.
func (s etcdSession) KeepAlive(ctx context.Context) error {
	_, err := s.Client().KeepAliveOnce(ctx, s.Lease())
	return err
}

func (t *etcdTarget) loader() bench.Target {
	l := newEtcdLoader(t)
	t.loaders = append(t.loaders, l)
	return l
}

func (t *etcdTarget) client() *clientv3.Client {
	if len(t.clients) == 1 {
		return t.clients[0]
	}
	return t.clients[t.next.Add(1)%uint64(len(t.clients))]
}

func (t *etcdTarget) Put(ctx context.Context, key string, value []byte) error {
	if t.putTimeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, t.putTimeout)
		defer cancel()
	}
	_, err := t.client().Put(ctx, key, string(value))
	return err
}

func (t *etcdTarget) Get(ctx context.Context, key string) (bool, error) {
	res, err := t.client().Get(ctx, key)
	return err == nil && len(res.Kvs) > 0, err
}

func (t *etcdTarget) GetStale(ctx context.Context, key string) (bool, error) {
	res, err := t.client().Get(ctx, key, clientv3.WithSerializable())
	return err == nil && len(res.Kvs) > 0, err
}

func (t *etcdTarget) close() error {
	for _, l := range t.loaders {
		l.close()
	}
	var errs []error
	for _, c := range t.clients {
		errs = append(errs, c.Close())
	}
	return errors.Join(errs...)
}
