package client_test

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// txnModel has the expected keys of a cluster with one writer.
type txnModel map[string]client.KeyValue

// keysInRange returns the keys from `start` on that are before `end`, in order. An empty end means no upper limit.
func (m txnModel) keysInRange(start, end string) []string {
	keys := slices.Sorted(maps.Keys(m))
	return slices.DeleteFunc(keys, func(k string) bool { return k < start || (end != "" && k >= end) })
}

// get returns what OpGet returns for a key.
func (m txnModel) get(key string) *client.KeyValue {
	if kv, ok := m[key]; ok {
		return &kv
	}
	return nil
}

// modelOp is an operation of a random transaction.
type modelOp struct {
	op           client.Op
	writtenRange [2]string // the range of keys that op may write, without its end
	// applyToModel executes the operation on a model, and returns its expected result.
	applyToModel func(m txnModel, revision uint64) client.OpResult
}

// keyPrefix is the prefix of all keys in random transactions. With a {tag}, they are all on one shard.
type keyPrefix string

func (k keyPrefix) randomKey(rng *rand.Rand) string { return fmt.Sprintf("%s%02d", k, rng.IntN(15)) }

func (k keyPrefix) randomPut(rng *rand.Rand, value string) modelOp {
	key, prev := k.randomKey(rng), rng.IntN(2) == 0
	var opts []client.PutOption
	if prev {
		opts = append(opts, client.WithPrev())
	}
	return modelOp{client.OpPut(key, []byte(value), opts...), [2]string{key, key + "\x00"}, func(m txnModel, rev uint64) (res client.OpResult) {
		old := m.get(key)
		if prev {
			res.KV = old
		}
		kv := client.KeyValue{Key: key, Value: []byte(value), CreateRevision: rev, ModRevision: rev, Version: 1}
		if old != nil {
			kv.CreateRevision, kv.Version = old.CreateRevision, old.Version+1
		}
		m[key] = kv
		return res
	}}
}

func (k keyPrefix) randomDelete(rng *rand.Rand) modelOp {
	key := k.randomKey(rng)
	return modelOp{client.OpDelete(key, client.WithPrev()), [2]string{key, key + "\x00"}, func(m txnModel, _ uint64) client.OpResult {
		old := m.get(key)
		delete(m, key)
		if old == nil {
			return client.OpResult{}
		}
		return client.OpResult{KV: old, Count: 1}
	}}
}

func (k keyPrefix) randomDeleteRange(rng *rand.Rand) modelOp {
	start, end := k.randomKey(rng), k.randomKey(rng)
	return modelOp{client.OpDeleteRange(client.Prefix(string(k)), client.From(start), client.To(end)),
		[2]string{start, end}, func(m txnModel, _ uint64) client.OpResult {
			keys := m.keysInRange(start, end)
			for _, key := range keys {
				delete(m, key)
			}
			return client.OpResult{Count: uint64(len(keys))}
		}}
}

func (k keyPrefix) randomGet(rng *rand.Rand) modelOp {
	key := k.randomKey(rng)
	return modelOp{client.OpGet(key), [2]string{}, func(m txnModel, _ uint64) client.OpResult { return client.OpResult{KV: m.get(key)} }}
}

func (k keyPrefix) randomRange(rng *rand.Rand) modelOp {
	start, end := k.randomKey(rng), k.randomKey(rng)
	within := []client.SelectOption{client.Prefix(string(k)), client.From(start), client.To(end)}
	if rng.IntN(4) == 0 {
		return modelOp{client.OpCount(within...), [2]string{}, func(m txnModel, _ uint64) client.OpResult {
			return client.OpResult{Count: uint64(len(m.keysInRange(start, end)))}
		}}
	}

	limit := rng.IntN(6)
	reverse := rng.IntN(2) == 0
	keysOnly := rng.IntN(4) == 0
	opts := []client.RangeOption{client.Limit(limit)}
	for _, w := range within {
		opts = append(opts, w)
	}
	if reverse {
		opts = append(opts, client.Reverse())
	}
	if keysOnly {
		opts = append(opts, client.KeysOnly())
	}

	return modelOp{client.OpRange(opts...), [2]string{}, func(m txnModel, _ uint64) (res client.OpResult) {
		keys := m.keysInRange(start, end)
		if reverse {
			slices.Reverse(keys)
		}
		if limit > 0 && len(keys) > limit {
			keys, res.More = keys[:limit], true
		}
		for _, key := range keys {
			kv := m[key]
			if keysOnly {
				kv.Value = nil
			}
			res.KVs = append(res.KVs, kv)
		}
		return res
	}}
}

// randomOps returns random operations that can be in one branch, because no two of them write the same key.
func (k keyPrefix) randomOps(rng *rand.Rand, value string) (steps []modelOp) {
	for range rng.IntN(6) {
		var s modelOp
		switch rng.IntN(8) {
		case 0:
			s = k.randomDelete(rng)
		case 1:
			s = k.randomDeleteRange(rng)
		case 2, 3:
			s = k.randomGet(rng)
		case 4, 5:
			s = k.randomRange(rng)
		default:
			s = k.randomPut(rng, value)
		}

		if !slices.ContainsFunc(steps, func(o modelOp) bool {
			return s.writtenRange[0] < o.writtenRange[1] && o.writtenRange[0] < s.writtenRange[1]
		}) {
			steps = append(steps, s)
		}
	}
	return steps
}

func clientOps(steps []modelOp) (ops []client.Op) {
	for _, s := range steps {
		ops = append(ops, s.op)
	}
	return ops
}

// TestTxnModel: random transactions on one shard and on several ones give the same results as a model, while requests
// and responses are lost or duplicated.
func TestTxnModel(t *testing.T) {
	seed := seeded.Seed(t)
	t.Run("one shard", func(t *testing.T) { testTxnModel(t, seed, "{t}", sim.Config{Shards: 2}) })
	t.Run("several shards", func(t *testing.T) { testTxnModel(t, seed, "t", sim.Config{Shards: 3}) })
}

func testTxnModel(t *testing.T, seed uint64, k keyPrefix, cfg sim.Config) {
	runInCluster(t, cfg, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, seed)
		defer p.close()
		p.setFaults(faultCounts{loseRequest: 50, loseReply: 100, duplicate: 150})
		cl, done := p.connect(t, "app", client.Config{AttemptTimeout: 500 * time.Millisecond, Timeout: time.Hour})
		defer done()

		rng := rand.New(rand.NewPCG(seed, 1))
		model, succeeded := txnModel{}, 0
		for n := range 600 {
			thenOps, elseOps := k.randomOps(rng, fmt.Sprint(n)), k.randomOps(rng, fmt.Sprint(n))
			txn := client.Txn{Then: clientOps(thenOps), Else: clientOps(elseOps)}
			want := true
			if rng.IntN(4) == 0 {
				start := k.randomKey(rng)
				end := k.randomKey(rng)
				since := uint64(0)
				keys := model.keysInRange(start, end)
				for _, key := range keys {
					since = max(since, model[key].ModRevision)
				}
				since -= min(since, rng.Uint64N(2))
				number := len(keys) + rng.IntN(2)*rng.IntN(2)
				held := number == len(keys)
				for _, key := range keys {
					held = held && model[key].ModRevision <= since
				}
				want = want && held
				txn.If = append(txn.If, client.IfNoneNewer(since, client.Prefix(string(k)), client.From(start), client.To(end)).Exactly(uint64(number)))
			}

			for range rng.IntN(3) {
				key, relation := k.randomKey(rng), client.Relation(rng.IntN(4))
				version := rng.Uint64N(3)
				order := cmp.Compare(model[key].Version, version)
				want = want && []bool{order == 0, order != 0, order < 0, order > 0}[relation]
				txn.If = append(txn.If, client.IfVersion(key, relation, version))
			}
			if len(txn.If)+len(thenOps)+len(elseOps) == 0 {
				continue
			}

			res, err := cl.Txn(timeoutContext(t, time.Hour), txn)
			if err != nil {
				t.Fatal(err)
			}
			if res.Succeeded != want {
				t.Fatalf("transaction %d: succeeded %v, not %v", n, res.Succeeded, want)
			}

			chosen := thenOps
			if !want {
				chosen = elseOps
			}
			if len(res.Results) != len(chosen) {
				t.Fatalf("transaction %d: %d results of %d operations", n, len(res.Results), len(chosen))
			}
			for i, s := range chosen {
				if want := s.applyToModel(model, res.Revision); !reflect.DeepEqual(res.Results[i], want) {
					t.Fatalf("transaction %d, operation %d of %d: %+v, want %+v", n, i+1, len(chosen), res.Results[i], want)
				}
			}
			if want {
				succeeded++
			}
		}

		if succeeded < 100 || succeeded > 550 {
			t.Errorf("%d of 600 transactions succeeded", succeeded)
		}
	})
}

// TestTxnErrors: invalid transactions are rejected with an error that names the reason.
func TestTxnErrors(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()

		many := make([]client.Op, client.MaxTxnOps+1)
		for i := range many {
			many[i] = client.OpGet("{t}")
		}
		compares := make([]client.Compare, client.MaxTxnOps+1)
		for i := range compares {
			compares[i] = client.IfExists("{t}")
		}
		ranges := make([]client.Op, client.MaxTxnRanges+1)
		for i := range ranges {
			ranges[i] = client.OpCount(client.Prefix("{t}"))
		}
		large := make([]client.Op, 9)
		for i := range large {
			large[i] = client.OpPut(fmt.Sprintf("{t}%d", i), make([]byte, client.MaxValueSize))
		}

		for _, c := range []struct {
			txn  client.Txn
			kind error
			want string
		}{
			{client.Txn{}, client.ErrInvalid, "empty"},
			{client.Txn{Then: many}, client.ErrInvalid, "10001 operations, the limit is 10000"},
			{client.Txn{If: compares}, client.ErrInvalid, "10001 compares, the limit is 10000"},
			{client.Txn{Then: ranges}, client.ErrInvalid, "257 ranges"},
			{client.Txn{Then: large}, client.ErrMessageTooLarge, "the limit is 8388608"},
			{client.Txn{Then: []client.Op{client.OpGet("")}}, client.ErrKeyEmpty, "operation 1 of then"},
			{client.Txn{Else: []client.Op{client.OpGet("{t}"), client.OpPut("{t}", nil, client.CreateOnly())}}, client.ErrInvalid, "operation 2 of else"},
			{client.Txn{If: []client.Compare{client.IfExists(strings.Repeat("k", 5000))}}, client.ErrKeyTooLarge, "compare 1"},
			{client.Txn{If: []client.Compare{client.IfExists("k").Exactly(1)}}, client.ErrInvalid, "compare 1"},
			{client.Txn{Then: []client.Op{client.OpRange(client.Prefix("{t}"), client.Stale())}}, client.ErrInvalid, "omit Stale"},
			{client.Txn{Then: []client.Op{client.OpPut("{t}", nil), client.OpDelete("{t}")}}, client.ErrInvalid, "write the same key"},
			{client.Txn{Else: []client.Op{client.OpPut("{t}x", nil), client.OpDeleteRange(client.Prefix("{t}"))}}, client.ErrInvalid, "two operations of else"},
			{client.Txn{Then: []client.Op{client.OpPut("{t}", nil, client.WithLease(7))}}, client.ErrLeaseNotFound, "the lease has expired"},
		} {
			_, err := cl.Txn(timeoutContext(t, time.Minute), c.txn)
			if !errors.Is(err, c.kind) || !strings.Contains(fmt.Sprint(err), c.want) {
				t.Errorf("%v, want %v and %q", err, c.kind, c.want)
			}
		}
	})
}

// TestTxnLimits: transactions up to the limits are executed, and larger ones are rejected. If the results of ranges and
// gets are too large for one response, the ranges end early and the gets return ErrAnswerLost.
func TestTxnLimits(t *testing.T) {
	runInCluster(t, sim.Config{}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)

		puts := make([]client.Op, client.MaxTxnOps)
		for i := range puts {
			puts[i] = client.OpPut(fmt.Sprintf("{many}%05d", i), nil)
		}
		if _, err := cl.Txn(ctx, client.Txn{Then: puts}); err != nil {
			t.Fatal(err)
		}
		res, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix("{many}")), client.OpCount(client.Prefix("{many}"))}})
		if err != nil || res.Results[0].Count != client.MaxTxnOps || res.Results[1].Count != 0 {
			t.Fatalf("%+v, %v", res, err)
		}

		exact := make([]client.Op, 8)
		for i := range exact {
			key := fmt.Sprintf("{exact}%d", i)
			exact[i] = client.OpPut(key, make([]byte, client.MaxTxnBytes/8-len(key)))
		}
		if _, err := cl.Txn(ctx, client.Txn{Then: exact}); err != nil {
			t.Fatal(err)
		}

		value := make([]byte, client.MaxValueSize-100)
		large := make([]client.Op, 8)
		for i := range large {
			large[i] = client.OpPut(fmt.Sprintf("{large}%d", i), value)
		}
		before, err := cl.Txn(ctx, client.Txn{Then: large})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Put(ctx, "{large}8", value); err != nil {
			t.Fatal(err)
		}

		read := []client.Op{client.OpRange(client.Prefix("{large}")), client.OpGet("{large}0"), client.OpCount(client.Prefix("{large}"))}
		res, err = cl.Txn(ctx, client.Txn{Then: read})
		if err != nil {
			t.Fatal(err)
		}
		if scan := res.Results[0]; len(scan.KVs) != 8 || !scan.More || scan.KVs[0].ModRevision != before.Revision {
			t.Errorf("%d keys, more %v", len(scan.KVs), scan.More)
		}
		if err := res.Results[1].Err; !errors.Is(err, client.ErrAnswerLost) || !strings.Contains(err.Error(), fmt.Sprint(res.Revision)) {
			t.Errorf("a get whose result did not fit into the response: %v", err)
		}
		if res.Results[2].Count != 9 {
			t.Errorf("the count is %d, want 9", res.Results[2].Count)
		}

		for i := range client.MaxTxnKeys + 1 {
			if i%1000 != 0 {
				continue
			}
			more := make([]client.Op, min(1000, client.MaxTxnKeys+1-i))
			for j := range more {
				more[j] = client.OpPut(fmt.Sprintf("{many}%05d", i+j), nil)
			}
			if _, err := cl.Txn(ctx, client.Txn{Then: more}); err != nil {
				t.Fatal(err)
			}
		}

		for _, txn := range []client.Txn{
			{Then: []client.Op{client.OpDeleteRange(client.Prefix("{many}"))}},
			{If: []client.Compare{client.IfNoneNewer(1<<52, client.Prefix("{many}"))}, Then: []client.Op{client.OpPut("{many}", nil)}},
			{If: []client.Compare{client.IfNoneNewer(1<<52, client.Prefix("{many}"))}},
		} {
			if _, err := cl.Txn(ctx, txn); !errors.Is(err, client.ErrTooManyKeys) || !strings.Contains(err.Error(), "10000") {
				t.Errorf("too many keys: %v", err)
			}
		}
	})
}

// TestTxnLimitsOverShards: the limits are the same for cross-shard transactions.
func TestTxnLimitsOverShards(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)

		puts, compares := make([]client.Op, client.MaxTxnOps), make([]client.Compare, client.MaxTxnOps)
		for i := range puts {
			key := fmt.Sprintf("many%05d", i)
			puts[i], compares[i] = client.OpPut(key, nil), client.IfMissing(key)
		}
		if res, err := cl.Txn(ctx, client.Txn{If: compares, Then: puts}); err != nil || !res.Succeeded {
			t.Fatalf("%+v, %v", res, err)
		}

		res, err := cl.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfNoneNewer(1<<52, client.Prefix("many")).Exactly(client.MaxTxnOps)},
			Then: []client.Op{client.OpCount(client.Prefix("many")), client.OpDeleteRange(client.Prefix("many"))},
		})
		// The limits for keys in ranges apply to each shard, and separately to comparisons and deletions.
		if err != nil || !res.Succeeded || res.Results[0].Count != client.MaxTxnOps || res.Results[1].Count != client.MaxTxnOps {
			t.Fatalf("%+v, %v", res, err)
		}

		exact := make([]client.Op, 8)
		for i := range exact {
			key := fmt.Sprintf("exact%d", i)
			exact[i] = client.OpPut(key, make([]byte, client.MaxTxnBytes/8-len(key)))
		}
		if _, err := cl.Txn(ctx, client.Txn{Then: exact}); err != nil {
			t.Fatal(err)
		}

		read := []client.Op{client.OpRange(client.Prefix("exact")), client.OpGet("exact0")}
		res, err = cl.Txn(ctx, client.Txn{Then: append(read, client.OpPut("other", nil))})
		if err != nil {
			t.Fatal(err)
		}
		if scan := res.Results[0]; len(scan.KVs) != 7 || !scan.More || scan.KVs[6].Key != "exact6" {
			t.Errorf("%d keys, more %v", len(scan.KVs), scan.More)
		}
		if _, err := cl.Txn(ctx, client.Txn{Then: append(slices.Clone(exact), client.OpPut("exact8", []byte("x")))}); !errors.Is(err, client.ErrMessageTooLarge) {
			t.Errorf("too large: %v", err)
		}
	})
}

// TestTxnSettled: if the response to a transaction is lost, Settle returns which branch was executed, even if the
// transaction only has ranges.
func TestTxnSettled(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		p := startProxies(t, c, 1)
		defer p.close()
		cl, done := p.connect(t, "app", client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)
		if _, err := cl.Put(ctx, "{t}", nil); err != nil {
			t.Fatal(err)
		}

		for _, succeeds := range []bool{true, false} {
			for _, op := range []client.Op{client.OpPut("{t}x", nil), client.OpDelete("{t}y"), client.OpDeleteRange(client.Prefix("{t}x"))} {
				p.setFaults(faultCounts{loseReply: 1000})
				txn := client.Txn{If: []client.Compare{client.IfExists("{t}")}, Then: []client.Op{op}, Else: []client.Op{op}}
				if !succeeds {
					txn.If = []client.Compare{client.IfMissing("{t}")}
				}
				short := timeoutContext(t, 3*time.Second)
				_, err := cl.Txn(short, txn)
				var unknown *client.OutcomeUnknownError
				if !errors.As(err, &unknown) {
					t.Fatalf("without a reply: %v", err)
				}

				p.setFaults(faultCounts{})
				s := mustSettle(t, unknown)
				if !s.Executed || s.Err != nil || s.Succeeded != succeeds || s.Revision == 0 {
					t.Errorf("settled: %+v", s)
				}
			}
		}
	})
}

// TestTxnWithoutQuorum: one of the shards of a transaction has no quorum. The error says so, and does not blame other
// transactions, even if there was a conflict before.
func TestTxnWithoutQuorum(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 5, Shards: 5}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{}, c.Names()...)
		defer done()
		keys := keyPerShard(t, cl)
		if _, err := cl.Put(t.Context(), keys[3], nil); err != nil {
			t.Fatal(err)
		}

		c.Crash("n1") // shard 1 is on n1, n2 and n3, and shard 3 on n3, n4 and n5
		c.Crash("n2")
		time.Sleep(5 * time.Second)
		for i := range 20 { // the node's last responses come at different times before the deadline
			_, err := cl.Txn(timeoutContext(t, 2*time.Second+time.Duration(i)*17*time.Millisecond),
				client.Txn{Then: []client.Op{client.OpPut(keys[3], nil), client.OpPut(keys[1], nil)}})
			checkLacksQuorum(t, "Txn", err)
		}

		attempts := 0
		_, transactErr := cl.Transact(timeoutContext(t, 10*time.Second), func(tx *client.Tx) error {
			if _, err := tx.Get(keys[3]); err != nil {
				return err
			}
			attempts++
			if attempts == 1 {
				if _, err := cl.Put(t.Context(), keys[3], nil); err != nil {
					return err
				}
				return tx.Put(keys[3], nil)
			}
			return errors.Join(tx.Put(keys[3], nil), tx.Put(keys[1], nil))
		})
		checkLacksQuorum(t, "Transact", transactErr)
	})
}

func checkLacksQuorum(t *testing.T, call string, err error) {
	t.Helper()
	if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrConflict) ||
		errors.Is(err, client.ErrOutcomeUnknown) || strings.Contains(err.Error(), "blocked by a transaction") {
		t.Errorf("%s: %v", call, err)
	}
}
