package sim

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// modelCounter is an existing key in a txScript.
type modelCounter struct {
	value  int64
	hasTTL bool
}

// txScript is a random transaction function, with the effect that its calls would have one by one.
type txScript struct {
	calls       []func(*client.Tx) error
	state       map[string]modelCounter
	sums        map[*int64]int64
	replaced    []string // keys with a put or delete
	outOfBounds bool
	ensuresTTL  bool
}

func (s *txScript) addCall(rng *rand.Rand, key string) {
	old, exists := s.state[key]
	n := rng.Int64N(7) - 3
	var call func(*client.Tx) error
	kind := rng.IntN(8)
	if kind == 2 && slices.Contains(s.replaced, key) { // KeepTTL refers to the stored key, not to an earlier put
		kind = 1
	}
	if kind <= 2 {
		s.replaced = append(s.replaced, key)
	}

	switch kind {
	case 0:
		delete(s.state, key)
		call = func(tx *client.Tx) error { return tx.Delete(key) }
	case 1:
		s.state[key] = modelCounter{value: n}
		call = func(tx *client.Tx) error { return tx.Put(key, fmt.Append(nil, n)) }
	case 2:
		s.state[key] = modelCounter{n, old.hasTTL}
		call = func(tx *client.Tx) error { return tx.Put(key, fmt.Append(nil, n), client.KeepTTL()) }
	case 3:
		call = func(tx *client.Tx) error {
			found := false
			for kv, err := range tx.Range(client.Prefix(key)) {
				if err != nil {
					return err
				}
				found = string(kv.Value) == fmt.Sprint(old.value)
			}
			if found != exists {
				return fmt.Errorf("%s is %d: got %t, want %t", key, old.value, found, exists)
			}
			return nil
		}
	default:
		sum, floor, ceiling := new(int64), -rng.Int64N(8), rng.Int64N(8)
		s.sums[sum] = old.value + n
		s.outOfBounds = s.outOfBounds || old.value+n < floor || old.value+n > ceiling
		s.state[key] = modelCounter{old.value + n, old.hasTTL || !exists || s.ensuresTTL}
		ttl := client.WithTTL(time.Hour)
		if s.ensuresTTL {
			ttl = client.EnsureTTL(time.Hour)
		}
		call = func(tx *client.Tx) error {
			return tx.Increment(key, n, client.Min(floor), client.Max(ceiling), client.SumInto(sum), ttl)
		}
	}
	s.calls = append(s.calls, call)
}

// TestTxCombinesIncrements: any sequence of increments, writes and reads has the effect of its calls in order, or none if one of
// them crosses a bound.
func TestTxCombinesIncrements(t *testing.T) {
	rng := seeded.Rand(t)
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		keys := []string{tagOnShard(m, 1), tagOnShard(m, 2)}
		state := make(map[string]modelCounter)
		for round := range unlessShort(3000, 300) {
			script := txScript{state: maps.Clone(state), sums: make(map[*int64]int64), ensuresTTL: rng.IntN(2) == 0}
			for range 1 + rng.IntN(6) {
				script.addCall(rng, oneOf(rng, keys...))
			}
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				for _, call := range script.calls {
					if err := call(tx); errors.Is(err, client.ErrOutOfBounds) {
						break // ignoring the error must not commit the other writes
					} else if err != nil {
						return err
					}
				}
				return nil
			})

			if errors.Is(err, client.ErrOutOfBounds) != script.outOfBounds {
				t.Fatalf("round %d: got %v, want out of bounds: %t", round, err, script.outOfBounds)
			}
			if !script.outOfBounds {
				noError(t, err)
				state = script.state
				for got, want := range script.sums {
					if *got != want {
						t.Fatalf("round %d: got the sum %d, want %d", round, *got, want)
					}
				}
			}
			wantCounters(t, cl, state)
		}
	})
}

func wantCounters(t *testing.T, cl *client.Client, want map[string]modelCounter) {
	t.Helper()
	got := make(map[string]modelCounter)
	for kv, err := range cl.Range(t.Context()) {
		noError(t, err)
		counter := modelCounter{hasTTL: kv.Expiry != nil}
		noError(t, errorOf(fmt.Sscan(string(kv.Value), &counter.value)))
		got[kv.Key] = counter
	}
	if !maps.Equal(got, want) {
		t.Fatalf("got the counters %v, want %v", got, want)
	}
}

// TestTxIncrementIsNoRead: a concurrent increment makes the function run again only if it has also read the counter.
func TestTxIncrementIsNoRead(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for key, wantRuns := range map[string]int{"blind": 1, "read": 2} {
			runs := 0
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				runs++
				err := errors.Join(tx.Increment(key, 1), tx.Increment(key, 1, client.Min(0)))
				if key == "read" {
					err = errors.Join(err, errorOf(tx.Get(key)))
				}
				if runs == 1 {
					noError(t, errorOf(cl.Increment(t.Context(), key, 10)))
				}
				return err
			})
			noError(t, err)
			if runs != wantRuns {
				t.Errorf("%s: got %d runs, want %d", key, runs, wantRuns)
			}
			wantNumberAt(t, cl, key, 12)
		}
	})
}

// TestInvalidBounds: no write ignores a bound.
func TestInvalidBounds(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		ctx := t.Context()
		for i, err := range []error{
			errorOf(cl.Put(ctx, "n", nil, client.Min(0))),
			errorOf(cl.Put(ctx, "n", nil, client.Min(0), client.WithFence("lock", 1))),
			errorOf(cl.SetTTL(ctx, "n", time.Hour, client.Max(0))),
			errorOf(cl.IncrementWith(ctx, "n", 1, client.Min(2), client.Max(1))),
			errorOf(cl.Txn(ctx, txnOf(client.OpPut("n", nil, client.Max(0))))),
			errorOf(cl.Txn(ctx, txnOf(client.OpIncrement("n", 1, client.WithPrev())))),
			errorOf(cl.Txn(ctx, txnOf(client.OpIncrement("n", 1), client.OpIncrement("n", 1)))),
		} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("call %d: got %v, want ErrInvalid", i, err)
			}
		}

		for _, params := range []string{"min=", "min=1.5", "max=9223372036854775808", "min=2&max=1"} {
			keyedRequest{line: "POST keys/n?add=1&" + params}.wantReason(t, c, http.StatusBadRequest, "invalid")
		}
		for _, fields := range []string{`"min":0`, `"add":1.5`, `"add":1,"min":"0"`, `"add":1,"min":2,"max":1`, `"add":1,"ttl":"1m","ensure_ttl":"1m"`} {
			keyedRequest{line: `POST txn {"then":[{"increment":{"key":"n",` + fields + `}}]}`}.wantReason(t, c, http.StatusBadRequest, "invalid")
		}
		keyedRequest{line: "POST keys/n?add=1&max=0"}.wantReason(t, c, http.StatusConflict, "out_of_bounds")
		keyedRequest{line: "POST keys/n?add=-1&min=0"}.wantReason(t, c, http.StatusConflict, "out_of_bounds")
		keyedRequest{line: `POST txn {"then":[{"increment":{"key_base64":"/w==","add":1,"max":0}}]}`}.wantReason(t, c, http.StatusConflict, "key_base64")
		wantCounters(t, cl, nil)
	})
}

// TestTxnIncrementPermissions: as outside a transaction, an increment needs the permission to read and write, or else creates its key.
func TestTxnIncrementPermissions(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		counter := tagOnShard(m, 2)
		txn := txnOf(client.OpIncrement(tagOnShard(m, 1), 1), client.OpIncrement(counter, 5))
		for _, kind := range []string{"read", "write"} {
			if _, err := newUser(t, c, admin, kind+"-only", client.Permission{Kind: kind}).Txn(t.Context(), txn); !errors.Is(err, client.ErrDenied) {
				t.Errorf("with %s permission: got %v, want ErrDenied", kind, err)
			}
		}

		creator := newUser(t, c, admin, "creator", client.Permission{Kind: "create"})
		if res, err := creator.Txn(t.Context(), txn); err != nil || res.Results[1].Sum != 5 {
			t.Errorf("new counters: got %+v and error %v, want the sum 5", res, err)
		}
		if res, err := creator.Txn(t.Context(), txn); err != nil || res.Succeeded {
			t.Errorf("existing counters: got %+v and error %v, want a failed compare", res, err)
		}
		both := newUser(t, c, admin, "both", client.Permission{Kind: "read"}, client.Permission{Kind: "write"})
		noError(t, errorOf(both.Txn(t.Context(), txn)))
		wantNumberAt(t, admin, counter, 10)
	})
}

// TestBoundErrorHasCallersBounds: a rejection names only numbers that the caller has passed, although a commit merges the increments of
// a key, and shifts their bounds.
func TestBoundErrorHasCallersBounds(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		type step struct {
			delta  int64
			bounds []client.PutOption
		}
		add := func(delta int64, bounds ...client.PutOption) step { return step{delta, bounds} }
		endings := map[string]func(*client.Tx) error{
			"commit":    func(*client.Tx) error { return nil },
			"read":      func(tx *client.Tx) error { return errorOf(tx.Get("n")) },
			"overwrite": func(tx *client.Tx) error { return tx.Delete("n") },
		}
		put(t, cl, "n", "8")

		for want, steps := range map[string][]step{
			"be below its minimum of 0":                            {add(-9, client.Min(0)), add(2), add(20)},
			"be below its minimum of 7":                            {add(-1, client.Min(0)), add(-1, client.Min(7))},
			"be above its maximum of 9":                            {add(2, client.Max(9)), add(-5, client.Max(100))},
			"be below its minimum of 0 or above its maximum of 50": {add(-9, client.Min(0)), add(2, client.Max(50))},

			"still be above its maximum of 6 after adding -1: a bound applies to the sum": {add(-1, client.Max(6))},
			"still be below its minimum of 10 after adding 1: a bound applies to the sum": {add(1, client.Min(10))},
		} {
			for name, end := range endings {
				_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
					noError(t, tx.Increment("other", 1, client.Max(5)))
					for _, s := range steps {
						noError(t, tx.Increment("n", s.delta, s.bounds...))
					}
					return end(tx)
				})
				if !strings.HasSuffix(fmt.Sprint(err), `counter "n" would `+want) {
					t.Errorf("%s: got %v, want that it would %s", name, err, want)
				}
			}
		}
	})
}
