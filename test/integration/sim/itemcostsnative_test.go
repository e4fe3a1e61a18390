package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file has the rows of TestItemCosts for the Go client and the HTTP API, which share their data.

var itemValue = []byte("value")

func (l *itemLab) txn(c *client.Client, keys []string, op func(key string) client.Op) itemCall {
	return func() (int, error) {
		res, err := c.Txn(l.t.Context(), client.Txn{Then: mapItems(keys, op)})
		return len(res.Results), err
	}
}

func deletedKeys(res client.DeleteResult, err error) (int, error) { return int(res.Deleted), err }

func measureKeys(l *itemLab) {
	ctx, c := l.t.Context(), l.connect()
	keys := l.names("k/%s/v")
	prefix := client.Prefix("k/")
	putAll := l.txn(c, keys, func(key string) client.Op { return client.OpPut(key, itemValue) })
	getMany := func(opts ...client.GetOption) itemCall {
		return func() (int, error) {
			res, err := c.GetMany(ctx, keys, opts...)
			return len(res.KVs), err
		}
	}

	start := l.put(c, "start")
	l.row("Go Client.Txn of puts", putAll)
	l.row("Go Client.Txn of gets", l.txn(c, keys, client.OpGet))
	l.row("Go Client.GetMany", getMany())
	l.batched(256, "Go Client.GetMany at a revision", getMany(client.AtRevision(l.put(c, "start"))))
	l.batched(128, "Go Client.GetMany, stale", getMany(client.Stale()))
	l.row("Go Client.Range", yielded(c.Range(ctx, prefix)))
	l.row("Go Client.RangePage", func() (int, error) {
		page, err := c.RangePage(ctx, prefix, client.Limit(l.n))
		return len(page.KVs), err
	})
	l.summary("Go Client.Count", func() (int, error) {
		res, err := c.Count(ctx, prefix)
		return int(res.Count), err
	})
	l.row("Go Client.List of directories", yielded(c.List(ctx, "k/", "" /* after */)))
	l.summary("Go Client.List of one directory", l.all(func() error { return errorOf(yielded(c.List(ctx, "k", "" /* after */))()) }))
	l.row("Go Client.Watch", func() (events int, _ error) {
		for update, err := range c.Watch(ctx, prefix, client.FromRevision(start)) {
			events += len(update.Events)
			if err != nil || events == l.n {
				return events, err
			}
		}
		return events, nil
	})
	l.row("HTTP watch", l.request(HTTPPort, fmt.Sprint("GET watch?prefix=k/&until=now&revision=", start)))

	var cache *client.Cache
	l.row("Go Client.NewCache", func() (n int, err error) {
		cache, err = c.NewCache(ctx, "k/")
		l.check(err)
		return cache.Len(), nil
	})
	l.row("Go Cache.Sync after a Txn", l.all(func() error { return errors.Join(errorOf(putAll()), cache.Sync(ctx)) }))
	cache.Close()

	transact := func(step func(tx *client.Tx, key string) error) itemCall {
		return func() (n int, _ error) {
			_, err := c.Transact(ctx, func(tx *client.Tx) error {
				n = 0
				for kv, err := range tx.Range(prefix) {
					if err := errors.Join(err, step(tx, kv.Key)); err != nil {
						return err
					}
					n++
				}
				return nil
			})
			return n, err
		}
	}
	l.row("Go Tx.GetMany", func() (n int, _ error) {
		_, err := c.Transact(ctx, func(tx *client.Tx) error {
			found, err := tx.GetMany(keys)
			n = len(found)
			return err
		})
		return n, err
	})
	l.row("Go Tx.Range", transact(func(*client.Tx, string) error { return nil }))
	l.row("Go Client.Transact of a range and puts", transact(func(tx *client.Tx, key string) error { return tx.Put(key, itemValue) }))

	puts := `{"then":` + jsonItems(`{"put":{"key":%q,"text":"value"}}`, keys) + "}"
	l.row("HTTP executeTxn of puts", l.request(HTTPPort, "POST txn "+puts))
	l.row("HTTP executeTxn of gets", l.request(HTTPPort, `POST txn {"then":`+jsonItems(`{"get":{"key":%q}}`, keys)+"}"))
	l.row("HTTP executeTxnBatch", l.matches(HTTPPort,
		`POST txn-batch {"txns":`+jsonItems(`{"body":"{\"then\":[{\"put\":{\"key\":\"%s\",\"text\":\"\"}}]}"}`, keys[:min(l.n, 128)])+"}", `"status":200`))
	l.row("HTTP listKeys", l.request(HTTPPort, "GET keys?prefix=k/"))
	l.row("HTTP listKeys of directories", l.request(HTTPPort, "GET keys?prefix=k/&folders"))
	l.row("HTTP listKeys, a search", l.request(HTTPPort, "GET keys?prefix=k/&contains=item"))
	l.summary("HTTP listKeys, a count", l.total("GET keys?prefix=k/&count_only", "count"))
	l.row("HTTP getUsage", l.request(HTTPPort, "GET usage?prefix=k/"))
	l.row("HTTP findConflict", l.request(HTTPPort, `POST conflicts {"if":`+jsonItems(`{"key":%q,"version":0}`, keys)+"}"))
	l.row("HTTP acquireLatch", l.request(HTTPPort, "POST latches "+puts))

	changed := fmt.Sprint("changed", l.n)
	l.prepare(keys, func(string) error { return errorOf(c.Put(ctx, changed, itemValue)) })
	l.row("Go Client.History", yielded(c.History(ctx, changed)))
	l.row("HTTP getHistory", l.matches(HTTPPort, "GET history/"+changed+"?limit=1000", `"version"`))

	for _, remove := range []struct {
		name string
		call itemCall
	}{
		{"Go Client.DeletePrefix", func() (int, error) { return deletedKeys(c.DeletePrefix(ctx, "k/")) }},
		{"Go Client.DeleteRange", func() (int, error) { return deletedKeys(c.DeleteRange(ctx, "k/", "k0")) }},
		{"Go Client.DeleteKeys", func() (int, error) { return deletedKeys(c.DeleteKeys(ctx, prefix)) }},
		{"HTTP deleteKeys", l.total("DELETE keys?prefix=k/", "deleted")},
		{"Go Client.DeleteAll", func() (int, error) { return deletedKeys(c.DeleteAll(ctx)) }},
	} {
		l.must(putAll())
		l.summary(remove.name, remove.call)
	}
}

func measureImport(l *itemLab) {
	ctx, c := l.t.Context(), l.newClient()
	defer c.Close()
	const revision = 1 << 20
	l.check(c.Admin().BeginRestore(ctx, revision))
	kvs := mapItems(l.names(fmt.Sprint(l.n, "/%s")), func(key string) client.KeyValue {
		return client.KeyValue{Key: key, Value: itemValue, CreateRevision: revision, ModRevision: revision, Version: 1}
	})
	l.row("Go Admin.Import", l.all(func() error { return c.Admin().Import(ctx, kvs) }))
}

func measureLeases(l *itemLab) {
	ctx, c := l.t.Context(), l.connect()
	names := l.names("%s")

	lease := l.grant(c, "lease")
	putLeased := l.txn(c, names, func(key string) client.Op { return client.OpPut(key, itemValue, client.WithLease(lease)) })
	l.batched(256, "Go Client.Txn of puts with a lease", putLeased)
	l.row("Go Client.LeaseState", func() (int, error) {
		info, err := c.LeaseState(ctx, lease)
		return len(info.Keys), err
	})
	l.row("HTTP getLease", l.request(HTTPPort, fmt.Sprintf("GET leases/%x", lease)))
	l.batched(64, "Go Client.Revoke", l.all(func() error { return c.Revoke(ctx, lease) }))
	lease = l.grant(c, "lease")
	l.must(putLeased())
	l.batched(64, "HTTP revokeLease", l.all(func() error { return errorOf(l.send(HTTPPort, fmt.Sprintf("DELETE leases/%x", lease))) }))

	l.prepare(names, func(name string) error {
		return errorOf(c.AcquireLock(ctx, "shared", client.LockRequest{TTL: time.Hour, Owner: name, Shared: true}))
	})
	l.row("Go Client.Leases", func() (int, error) { return lengthOf(c.Leases(ctx)) })
	l.batched(256, "Go Client.LeasePage", func() (int, error) {
		page, err := c.LeasePage(ctx, 0 /* after */, l.n)
		return len(page.Leases), err
	})
	l.batched(256, "HTTP listLeases", l.matches(HTTPPort, "GET leases?limit=1000", `"lease"`))
	l.batched(8, "HTTP listLeases, a search", l.matches(HTTPPort, "GET leases?limit=1000&contains=shared", `"lease"`))
	l.row("Go Client.LockState", func() (int, error) {
		state, err := c.LockState(ctx, "shared")
		return len(state.Queue), err
	})
	l.row("Go Client.ObserveLock", func() (int, error) {
		for state, err := range c.ObserveLock(ctx, "shared") {
			return len(state.Queue), err
		}
		return 0, nil
	})
	l.row("HTTP getLock", l.request(HTTPPort, "GET locks/shared"))
	l.row("Go Client.ForceReleaseLock", func() (int, error) { return c.ForceReleaseLock(ctx, "shared", 0 /* token */) })

	session, err := concurrency.NewSession(c, concurrency.TTL(time.Hour))
	l.check(err)
	l.prepare(names, func(name string) error { return errorOf(session.Mutex(name).Lock(ctx)) })
	l.row("Go Client.Locks", func() (int, error) { return lengthOf(c.Locks(ctx)) })
	l.row("HTTP listLocks", l.request(HTTPPort, "GET locks"))
	l.row("Go Session.Close with locks", l.all(func() error { return session.Close(ctx) }))
}

// itemQueue is a queue that the rows of measureQueues fill and empty.
type itemQueue struct {
	*itemLab
	*concurrency.Queue
	client *client.Client
}

// commit executes an operation on each of n named jobs.
func (q itemQueue) commit(op func(name string) concurrency.JobOp) itemCall {
	return func() (int, error) {
		res, err := concurrency.JobTxn{ThenJobs: mapItems(q.names("%s"), op)}.Commit(q.t.Context(), q.client)
		return len(res.Jobs), err
	}
}

func (q itemQueue) pushJobs(opts ...concurrency.PushOption) itemCall {
	return q.commit(func(name string) concurrency.JobOp { return q.PushJobOp(name, itemValue, opts...) })
}

// ids returns the IDs of the messages in a state, which must be all n.
func (q itemQueue) ids(state concurrency.MessageState) []string {
	page, err := q.List(q.t.Context(), state, q.n, "" /* token */)
	if err != nil || len(page.Messages) != q.n {
		q.t.Fatalf("got %d %v messages and the error %v, want %d", len(page.Messages), state, err, q.n)
	}
	return mapItems(page.Messages, func(m concurrency.ListedMessage) string { return m.ID })
}

// takeAll takes the waiting messages, and returns the IDs of all taken ones.
func (q itemQueue) takeAll() []string {
	for {
		_, err := q.TryPopMany(q.t.Context(), q.n)
		if errors.Is(err, concurrency.ErrQueueEmpty) {
			return q.ids(concurrency.StateTaken)
		}
		q.check(err)
	}
}

func (q itemQueue) settle(action concurrency.Action) itemCall {
	outcomes := mapItems(q.takeAll(), func(id string) concurrency.Outcome { return concurrency.Outcome{ID: id, Action: action} })
	return func() (int, error) {
		missing, err := q.Settle(q.t.Context(), outcomes...)
		return len(outcomes) - len(missing), err
	}
}

// kill turns all messages into dead letters, and returns their IDs. If the queue is empty, it first pushes them.
func (q itemQueue) kill() []string {
	q.must(q.pushJobs()())
	q.must(q.settle(concurrency.ActionFail)())
	return q.ids(concurrency.StateDead)
}

func measureQueues(l *itemLab) {
	c := l.connect()
	q := itemQueue{itemLab: l, Queue: concurrency.NewQueue(c, "jobs", concurrency.MaxAttempts(1), concurrency.Visibility(time.Hour)), client: c}
	q.measureWaiting()
	q.measureTaken()
	q.measureDead()
	q.measureLists()
}

func (q itemQueue) measureWaiting() {
	ctx := q.t.Context()
	depth := func(d concurrency.Depth, err error) (int, error) { return int(d.Waiting), err }
	pushUnnamed := q.request(HTTPPort, `POST txn {"then":`+jsonItems(`{"push":{"queue":"jobs","text":%q}}`, q.names("%s"))+"}")
	enqueue := func() string {
		id, err := q.Enqueue(ctx, itemValue)
		q.check(err)
		return id
	}

	q.row("HTTP executeTxn of pushes", pushUnnamed)
	first, second := enqueue(), enqueue()
	q.row("Go Queue.Find", q.all(func() error { return errorOf(q.Find(ctx, first)) }))
	q.row("HTTP getMessage", q.all(func() error { return errorOf(q.send(HTTPPort, "GET queues/jobs/messages/"+first)) }))
	q.row("Go Queue.Cancel", q.all(func() error { return q.Cancel(ctx, first) }))
	q.row("HTTP cancelMessage", q.all(func() error { return errorOf(q.send(HTTPPort, "POST queues/jobs/"+second+"/cancel")) }))
	q.row("Go Queue.Purge", func() (int, error) { return q.Purge(ctx) })

	q.row("Go JobTxn.Commit of pushes", q.pushJobs())
	q.row("Go JobTxn.Commit of replacements", q.commit(func(name string) concurrency.JobOp { return q.PutJobOp(name, itemValue) }))
	q.row("HTTP executeTxn of replacements",
		q.request(HTTPPort, `POST txn {"then":`+jsonItems(`{"put_job":{"queue":"jobs","name":%q,"text":""}}`, q.names("%s"))+"}"))
	q.summary("Go Queue.Depth", func() (int, error) { return depth(q.Depth(ctx)) })
	q.summary("Go Queue.Stats", func() (int, error) {
		stats, err := q.Stats(ctx)
		return depth(stats.Depth, err)
	})
	q.summary("HTTP getQueue", q.total("GET queues/jobs", "waiting"))
	q.summary("HTTP listQueues, one with a backlog", q.total("GET queues", "waiting"))
	q.row("Go Queue.Waiting", func() (int, error) { return lengthOf(q.Waiting(ctx, q.n)) })
	q.row("Go Queue.WaitingMessages", yielded(q.WaitingMessages(ctx)))
	q.row("Go Queue.List", func() (int, error) { return len(q.ids(concurrency.StateWaiting)), nil })
	q.row("HTTP listWaitingMessages", q.request(HTTPPort, "GET queues/jobs/waiting?limit=1000"))

	ids := q.ids(concurrency.StateWaiting)
	q.batched(queue.MaxBatch, "Go Queue.CancelMany", func() (int, error) {
		res, err := q.CancelMany(ctx, ids)
		return res.Canceled, err
	})
	q.must(q.pushJobs()())
	q.batched(queue.MaxBatch, "HTTP cancelJob by IDs",
		q.total(`POST queues/jobs/cancel {"ids":`+jsonItems("%q", q.ids(concurrency.StateWaiting))+"}", "canceled"))

	q.row("Go JobTxn.Commit of delayed pushes", q.pushJobs(concurrency.PushDelay(time.Hour)))
	q.row("HTTP listDelayedMessages", q.request(HTTPPort, "GET queues/jobs/delayed?limit=1000"))
	q.row("HTTP purgeQueue", q.total("POST queues/jobs/purge", "purged"))
}

func (q itemQueue) measureTaken() {
	ctx := q.t.Context()
	q.must(q.pushJobs()())
	q.row("Go Queue.TryPopMany", func() (int, error) { return lengthOf(q.TryPopMany(ctx, q.n)) })
	q.row("Go Queue.Settle of releases", q.settle(concurrency.ActionRelease))
	q.row("Go Queue.PopMany", func() (int, error) { return lengthOf(q.PopMany(ctx, q.n)) })
	q.row("Go Queue.Settle of renewals", q.settle(concurrency.ActionRenew))
	q.row("HTTP listTakenMessages", q.request(HTTPPort, "GET queues/jobs/taken?limit=1000"))
	q.row("Go Queue.Settle of acks", q.settle(concurrency.ActionAck))

	q.must(q.pushJobs()())
	q.row("HTTP popMessages", q.request(HTTPPort, fmt.Sprint("POST queues/jobs/batch/pop?visibility=1h&count=", min(q.n, queue.MaxBatch))))
	settle := `POST queues/jobs/settle {"jobs":` + jsonItems(`{"id":%q,"outcome":"release"}`, q.takeAll()) + "}"
	q.row("HTTP settleMessages", q.all(func() error { return errorOf(q.send(HTTPPort, settle)) }))

	ids := q.takeAll()
	q.row("Go Prefetch, and acks in a transaction", q.all(func() error {
		return errorOf(q.client.Transact(ctx, func(tx *client.Tx) error {
			err := concurrency.Prefetch(tx, mapItems(ids, q.AckJobOp)...)
			return errors.Join(append(mapItems(ids, func(id string) error { return q.AckTx(tx, id) }), err)...)
		}))
	}))

	q.must(q.pushJobs()())
	q.batched(queue.MaxBatch, "Go Queue.Work", q.handleAll(q.Work))
}

// handleAll runs a worker until it has handled n jobs.
func (q itemQueue) handleAll(work func(context.Context, func(context.Context, concurrency.Message) error, ...concurrency.WorkOption) error) itemCall {
	return func() (int, error) {
		ctx, stop := context.WithCancel(q.t.Context())
		defer stop()
		var handled atomic.Int64
		err := work(ctx, func(context.Context, concurrency.Message) error {
			if handled.Add(1) == int64(q.n) {
				stop()
			}
			return nil
		}, concurrency.Concurrency(q.n))
		return int(handled.Load()), err
	}
}

func (q itemQueue) measureDead() {
	ctx := q.t.Context()
	count := func(res concurrency.DeadResult, err error) (int, error) { return res.Count, err }
	all := concurrency.DeadSet{All: true}

	q.must(q.pushJobs()())
	q.row("Go Queue.Settle of failures", q.settle(concurrency.ActionFail))
	q.row("Go Queue.Dead", func() (int, error) { return lengthOf(q.Dead(ctx, q.n)) })
	q.row("Go Queue.DeadLetters", yielded(q.DeadLetters(ctx)))
	q.row("HTTP listDeadLetters", q.request(HTTPPort, "GET queues/jobs/dead?limit=1000"))
	q.batched(queue.MaxBatch, "Go Queue.RetryDeadLetters", func() (int, error) { return count(q.RetryDeadLetters(ctx, all)) })

	ids := q.kill()
	q.batched(queue.MaxBatch, "Go Queue.RetryDead", func() (int, error) { return q.RetryDead(ctx, ids...) })
	q.batched(queue.MaxBatch, "HTTP retryDeadLetters",
		q.total(`POST queues/jobs/dead/retry {"ids":`+jsonItems("%q", q.kill())+"}", "count"))
	ids = q.kill()
	q.batched(queue.MaxBatch, "Go Queue.DropDead", func() (int, error) { return q.DropDead(ctx, ids...) })
	q.kill()
	q.batched(queue.MaxBatch, "Go Queue.DropDeadLetters", func() (int, error) { return count(q.DropDeadLetters(ctx, all)) })
	q.kill()
	q.batched(queue.MaxBatch, "HTTP dropDeadLetters", q.total(`POST queues/jobs/dead/drop {"all":true}`, "count"))
}

func (q itemQueue) measureLists() {
	ctx, c := q.t.Context(), q.client
	names := q.names("%s")
	q.row("HTTP executeTxn of pushes to many queues", q.request(HTTPPort, `POST txn {"then":`+jsonItems(`{"push":{"queue":%q,"text":""}}`, names)+"}"))
	q.row("Go Queues", func() (int, error) {
		found, _, err := concurrency.Queues(ctx, c, q.n)
		return len(found), err
	})
	q.row("Go QueuePage", func() (int, error) {
		found, _, err := concurrency.QueuePage(ctx, c, q.n, "" /* token */, concurrency.NamePrefix("item"))
		return len(found), err
	})
	q.row("HTTP listQueues", q.request(HTTPPort, "GET queues?limit=1000"))
	q.row("HTTP listQueues, sorted", q.request(HTTPPort, "GET queues?limit=1000&sort=-waiting"))
	q.batched(queue.MaxBatch, "Go QueueSet.Work", q.handleAll(concurrency.NewQueueSet(c, "item").Work))
	q.measureSet()
}

// measureSet uses a tag, because a pop takes from one shard.
func (q itemQueue) measureSet() {
	const set = "queue-sets/%7Bset%7D%2F/"
	q.must(q.request(HTTPPort, `POST txn {"then":`+jsonItems(`{"push":{"queue":%q,"text":""}}`, q.names("{set}/%s"))+"}")())
	q.summary("HTTP findSource", q.all(func() error { return errorOf(q.send(HTTPPort, "GET "+set+"source")) }))

	var outcomes []string
	pop := func() (int, error) {
		response, err := q.send(HTTPPort, fmt.Sprint("POST ", set, "pop?visibility=1h&count=", min(q.n, queue.MaxBatch)))
		if err != nil {
			return 0, err
		}
		var got jsonapi.SetDeliveries
		err = json.Unmarshal([]byte(response), &got)
		for _, m := range got.Messages {
			outcomes = append(outcomes, fmt.Sprintf(`{"queue":%q,"id":%q,"outcome":"ack"}`, m.Queue, m.ID))
		}
		return len(got.Messages), err
	}
	q.row("HTTP popFromQueues", pop)
	for len(outcomes) < q.n {
		if _, err := pop(); err != nil {
			q.t.Fatal(err)
		}
	}
	q.row("HTTP settleInQueues", q.request(HTTPPort, "POST "+set+`settle {"jobs":[`+strings.Join(outcomes, ",")+"]}"))
}
