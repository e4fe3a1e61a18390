package client_test

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/slot"
)

// optionCall makes a call with some options, and notes everything that they can change.
type optionCall struct {
	admits func(option any) bool
	run    func(s *optionScene, opts []any)
}

func callWith[O any](run func(s *optionScene, opts []O)) optionCall {
	return optionCall{
		admits: func(option any) bool {
			_, ok := option.(O)
			return ok
		},
		run: func(s *optionScene, opts []any) {
			var typed []O
			for _, o := range opts {
				typed = append(typed, o.(O))
			}
			run(s, typed)
		},
	}
}

// keyCall is a call for a permanent key, one with a TTL, and a missing one.
func keyCall[O any](run func(s *optionScene, key string, opts []O)) optionCall {
	return callWith(func(s *optionScene, opts []O) {
		for _, key := range []string{"a", "b", "missing"} {
			run(s, s.dir+key, opts)
		}
	})
}

// selectionCall is a call for the scene's selection.
func selectionCall[O any](run func(s *optionScene, opts []O)) optionCall {
	return callWith(func(s *optionScene, opts []O) { run(s, slices.Insert(opts, 0, any(client.Prefix(s.selection)).(O))) })
}

// pushCall is a push to an empty queue.
func pushCall(push func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error) optionCall {
	return callWith(func(s *optionScene, opts []concurrency.PushOption) {
		q := s.session.Queue(s.dir)
		s.note(push(s, q, opts))
		m, err := q.TryPop(s.ctx)
		s.note(m.Priority, err)
	})
}

// cancelCall cancels a running job, which has the name "job".
func cancelCall(cancel func(s *optionScene, q *concurrency.Queue, pushID string, opts []concurrency.CancelOption) error) optionCall {
	return callWith(func(s *optionScene, opts []concurrency.CancelOption) {
		q := s.session.Queue(s.dir)
		must(q.PushJob(s.ctx, "job", nil))
		err := cancel(s, q, must(q.TryPop(s.ctx)).PushID(), opts)
		s.note(err == nil, errors.Is(err, concurrency.ErrInFlight), must(q.JobState(s.ctx, "job")))
		if errors.Is(err, client.ErrInvalid) {
			s.note(err)
		}
	})
}

// lockCall acquires a lock, and then loses it.
func lockCall(acquire func(s *optionScene, opts []concurrency.LockOption) error) optionCall {
	return callWith(func(s *optionScene, opts []concurrency.LockOption) {
		s.note(acquire(s, opts))
		for _, holder := range must(s.cl.LockState(s.ctx, s.dir)).Queue {
			s.note(holder.Owner == "owner", string(holder.Value))
		}
		s.loseSession()
		s.note(must(s.cl.LockState(s.ctx, s.dir)).Delayed)
	})
}

var optionCalls = map[string]optionCall{
	"Client.Put": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		res, err := s.cl.Put(s.ctx, key, nil, opts...)
		s.note(res.Prev, err)
	}),
	"Client.SetTTL": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		res, err := s.cl.SetTTL(s.ctx, key, time.Hour, opts...)
		s.note(res.Prev, err)
	}),
	"Client.RemoveTTL": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		res, err := s.cl.RemoveTTL(s.ctx, key, opts...)
		s.note(res.Prev, err)
	}),
	"Client.Delete": keyCall(func(s *optionScene, key string, opts []client.DeleteOption) {
		res, err := s.cl.Delete(s.ctx, key, opts...)
		s.note(res.Prev, err)
	}),
	"Client.IncrementWith": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		s.note(s.cl.IncrementWith(s.ctx, key, 1, opts...))
	}),

	"OpPut":    keyCall(func(s *optionScene, key string, opts []client.PutOption) { s.execute(client.OpPut(key, nil, opts...)) }),
	"OpDelete": keyCall(func(s *optionScene, key string, opts []client.DeleteOption) { s.execute(client.OpDelete(key, opts...)) }),
	"OpIncrement": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		s.execute(client.OpIncrement(key, 1, opts...))
	}),
	"Tx.Put": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		s.note(s.transact(func(tx *client.Tx) error { return tx.Put(key, nil, opts...) }))
	}),
	"Tx.Increment": keyCall(func(s *optionScene, key string, opts []client.PutOption) {
		s.note(s.transact(func(tx *client.Tx) error { return tx.Increment(key, 1, opts...) }))
	}),

	"Client.Get": callWith(func(s *optionScene, opts []client.GetOption) { s.note(s.cl.Get(s.ctx, s.dir+"a", opts...)) }),
	"Client.GetWithInfo": callWith(func(s *optionScene, opts []client.GetOption) {
		res, err := s.cl.GetWithInfo(s.ctx, s.dir+"a", opts...)
		s.note(res.KV, err, res.Revision < s.otherRevision)
	}),
	"Client.GetMany": callWith(func(s *optionScene, opts []client.GetOption) {
		res, err := s.cl.GetMany(s.ctx, []string{s.dir + "a", s.dir + "b", s.dir + "c"}, opts...)
		s.note(res.KVs[s.dir+"a"], err)
	}),

	"Client.Range": selectionCall(func(s *optionScene, opts []client.RangeOption) { s.noteKeys(s.cl.Range(s.ctx, opts...)) }),
	"Client.RangePage": selectionCall(func(s *optionScene, opts []client.RangeOption) {
		page, err := s.cl.RangePage(s.ctx, opts...)
		for _, kv := range page.KVs {
			s.note(kv)
		}
		s.note(err)
	}),
	"Client.Count": selectionCall(func(s *optionScene, opts []client.RangeOption) {
		res, err := s.cl.Count(s.ctx, opts...)
		s.note(res.Count, err)
	}),
	"Readable.Range":    selectionCall(func(s *optionScene, opts []client.RangeOption) { s.noteKeys(s.readable.Range(s.ctx, opts...)) }),
	"Readable.Count":    selectionCall(func(s *optionScene, opts []client.RangeOption) { s.note(s.readable.Count(s.ctx, opts...)) }),
	"Readable.FirstKey": selectionCall(func(s *optionScene, opts []client.RangeOption) { s.note(s.readable.FirstKey(s.ctx, opts...)) }),
	"Client.DeleteKeys": selectionCall(func(s *optionScene, opts []client.SelectOption) { s.note(errorOf(s.cl.DeleteKeys(s.ctx, opts...))) }),

	"OpRange":       selectionCall(func(s *optionScene, opts []client.RangeOption) { s.execute(client.OpRange(opts...)) }),
	"OpCount":       selectionCall(func(s *optionScene, opts []client.SelectOption) { s.execute(client.OpCount(opts...)) }),
	"OpDeleteRange": selectionCall(func(s *optionScene, opts []client.SelectOption) { s.execute(client.OpDeleteRange(opts...)) }),
	"IfNoneNewer": selectionCall(func(s *optionScene, opts []client.SelectOption) {
		now := must(s.cl.Put(s.ctx, "elsewhere", nil)).Revision
		res, err := s.cl.Txn(s.ctx, client.Txn{If: []client.Compare{client.IfNoneNewer(now, opts...).Exactly(3)}})
		s.note(res.Succeeded, err)
	}),
	"Tx.Range": selectionCall(func(s *optionScene, opts []client.RangeOption) {
		s.note(s.transact(func(tx *client.Tx) error {
			s.log.Reset() // of an earlier attempt
			s.noteKeys(tx.Range(opts...))
			return nil
		}))
	}),

	"Client.Watch": selectionCall(func(s *optionScene, opts []client.WatchOption) {
		s.noteChanges(func(ctx context.Context) iter.Seq2[client.Update, error] { return s.cl.Watch(ctx, opts...) })
	}),
	"Internal.PollWatch": selectionCall(func(s *optionScene, opts []client.WatchOption) {
		s.noteChanges(func(ctx context.Context) iter.Seq2[client.Update, error] { return polledUpdates(ctx, s.cl, opts...) })
	}),

	"Client.Grant": callWith(func(s *optionScene, opts []client.GrantOption) {
		lease, err := s.cl.Grant(s.ctx, time.Hour, opts...)
		info, _ := s.cl.LeaseState(s.ctx, lease)
		s.note(err, info.TTL, info.Copy, slot.OfLease(lease) == slot.Of([]byte(sceneLock)))
	}),
	"Admin.HoldHistory": callWith((*optionScene).abandonHolds),

	"NewSession": callWith(func(s *optionScene, opts []concurrency.SessionOption) {
		session := must(concurrency.NewSession(s.cl, opts...))
		must(session.Mutex(s.dir).Lock(s.ctx))
		holder := must(s.cl.LockState(s.ctx, s.dir)).Queue[0]
		s.note(holder.Owner, must(s.cl.LeaseState(s.ctx, holder.Lease)).TTL, session.Close(s.ctx))
	}),
	"Session.Mutex": lockCall(func(s *optionScene, opts []concurrency.LockOption) error {
		return errorOf(s.session.Mutex(s.dir, opts...).Lock(s.ctx))
	}),
	"Session.RWMutex": lockCall(func(s *optionScene, opts []concurrency.LockOption) error {
		return errorOf(s.session.RWMutex(s.dir, opts...).RLock(s.ctx))
	}),
	"Session.Semaphore": lockCall(func(s *optionScene, opts []concurrency.LockOption) error {
		return errorOf(s.session.Semaphore(s.dir, 2, opts...).Acquire(s.ctx))
	}),
	"Session.Election": lockCall(func(s *optionScene, opts []concurrency.LockOption) error {
		return errorOf(s.session.Election(s.dir, opts...).Campaign(s.ctx, nil))
	}),

	"NewQueue": callWith(func(s *optionScene, opts []concurrency.QueueOption) {
		s.work(concurrency.NewQueue(s.session.Client(), s.dir, opts...))
	}),
	"Session.Queue": callWith(func(s *optionScene, opts []concurrency.QueueOption) { s.work(s.session.Queue(s.dir, opts...)) }),
	"Session.PriorityQueue": callWith(func(s *optionScene, opts []concurrency.QueueOption) {
		s.work(s.session.PriorityQueue(s.dir, opts...).Queue)
	}),

	"NewQueueSet": callWith((*optionScene).consumeSet),

	"Queue.Work": callWith(func(s *optionScene, opts []concurrency.WorkOption) {
		s.runWorker(s.session.Queue(s.dir, concurrency.MaxAttempts(1)).Work, opts)
	}),
	"QueueSet.Work": callWith(func(s *optionScene, opts []concurrency.WorkOption) {
		s.runWorker(concurrency.NewQueueSet(s.session.Client(), s.dir, concurrency.MaxAttempts(1)).Work, opts)
	}),

	"Queue.PushWith": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return q.PushWith(s.ctx, nil, opts...)
	}),
	"Queue.Enqueue": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(q.Enqueue(s.ctx, nil, opts...))
	}),
	"Queue.PushOps": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(s.cl.Txn(s.ctx, client.Txn{Then: must(q.PushOps(s.ctx, nil, opts...))}))
	}),
	"Queue.PushTx": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return s.transact(func(tx *client.Tx) error { return q.PushTx(tx, nil, opts...) })
	}),
	"Queue.PushJob": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(q.PushJob(s.ctx, "job", nil, opts...))
	}),
	"Queue.ReplaceJob": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(q.ReplaceJob(s.ctx, "job", nil, opts...))
	}),
	"Queue.PushJobTx": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return s.transact(func(tx *client.Tx) error { return errorOf(q.PushJobTx(tx, "job", nil, opts...)) })
	}),
	"Queue.ReplaceJobTx": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return s.transact(func(tx *client.Tx) error { return errorOf(q.ReplaceJobTx(tx, "job", nil, opts...)) })
	}),
	"Queue.PushJobOp": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.PushJobOp("job", nil, opts...)}}.Commit(s.ctx, s.cl))
	}),
	"Queue.ReplaceJobOp": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.ReplaceJobOp("job", nil, opts...)}}.Commit(s.ctx, s.cl))
	}),
	"Queue.PutJob": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(q.PutJob(s.ctx, "job", nil, opts...))
	}),
	"Queue.PutJobTx": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return s.transact(func(tx *client.Tx) error { return errorOf(q.PutJobTx(tx, "job", nil, opts...)) })
	}),
	"Queue.PutJobOp": pushCall(func(s *optionScene, q *concurrency.Queue, opts []concurrency.PushOption) error {
		return errorOf(concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.PutJobOp("job", nil, opts...)}}.Commit(s.ctx, s.cl))
	}),

	"Queue.Cancel": cancelCall(func(s *optionScene, q *concurrency.Queue, pushID string, opts []concurrency.CancelOption) error {
		return q.Cancel(s.ctx, pushID, opts...)
	}),
	"Queue.CancelMany": cancelCall(func(s *optionScene, q *concurrency.Queue, pushID string, opts []concurrency.CancelOption) error {
		res, err := q.CancelMany(s.ctx, []string{pushID}, opts...)
		s.note(len(res.Changed))
		return err
	}),
	"Queue.CancelJob": cancelCall(func(s *optionScene, q *concurrency.Queue, _ string, opts []concurrency.CancelOption) error {
		return errorOf(q.CancelJob(s.ctx, "job", opts...))
	}),
	"Queue.CancelJobTx": cancelCall(func(s *optionScene, q *concurrency.Queue, _ string, opts []concurrency.CancelOption) error {
		return s.transact(func(tx *client.Tx) error { return errorOf(q.CancelJobTx(tx, "job", opts...)) })
	}),
	"Queue.CancelJobOp": cancelCall(func(s *optionScene, q *concurrency.Queue, _ string, opts []concurrency.CancelOption) error {
		return errorOf(concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.CancelJobOp("job", opts...)}}.Commit(s.ctx, s.cl))
	}),

	"QueuePage": callWith(func(s *optionScene, opts []concurrency.PageOption) {
		s.note(s.session.Queue(s.dir).Push(s.ctx, nil))
		names, _, err := concurrency.QueuePage(s.ctx, s.cl, 1, "" /* token */, opts...)
		s.note(len(names), err)
	}),
}

func (s *optionScene) transact(fn func(*client.Tx) error) error {
	return errorOf(s.cl.Transact(s.ctx, fn))
}

func (s *optionScene) execute(op client.Op) {
	res, err := s.cl.Txn(s.ctx, client.Txn{Then: []client.Op{op}})
	s.note(err)
	for _, r := range res.Results {
		s.note(r.KV, r.Count, r.Sum)
		for _, kv := range r.KVs {
			s.note(kv)
		}
	}
}

// loseSession lets the leases of the scene's session expire.
func (s *optionScene) loseSession() {
	s.cluster.Net.Partition([]string{"app"}, s.cluster.Names())
	time.Sleep(2 * concurrency.DefaultTTL)
	s.cluster.Net.Heal()
}

// noteChanges watches a few writes as a slow consumer.
func (s *optionScene) noteChanges(watch func(context.Context) iter.Seq2[client.Update, error]) {
	ctx, cancel := context.WithTimeout(s.ctx, 5*time.Second)
	defer cancel()
	updates := watch(ctx)

	written := make(chan error)
	time.AfterFunc(time.Second, func() {
		var err error
		for _, op := range slices.Repeat([]client.Op{client.OpPut(s.watchedKey, make([]byte, 1000)), client.OpDelete(s.watchedKey)}, 4) {
			err = errors.Join(err, errorOf(s.other.Txn(s.ctx, client.Txn{Then: []client.Op{op}})))
			time.Sleep(100 * time.Millisecond)
		}
		written <- err
	})

	// Where one update ends depends on when the idle shard reports its progress, so only the largest one counts.
	mostBytes := 0
	for u, err := range updates {
		if len(u.Events) == 0 {
			s.note(err, "no events")
		}
		bytes := 0
		for _, e := range u.Events {
			s.note(e.KV.Key, e.Deleted, e.Prev)
			bytes += len(e.KV.Value)
		}
		mostBytes = max(mostBytes, bytes)
		time.Sleep(time.Second)
	}
	s.note(mostBytes > 1000, <-written)
}

// abandonHolds holds the history twice, and notes whether the first hold still protects it after its process has died.
func (s *optionScene) abandonHolds(opts []client.HoldOption) {
	first, err := s.cl.Admin().HoldHistory(s.ctx, opts...)
	if err != nil {
		s.note(err)
		return
	}
	defer first.Close(s.ctx)
	time.Sleep(time.Second)
	held := must(s.cl.Put(s.ctx, s.dir+"a", nil)).Revision
	must(s.cl.Put(s.ctx, s.dir+"a", nil))
	first.Abandon()

	s.note(must(s.cl.Admin().HoldHistory(s.ctx, opts...)).Close(s.ctx))
	time.Sleep(10 * time.Second)
	s.compact()
	s.note(errors.Is(errorOf(s.cl.Get(s.ctx, s.dir+"a", client.AtRevision(held))), client.ErrCompacted))
}

// work lets one message fail, and leaves another one unacknowledged.
func (s *optionScene) work(q *concurrency.Queue) {
	if q.Name() != s.dir { // it consumes dead letters
		s.note(errorOf(q.TryPop(s.ctx)))
		return
	}
	s.note(q.Push(s.ctx, nil), q.Push(s.ctx, nil))
	s.note(q.Do(s.ctx, must(q.TryPop(s.ctx)), func(context.Context) error { return errors.ErrUnsupported }))
	for _, m := range must(q.List(s.ctx, concurrency.StateDelayed, 1, "" /* token */)).Messages {
		s.note(time.Until(m.Due).Round(time.Hour))
	}

	must(q.TryPop(s.ctx))
	s.note(must(q.List(s.ctx, concurrency.StateTaken, 1, "" /* token */)).Messages[0].Worker)
	time.Sleep(5 * time.Second)
	for range 2 {
		s.note(errorOf(q.TryPop(s.ctx)) == nil)
	}
}

// consumeSet lets one job of a set fail, takes another without settling it, and then counts those that are available.
func (s *optionScene) consumeSet(opts []concurrency.QueueOption) {
	q := s.session.Queue(s.dir)
	set := concurrency.NewQueueSet(s.session.Client(), s.dir, opts...)
	s.note(q.Push(s.ctx, nil))

	ctx, stop := context.WithTimeout(s.ctx, 5*time.Second)
	defer stop()
	fail := func(context.Context, concurrency.Message) error { return errors.ErrUnsupported }
	s.note(set.Work(ctx, fail, concurrency.OnError(func(concurrency.Message, error) { stop() })))
	for _, m := range must(q.List(s.ctx, concurrency.StateDelayed, 1, "" /* token */)).Messages {
		s.note(time.Until(m.Due).Round(time.Hour))
	}

	pop := func(n int) int {
		source, err := set.Find(s.ctx)
		if err != nil {
			return 0
		}
		return len(must(set.TryPopFrom(s.ctx, source, n)))
	}
	s.note(q.Push(s.ctx, nil), q.Push(s.ctx, nil), pop(1))
	for _, m := range must(q.List(s.ctx, concurrency.StateTaken, 1, "" /* token */)).Messages {
		s.note(m.Worker)
	}
	time.Sleep(5 * time.Second)
	s.note(pop(3), pop(3))
}

// workFunc is the method Work of a queue or a set.
type workFunc func(context.Context, func(context.Context, concurrency.Message) error, ...concurrency.WorkOption) error

// runWorker lets one job fail, and stops the worker while two others hang.
func (s *optionScene) runWorker(work workFunc, opts []concurrency.WorkOption) {
	q := s.session.Queue(s.dir)
	s.note(q.Push(s.ctx, []byte("fails")), q.Push(s.ctx, nil), q.Push(s.ctx, nil))
	ctx, stop := context.WithTimeout(s.ctx, 5*time.Second)
	defer stop()

	var runs atomic.Int64
	began := time.Now()
	err := work(ctx, func(ctx context.Context, m concurrency.Message) error {
		runs.Add(1)
		if len(m.Value) == 0 {
			<-ctx.Done()
		}
		return errors.ErrUnsupported
	}, opts...)
	s.note(err, runs.Load(), time.Since(began).Round(5*time.Second))
}
