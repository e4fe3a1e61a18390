package workload

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
)

// HotPairs increments numbered pairs of counters without a tag. Concurrent increments of a pair queue if it spans two
// shards, which makes the cluster gather it. The zero value is ready, and safe for concurrent use.
type HotPairs struct {
	mu     sync.Mutex
	totals map[int]pairTotals
}

type pairTotals struct{ confirmed, unknown int }

func pairKeys(pair int) []string {
	return []string{fmt.Sprint("hot-pairs/", pair, "/a"), fmt.Sprint("hot-pairs/", pair, "/b")}
}

// PairIsApart reports whether the counters of a pair are on different shards.
func PairIsApart(m *client.Map, pair int) bool {
	keys := pairKeys(pair)
	return m.Owners[slot.Of([]byte(keys[0]))] != m.Owners[slot.Of([]byte(keys[1]))]
}

// NextPairApart returns the first pair after the given one that is on two shards, or the next one if there is only one shard.
func NextPairApart(m *client.Map, after int) int {
	for pair := after + 1; pair < after+100; pair++ {
		if PairIsApart(m, pair) {
			return pair
		}
	}
	return after + 1
}

// Increment adds 1 to both counters of a pair, in one transaction.
func (h *HotPairs) Increment(ctx context.Context, cl *client.Client, pair int) error {
	keys := pairKeys(pair)
	_, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpIncrement(keys[0], 1), client.OpIncrement(keys[1], 1)}})

	h.mu.Lock()
	defer h.mu.Unlock()
	if h.totals == nil {
		h.totals = make(map[int]pairTotals)
	}
	totals := h.totals[pair]
	switch {
	case err == nil:
		totals.confirmed++
	case errors.Is(err, client.ErrOutcomeUnknown), errors.Is(err, client.ErrRequestExpired), errors.Is(err, client.ErrAnswerLost):
		totals.unknown++
	}
	h.totals[pair] = totals
	return err
}

// Check returns an error unless both counters of each pair are equal, and count every confirmed increment exactly once.
func (h *HotPairs) Check(ctx context.Context, cl *client.Client) error {
	h.mu.Lock()
	defer h.mu.Unlock()

	stored := make(map[string]int)
	for kv, err := range cl.Range(ctx, client.Prefix("hot-pairs/")) {
		if err != nil {
			return err
		}
		stored[kv.Key], err = strconv.Atoi(string(kv.Value))
		if err != nil {
			return fmt.Errorf("%s: %w", kv.Key, err)
		}
	}

	for _, pair := range slices.Sorted(maps.Keys(h.totals)) {
		keys, totals := pairKeys(pair), h.totals[pair]
		a, b := stored[keys[0]], stored[keys[1]]
		if a != b || a < totals.confirmed || a > totals.confirmed+totals.unknown {
			return fmt.Errorf("hot pair %d counts %d and %d, after %d confirmed increments and %d of unknown outcome",
				pair, a, b, totals.confirmed, totals.unknown)
		}
	}
	return nil
}
