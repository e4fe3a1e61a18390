package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
)

// pushForm pushes messages in one transaction, in their order. It may also write otherKey.
type pushForm func(ctx context.Context, cl *client.Client, q *concurrency.Queue, otherKey string, values ...string) error

var pushForms = []pushForm{pushAlone, pushAsAnchor, pushAsParticipant, pushInElse, pushNamedJobs, pushPlaced}

func pushOpsOf(ctx context.Context, q *concurrency.Queue, values []string) (all []client.Op, _ error) {
	for _, value := range values {
		ops, err := q.PushOps(ctx, []byte(value))
		if err != nil {
			return nil, err
		}
		all = append(all, ops...)
	}
	return all, nil
}

func commitPushes(ctx context.Context, cl *client.Client, q *concurrency.Queue, values []string, txnOf func([]client.Op) client.Txn) error {
	ops, err := pushOpsOf(ctx, q, values)
	if err != nil {
		return err
	}
	return errorOf(cl.Txn(ctx, txnOf(ops)))
}

func pushAlone(ctx context.Context, cl *client.Client, q *concurrency.Queue, _ string, values ...string) error {
	return commitPushes(ctx, cl, q, values, func(ops []client.Op) client.Txn { return client.Txn{Then: ops} })
}

func pushAsAnchor(ctx context.Context, cl *client.Client, q *concurrency.Queue, otherKey string, values ...string) error {
	return commitPushes(ctx, cl, q, values, func(ops []client.Op) client.Txn {
		return client.Txn{Then: append(ops, client.OpPut(otherKey, nil))}
	})
}

func pushInElse(ctx context.Context, cl *client.Client, q *concurrency.Queue, otherKey string, values ...string) error {
	return commitPushes(ctx, cl, q, values, func(ops []client.Op) client.Txn {
		never := client.IfVersion(otherKey, client.Less, 0)
		return client.Txn{If: []client.Compare{never}, Then: []client.Op{client.OpPut(otherKey, nil)}, Else: ops}
	})
}

func pushAsParticipant(ctx context.Context, cl *client.Client, q *concurrency.Queue, otherKey string, values ...string) error {
	return errorOf(cl.Transact(ctx, func(tx *client.Tx) error {
		err := tx.Put(otherKey, nil)
		for _, value := range values {
			err = errors.Join(err, q.PushTx(tx, []byte(value)))
		}
		return err
	}))
}

// pushNamedJobs names each job after its value.
func pushNamedJobs(ctx context.Context, cl *client.Client, q *concurrency.Queue, otherKey string, values ...string) error {
	txn := concurrency.JobTxn{Txn: client.Txn{Then: []client.Op{client.OpIncrement(otherKey+"-count", 1)}}}
	for _, value := range values {
		txn.ThenJobs = append(txn.ThenJobs, q.PushJobOp(value, []byte(value)))
	}
	return errorOf(txn.Commit(ctx, cl))
}

// pushPlaced chooses the positions itself, as a client may. Its sequence numbers are the lowest, so it would win a tie.
func pushPlaced(ctx context.Context, cl *client.Client, q *concurrency.Queue, otherKey string, values ...string) error {
	prefix := queue.PrefixOf(q.Name())
	read, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet(prefix.Key(queue.Timers, ""))}})
	if err != nil {
		return err
	}
	ops := []client.Op{client.OpPut(otherKey, nil)}
	for i, value := range values {
		position := queue.Position(0, read.Revision, uint64(queue.MaxBatch+i))
		ops = append(ops, client.OpPut(prefix.Key(queue.Waiting, position), queue.Encode(0, []byte(value)), client.AllowReserved()))
	}
	return errorOf(cl.Txn(ctx, client.Txn{Then: ops}))
}

// checkPushOrder checks that the waiting messages with the wanted values are in that order, and that all messages are placed.
func checkPushOrder(ctx context.Context, cl *client.Client, name string, want []string) error {
	prefix := queue.PrefixOf(name)
	stored := make(map[string]string)
	var got, keys []string
	for kv, err := range cl.Range(ctx, client.Prefix(string(prefix))) {
		if err != nil {
			return err
		}
		stored[kv.Key] = string(kv.Value)
		keys = append(keys, kv.Key)
	}

	for _, key := range keys {
		if _, unplaced := queue.Unplaced(key); unplaced {
			return fmt.Errorf("push order: the message %s has no position", key)
		}
		switch _, part, _, _ := queue.Split(key); part {
		case queue.Waiting:
			if _, value, _ := queue.Decode([]byte(stored[key])); slices.Contains(want, string(value)) {
				got = append(got, string(value))
			}
		case queue.Locations:
			if _, exists := stored[string(prefix)+stored[key]]; !exists {
				return fmt.Errorf("push order: a name in queue %s leads to %s, which does not exist", name, stored[key])
			}
		}
	}
	if !slices.Equal(got, want) {
		return fmt.Errorf("push order: queue %s has the messages %v, want %v", name, got, want)
	}
	return nil
}

// TestTxnPushOrder: each form of push comes after each other one that has returned.
func TestTxnPushOrder(t *testing.T) {
	cfg := Config{Shards: 2}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, shards *client.Map) {
		ctx, keys := t.Context(), check.KeyPerShard(shards, "k")
		var want []string
		push := func(form pushForm) {
			// The sequence numbers of a new session say nothing about the order.
			session := openSession(t, cl)
			defer session.Close(ctx)
			values := []string{strconv.Itoa(len(want)), strconv.Itoa(len(want) + 1)}
			noError(t, form(ctx, cl, session.Queue(keys[1]), "{"+keys[2]+"}", values...))
			want = append(want, values...)
		}
		for _, first := range pushForms {
			for _, second := range pushForms {
				push(first)
				push(second)
			}
		}
		noError(t, checkPushOrder(ctx, cl, keys[1], want))
	})
}

// TestRangeSeesEarlierPush: a range in a transaction returns the messages that it has pushed, under their final keys.
func TestRangeSeesEarlierPush(t *testing.T) {
	withJobQueue(t, func(t *testing.T, cl *client.Client, q *concurrency.Queue) {
		ops, err := q.PushOps(t.Context(), []byte("job"))
		noError(t, err)
		list := client.OpRange(client.Prefix(concurrency.QueuePrefix(q.Name())))
		res, err := cl.Txn(t.Context(), client.Txn{Then: append(ops, list)})
		noError(t, err)
		listed := res.Results[1].KVs
		if len(listed) != 1 {
			t.Fatalf("the range got %d keys, want the message", len(listed))
		}
		if _, err := cl.Get(t.Context(), listed[0].Key); err != nil {
			t.Errorf("the range got a key that is not stored: %v", err)
		}
	})
}

// TestPushAdmission: a node places only the messages of a push.
func TestPushAdmission(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		unplaced := func(name string) string {
			return queue.PrefixOf(name).Key(queue.Waiting, queue.Position(0, queue.LastRevision, 1))
		}
		putOp := func(key string) *kvdpb.TxnOp {
			return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: []byte(key)}}}
		}
		send := func(req *kvdpb.TxnRequest) error {
			req.Push = true
			return errorOf(c.KV("n1").Txn(ctx, req))
		}

		message := putOp(unplaced("jobs"))
		requests := map[string]*kvdpb.TxnRequest{
			"another key": {Then: []*kvdpb.TxnOp{message, putOp("key")}},
			"two queues":  {Then: []*kvdpb.TxnOp{message, putOp(unplaced("other"))}},
			"else":        {Then: []*kvdpb.TxnOp{message}, Otherwise: []*kvdpb.TxnOp{message}},
		}
		for name, req := range requests {
			if err := send(req); err != nil {
				t.Errorf("%s: got %v, want success", name, err)
			}
		}

		withTTL := client.OpPut(unplaced("jobs"), nil, cl.Internal().Unplaced(), client.WithTTL(time.Hour))
		if _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{withTTL}}); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("got %v for a push with a TTL, want ErrInvalid", err)
		}

		// Mirrors and restores copy keys this way.
		noError(t, errorOf(cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(unplaced("copy"), nil, client.AllowReserved())}})))
		if _, err := cl.Get(ctx, unplaced("copy")); err != nil {
			t.Errorf("got %v for a copied message, want its key unchanged", err)
		}
	})
}

// TestPushThatReadsItself: a node rejects a push whose reads or compares would miss the final keys of its messages.
func TestPushThatReadsItself(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		prefix := queue.PrefixOf("jobs")
		key := []byte(prefix.Key(queue.Waiting, queue.Position(0, queue.LastRevision, 1)))
		push := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Put{Put: &kvdpb.PutOp{Key: key}}}
		get := func(key string) *kvdpb.TxnOp {
			return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Get{Get: &kvdpb.GetOp{Key: []byte(key)}}}
		}
		list := func(start, end string) *kvdpb.TxnOp {
			return &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: []byte(start), End: []byte(end)}}}
		}
		from, to := prefix.Range(queue.Waiting)
		drop := &kvdpb.TxnOp{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte(from), End: key}}}
		isMissing := &kvdpb.Compare{Key: key, Relation: kvdpb.Relation_RELATION_EQUAL, Target: &kvdpb.Compare_Version{}}

		for name, req := range map[string]*kvdpb.TxnRequest{
			"get":          {Then: []*kvdpb.TxnOp{push, get(string(key))}},
			"get of name":  {Then: []*kvdpb.TxnOp{push, get(prefix.LocationKey("job"))}},
			"range":        {Then: []*kvdpb.TxnOp{push, list(from, to)}},
			"open range":   {Otherwise: []*kvdpb.TxnOp{push, list("a", "")}},
			"range delete": {Then: []*kvdpb.TxnOp{push, drop}},
			"compare":      {Then: []*kvdpb.TxnOp{push}, Compares: []*kvdpb.Compare{isMissing}},
		} {
			req.Push = true
			if _, err := c.KV("n1").Txn(t.Context(), req); !strings.Contains(fmt.Sprint(err), "invalid push") {
				t.Errorf("%s: got %v, want a rejection of the push", name, err)
			}
		}
		others := []*kvdpb.TxnOp{push, get("key"), list("a", "b"), list("r", "")}
		noError(t, errorOf(c.KV("n1").Txn(t.Context(), &kvdpb.TxnRequest{Push: true, Then: others})))

		// The client places such a message itself.
		session := openSession(t, cl)
		defer session.Close(t.Context())
		txn := concurrency.JobTxn{ThenJobs: []concurrency.JobOp{session.Queue("jobs").PushJobOp("job", nil)}}
		txn.Then = []client.Op{client.OpGet(prefix.LocationKey("job"))}
		noError(t, errorOf(txn.Commit(t.Context(), cl)))
	})
}

// TestPushOrderWithStaleMap: for a transaction that also reads a queue, one read yields the revision for all queues that the client
// believes to be on a shard. If a queue has moved, that revision must still follow the pushes on its new shard.
func TestPushOrderWithStaleMap(t *testing.T) {
	cfg := Config{Shards: 2}
	for name, names := range map[string][]string{"moved first": {"moved", "kept"}, "moved last": {"kept", "moved"}} {
		t.Run(name, func(t *testing.T) {
			withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, shards *client.Map) {
				ctx, keys := t.Context(), check.KeyPerShard(shards, "k")
				queues := map[string]string{"moved": keys[1]}
				for i := 0; queues["kept"] == ""; i++ {
					if key := check.KeyPerShard(shards, fmt.Sprint("kept", i))[1]; slot.Of([]byte(key)) != slot.Of([]byte(keys[1])) {
						queues["kept"] = key
					}
				}
				stale := c.Connect("stale", client.Config{})
				producer, session := openSession(t, stale), openSession(t, cl)
				defer producer.Close(ctx)
				defer session.Close(ctx)
				noError(t, producer.Queue(queues["kept"]).Push(ctx, []byte("0")))

				c.Net.Partition([]string{"stale"}, c.Names())
				var moved slot.Set
				moved.Add(slot.Of([]byte(keys[1])))
				c.MoveSlots(&moved, 2)
				q := session.Queue(queues["moved"])
				noError(t, errors.Join(q.Push(ctx, []byte("1")), q.Push(ctx, []byte("2"))))

				var ops []client.Op
				for _, name := range names {
					push, err := producer.Queue(queues[name]).PushOps(ctx, []byte("3"))
					noError(t, err)
					ops = append(ops, push...)
				}
				ops = append(ops, client.OpGet(queue.PrefixOf(queues["kept"]).PauseKey()))

				// The transaction groups its queues while the client is still partitioned.
				time.AfterFunc(time.Millisecond, c.Net.Heal)
				noError(t, errorOf(stale.Txn(ctx, client.Txn{Then: ops})))
				noError(t, q.Push(ctx, []byte("4")))
				noError(t, checkPushOrder(ctx, cl, queues["moved"], []string{"1", "2", "3", "4"}))
				noError(t, checkPushOrder(ctx, cl, queues["kept"], []string{"0", "3"}))
			})
		})
	}
}
