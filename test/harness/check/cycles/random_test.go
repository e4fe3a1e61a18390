package cycles

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestSerializable checks that Check accepts the histories of a strictly serializable store.
func TestSerializable(t *testing.T) {
	rng := seeded.Rand(t)
	for range 100 {
		if err := Check(generateHistory(rng, 1+rng.IntN(2000), 0)); err != nil {
			t.Fatal(err)
		}
	}
}

// opIndex identifies a step of a transaction.
type opIndex struct{ txn, step int }

// TestMutatedHistories changes one thing in a correct history, in ways that no strictly serializable store can explain.
func TestMutatedHistories(t *testing.T) {
	rng := seeded.Rand(t)
	const rounds, size = 100, 300
	for name, mutate := range mutations {
		caught := make(map[string]int)
		for range rounds {
			txns := generateHistory(rng, size, 0)
			mutated, ok := mutate(rng, txns)
			if !ok {
				continue
			}
			var anomaly *AnomalyError
			if err := Check(txns); !errors.As(err, &anomaly) {
				t.Fatalf("%s of %v is accepted: %v", name, txns[mutated.txn], err)
			}
			caught[anomaly.Name]++
		}

		if len(caught) == 0 {
			t.Errorf("%s: nothing was found to be spoilt", name)
		}
		t.Logf("%s: %v", name, caught)
	}
}

// mutations change one transaction of a history. They return false if they find none that they can change.
var mutations = map[string]func(*rand.Rand, []history.Txn) (opIndex, bool){
	"stale read": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		return mutateRead(rng, txns, func(r opIndex, key string, list []int) []int {
			for i, e := range list {
				if w := txns[appenderOf(txns, key, e)]; w.Outcome == history.Done && w.ReturnedAt < txns[r.txn].CalledAt {
					return slices.Clone(list[:i])
				}
			}
			return nil
		})
	},
	"lost append": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		return mutateRead(rng, txns, func(r opIndex, key string, list []int) []int {
			for _, e := range list {
				i := appenderOf(txns, key, e)
				if w := txns[i]; w.Outcome == history.Done && w.ReturnedAt < txns[r.txn].CalledAt {
					removeElement(txns, key, e, i)
					return slices.DeleteFunc(slices.Clone(list), func(v int) bool { return v == e })
				}
			}
			return nil
		})
	},
	"element twice": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		return mutateRead(rng, txns, func(_ opIndex, _ string, list []int) []int {
			return slices.Insert(slices.Clone(list), rng.IntN(len(list)), list[rng.IntN(len(list))])
		})
	},
	"garbage": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		return mutateRead(rng, txns, func(_ opIndex, _ string, list []int) []int {
			return append(slices.Clone(list), history.GarbageElement)
		})
	},
	"order": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		return mutateRead(rng, txns, func(r opIndex, key string, list []int) []int {
			if len(list) < 2 || !readElsewhere(txns, r, key, len(list)) {
				return nil
			}
			list = slices.Clone(list)
			i := rng.IntN(len(list) - 1)
			list[i], list[i+1] = list[i+1], list[i]
			return list
		})
	},
	"failed though it was read": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		var w opIndex
		_, ok := mutateRead(rng, txns, func(r opIndex, key string, list []int) []int {
			w.txn = appenderOf(txns, key, list[len(list)-1])
			if w.txn == r.txn {
				return nil
			}
			txns[w.txn].Outcome = history.Failed
			return list
		})
		return w, ok
	},
	"read before the append": func(rng *rand.Rand, txns []history.Txn) (opIndex, bool) {
		return mutateRead(rng, txns, func(r opIndex, key string, list []int) []int {
			w := appenderOf(txns, key, list[len(list)-1])
			if w == r.txn || txns[w].CalledAt == 0 {
				return nil
			}
			txns[r.txn].CalledAt, txns[r.txn].ReturnedAt = 0, txns[w].CalledAt-1
			return list
		})
	},
}

// mutateRead changes what a transaction read at one key. It chooses a transaction that is done and did not append to
// that key.
func mutateRead(rng *rand.Rand, txns []history.Txn, change func(r opIndex, key string, list []int) []int) (opIndex, bool) {
	for _, i := range rng.Perm(len(txns)) {
		ops := txns[i].Ops
		if txns[i].Outcome != history.Done {
			continue
		}

		step := rng.IntN(len(ops))
		key, list := ops[step].Key, ops[step].List
		appends := slices.ContainsFunc(ops, func(m history.MicroOp) bool { return m.Kind == history.Append && m.Key == key })
		if len(list) == 0 || appends {
			continue
		}

		changed := change(opIndex{i, step}, key, list)
		if changed == nil {
			continue
		}
		for j, m := range ops {
			if m.Key == key {
				ops[j].List = changed
			}
		}
		return opIndex{i, step}, true
	}
	return opIndex{}, false
}

// appenderOf returns the transaction that appended an element.
func appenderOf(txns []history.Txn, key string, value int) int {
	return slices.IndexFunc(txns, func(x history.Txn) bool {
		return slices.ContainsFunc(x.Ops, func(m history.MicroOp) bool {
			return m.Kind == history.Append && m.Key == key && m.Element == value
		})
	})
}

// removeElement removes an element from all reads, except in the transaction that appended it.
func removeElement(txns []history.Txn, key string, value, writer int) {
	for i, x := range txns {
		for j, m := range x.Ops {
			if i != writer && m.Key == key {
				x.Ops[j].List = slices.DeleteFunc(slices.Clone(m.List), func(v int) bool { return v == value })
			}
		}
	}
}

// readElsewhere reports whether another transaction that is done has read at least n elements of a list.
func readElsewhere(txns []history.Txn, r opIndex, key string, n int) bool {
	for i, x := range txns {
		if i == r.txn || x.Outcome != history.Done {
			continue
		}
		if slices.ContainsFunc(x.Ops, func(m history.MicroOp) bool { return m.Key == key && len(m.List) >= n }) {
			return true
		}
	}
	return false
}

// TestStaleReadsInLargeHistory checks that a single stale read among 100,000 transactions is found, and explained with
// few transactions. It does the same with a store that often returns stale data.
func TestStaleReadsInLargeHistory(t *testing.T) {
	rng := seeded.Rand(t)
	oneStale := generateHistory(rng, 100_000, 0)
	if _, ok := mutations["stale read"](rng, oneStale); !ok {
		t.Fatal("there is no read that can be made stale")
	}

	for name, txns := range map[string][]history.Txn{
		"one stale read": oneStale, "weak": generateHistory(rng, 100_000, 0.1),
	} {
		start := time.Now()
		err := Check(txns)
		t.Logf("%s: checked in %v: %v", name, time.Since(start), err)
		var anomaly *AnomalyError
		if !errors.As(err, &anomaly) {
			t.Fatalf("%s: %v", name, err)
		}
		// The first cycle may be long, but then a short one must follow.
		if offset := strings.LastIndex(anomaly.Explanation, " = ["); strings.Count(anomaly.Explanation[offset:], "\n") > 6 {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func BenchmarkCheck(b *testing.B) {
	for name, size := range map[string]int{"10k": 10_000, "100k": 100_000, "400k": 400_000} {
		b.Run(name, func(b *testing.B) {
			txns := generateHistory(rand.New(rand.NewPCG(1, 2)), size, 0)
			for b.Loop() {
				if err := Check(txns); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
