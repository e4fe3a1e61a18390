package sim

import (
	"errors"
	"iter"
	"net"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// This file has the Go column of TestLatencyTable.

// newClient returns a client with the given endpoints, or else with all nodes.
func (l *latencyLab) newClient(endpoints ...string) *client.Client {
	cfg := l.cluster.clientConfig("app", client.Config{})
	if len(endpoints) > 0 {
		cfg.Endpoints = endpoints
	}
	c, err := client.New(cfg)
	l.check(err)
	return c
}

// connect returns a client that is connected to all leaders.
func (l *latencyLab) connect() *client.Client {
	c := l.newClient()
	l.onCleanup(func() { c.Close() })
	l.must(c.Count(l.t.Context(), client.Prefix("none/")))
	return c
}

func (l *latencyLab) newSession(c *client.Client) *concurrency.Session {
	s, err := concurrency.NewSession(c)
	l.check(err)
	l.onCleanup(func() { s.Close(l.t.Context()) })
	return s
}

func (l *latencyLab) put(c *client.Client, key string, opts ...client.PutOption) (revision uint64) {
	res, err := c.Put(l.t.Context(), key, []byte("value"), opts...)
	l.check(err)
	return res.Revision
}

func (l *latencyLab) list(c *client.Client, prefix string) {
	l.must(c.RangePage(l.t.Context(), client.Prefix(prefix)))
}

func (l *latencyLab) grant(c *client.Client, inSlotOf string) uint64 {
	lease, err := c.Grant(l.t.Context(), time.Hour, client.ForLock(inSlotOf))
	l.check(err)
	return lease
}

func (l *latencyLab) putBoth(c *client.Client, a, b string) {
	l.must(c.Txn(l.t.Context(), client.Txn{
		If:   []client.Compare{client.IfExists(a)},
		Then: []client.Op{client.OpPut(a, nil), client.OpPut(b, nil)},
	}))
}

func (l *latencyLab) readAndWrite(c *client.Client, keys ...string) {
	l.must(c.Transact(l.t.Context(), func(tx *client.Tx) (err error) {
		for _, key := range keys {
			_, getErr := tx.Get(key)
			err = errors.Join(err, getErr, tx.Put(key, nil))
		}
		return err
	}))
}

// probeCheckout measures a transaction that takes a product from the stock, stores an order, and pushes a job.
func (l *latencyLab) probeCheckout(product, queueName string) latencyProbe {
	c := l.connect()
	q := l.newSession(c).Queue(queueName)
	return l.probe(func() {
		l.must(c.Transact(l.t.Context(), func(tx *client.Tx) error {
			return errors.Join(tx.Increment(product, -1), tx.Put("{"+queueName+"}order", nil), q.PushTx(tx, []byte("ship")))
		}))
	})
}

func (l *latencyLab) mutex(name string) latencyLocker {
	m := l.newSession(l.connect()).Mutex(name)
	return func() func() {
		held, err := m.Lock(l.t.Context())
		l.check(err)
		return func() { l.check(held.Unlock(l.t.Context())) }
	}
}

func (l *latencyLab) candidate(name string) latencyLocker {
	e := l.newSession(l.connect()).Election(name)
	return func() func() {
		leader, err := e.Campaign(l.t.Context(), nil)
		l.check(err)
		return func() { l.check(leader.Resign(l.t.Context())) }
	}
}

func (l *latencyLab) probeFencedPut(lock, key string) latencyProbe {
	c := l.connect()
	held, err := l.newSession(c).Mutex(lock).Lock(l.t.Context())
	l.check(err)
	return l.probe(func() { l.put(c, key, client.WithFence(lock, held.Token())) })
}

func (l *latencyLab) probeWatch(prefix string) latencyProbe {
	writer := l.connect()
	next, stop := iter.Pull2(l.connect().Watch(l.t.Context(), client.Prefix(prefix)))
	l.onCleanup(stop)
	awaitEvent := func() {
		for {
			update, err, _ := next()
			l.check(err)
			if len(update.Events) > 0 {
				return
			}
		}
	}
	return func() time.Duration {
		return l.measureWakeup(awaitEvent, func() { l.put(writer, prefix+l.newKey()) })
	}
}

func (l *latencyLab) probeNewClient(firstCall func(*client.Client), endpoints ...string) latencyProbe {
	writer := l.connect()
	return func() time.Duration {
		l.put(writer, "recent") // without a recent write, a list would have no revision to close
		start := time.Now()
		c := l.newClient(endpoints...)
		defer c.Close()
		firstCall(c)
		// The simulated network omits the last leg of the TCP handshake, which a real server awaits before its HTTP/2 preface.
		return time.Since(start) + latencyRoundTrip/2
	}
}

func goLatencyOperations() latencyOperations {
	ops := latencyOperations{
		"list all shards after a change": func(l *latencyLab, key string) latencyProbe {
			reader, writer := l.connect(), l.connect()
			return func() time.Duration {
				l.put(writer, key)
				return l.measure(func() { l.list(reader, key) })
			}
		},
		"compare-and-swap": func(l *latencyLab, key string) latencyProbe {
			c := l.connect()
			var revision uint64
			return l.probe(func() { revision = l.put(c, key, client.IfRevision(revision)) })
		},
		"put, until a watch of one shard sees it":  func(l *latencyLab, key string) latencyProbe { return l.probeWatch("{" + key + "}") },
		"put, until a watch of all shards sees it": (*latencyLab).probeWatch,
		"renew a lease": func(l *latencyLab, key string) latencyProbe {
			c := l.connect()
			lease := l.grant(c, key)
			return l.probe(func() { l.must(c.KeepAlive(l.t.Context(), lease)) })
		},
		"put with a lease of the key's slot": func(l *latencyLab, key string) latencyProbe {
			c := l.connect()
			return func() time.Duration {
				lease := l.grant(c, key)
				return l.measure(func() { l.put(c, key, client.WithLease(lease)) })
			}
		},
		"a slot's first put with a lease of another shard": func(l *latencyLab, key string) latencyProbe {
			c := l.connect()
			lease := l.grant(c, key)
			return l.probe(func() { l.put(c, l.keyOnOtherShard(key), client.WithLease(lease)) })
		},
		"acquire a free lock":                 func(l *latencyLab, key string) latencyProbe { return l.probeLock(l.mutex(key)) },
		"unlock, until a waiter has the lock": func(l *latencyLab, key string) latencyProbe { return l.probeHandoff(l.mutex(key), l.mutex(key)) },
		"resign, until a waiter is elected": func(l *latencyLab, key string) latencyProbe {
			return l.probeHandoff(l.candidate(key), l.candidate(key))
		},
		"fenced put on the lock's shard": func(l *latencyLab, key string) latencyProbe { return l.probeFencedPut(key, "{"+key+"}a") },
		"fenced put on another shard":    func(l *latencyLab, key string) latencyProbe { return l.probeFencedPut(key, l.keyOnOtherShard(key)) },
		"checkout on one shard":          func(l *latencyLab, key string) latencyProbe { return l.probeCheckout(key, key) },
		"checkout on two shards":         func(l *latencyLab, key string) latencyProbe { return l.probeCheckout(key, l.keyOnOtherShard(key)) },
		"get by a new client": func(l *latencyLab, key string) latencyProbe {
			return l.probeNewClient(func(c *client.Client) { l.must(c.GetWithInfo(l.t.Context(), key)) })
		},
		"get by a new client that knows only a follower": func(l *latencyLab, key string) latencyProbe {
			get := func(c *client.Client) { l.must(c.GetWithInfo(l.t.Context(), key)) }
			probe := l.probeNewClient(get, net.JoinHostPort(l.gateway, ClientPort))
			// The second connection lacks the last leg of its handshake too.
			return func() time.Duration { return probe() + latencyRoundTrip/2 }
		},
		"put by a new client": func(l *latencyLab, key string) latencyProbe {
			return l.probeNewClient(func(c *client.Client) { l.put(c, key) })
		},
		"list of all shards by a new client": func(l *latencyLab, key string) latencyProbe {
			return l.probeNewClient(func(c *client.Client) { l.list(c, key) })
		},
	}

	// These need only two existing keys on different shards.
	calls := map[string]func(l *latencyLab, c *client.Client, a, b string){
		"get":                       func(l *latencyLab, c *client.Client, a, _ string) { l.must(c.Get(l.t.Context(), a)) },
		"get from two shards":       func(l *latencyLab, c *client.Client, a, b string) { l.must(c.GetMany(l.t.Context(), []string{a, b})) },
		"list one shard":            func(l *latencyLab, c *client.Client, a, _ string) { l.list(c, "{"+a+"}") },
		"list all shards":           func(l *latencyLab, c *client.Client, a, _ string) { l.list(c, a) },
		"put":                       func(l *latencyLab, c *client.Client, a, _ string) { l.put(c, a) },
		"put if missing":            func(l *latencyLab, c *client.Client, _, _ string) { l.put(c, l.newKey(), client.IfRevision(0)) },
		"put with a TTL":            func(l *latencyLab, c *client.Client, a, _ string) { l.put(c, a, client.WithTTL(time.Hour)) },
		"change a TTL":              func(l *latencyLab, c *client.Client, a, _ string) { l.must(c.SetTTL(l.t.Context(), a, time.Hour)) },
		"transaction on one shard":  func(l *latencyLab, c *client.Client, a, _ string) { l.putBoth(c, a, "{"+a+"}b") },
		"transaction on two shards": (*latencyLab).putBoth,
		"`Transact` on one key":     func(l *latencyLab, c *client.Client, a, _ string) { l.readAndWrite(c, a) },
		"`Transact` on two shards":  func(l *latencyLab, c *client.Client, a, b string) { l.readAndWrite(c, a, b) },
		"new lease or session":      func(l *latencyLab, c *client.Client, _, _ string) { l.must(l.newSession(c).Lease(l.t.Context())) },
	}
	for operation, call := range calls {
		ops[operation] = func(l *latencyLab, key string) latencyProbe {
			c := l.connect()
			other := l.keyOnOtherShard(key)
			l.put(c, key)
			l.put(c, other)
			return l.probe(func() { call(l, c, key, other) })
		}
	}

	ops.addQueue(func(l *latencyLab, name string) latencyQueue {
		q := l.newSession(l.connect()).Queue(name)
		return latencyQueue{
			push: func() { l.check(q.Push(l.t.Context(), []byte("job"))) },
			pop: func() string {
				msg, err := q.Pop(l.t.Context())
				l.check(err)
				return msg.ID
			},
			ack: func(id string) { l.check(q.Ack(l.t.Context(), id)) },
		}
	})
	return ops
}
