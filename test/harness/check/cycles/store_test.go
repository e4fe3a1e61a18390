package cycles

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// Sizes of the random histories.
const (
	clientCount      = 16
	slotCount        = 10 // how many keys are in use at a time
	maxAppendsPerKey = 64 // after this many appends, another key is used instead
	maxOpsPerTxn     = 5
)

// store executes each transaction at one point in time between its call and its return. So its history is strictly
// serializable, unless shortReadShare is positive.
type store struct {
	rng            *rand.Rand
	shortReadShare float64 // share of reads that lack the end of the list
	lists          map[string][]int
	lastElement    int            // last element that was appended
	generation     [slotCount]int // how often each key was replaced by another
}

// plannedTxn is a transaction whose steps are chosen when it is executed.
type plannedTxn struct {
	txn             history.Txn
	executedAt, end time.Duration // when it is executed
	hasNoEffect     bool
}

// generateHistory returns a history with n transactions of many clients. At the end, every key is read correctly once more.
// A few transactions fail, and a few have an unknown outcome.
func generateHistory(rng *rand.Rand, n int, weak float64) []history.Txn {
	plan := make([]plannedTxn, n)
	var free [clientCount]time.Duration // by client: when its last transaction ended
	for i := range plan {
		c := rng.IntN(clientCount)
		p := &plan[i]
		p.txn.ClientID, p.txn.CalledAt = c, free[c]+randomDuration(rng, time.Millisecond)
		p.executedAt = p.txn.CalledAt + randomDuration(rng, 5*time.Millisecond)
		p.end = p.executedAt + randomDuration(rng, 5*time.Millisecond)
		p.txn.ReturnedAt, free[c] = p.end, p.end
		switch rng.IntN(40) {
		case 0:
			p.txn.Outcome, p.hasNoEffect = history.Failed, true
		case 1:
			p.txn.Outcome, p.txn.ReturnedAt = history.Unknown, 0
			p.executedAt += randomDuration(rng, 50*time.Millisecond)
			p.hasNoEffect = rng.IntN(2) == 0
		}
	}

	slices.SortFunc(plan, func(a, b plannedTxn) int { return cmp.Compare(a.executedAt, b.executedAt) })
	s := &store{rng: rng, shortReadShare: weak, lists: make(map[string][]int)}
	for i := range plan {
		s.execute(&plan[i])
	}

	slices.SortFunc(plan, func(a, b plannedTxn) int { return cmp.Compare(a.end, b.end) })
	txns := make([]history.Txn, n, n+len(s.lists))
	end := time.Duration(0)
	for i, p := range plan {
		txns[i] = p.txn
		end = max(end, p.end, p.executedAt)
	}
	for key, list := range s.lists {
		end += 2
		txns = append(txns, history.Txn{ClientID: clientCount, CalledAt: end, ReturnedAt: end + 1, Ops: []history.MicroOp{readOp(key, list...)}})
	}
	return txns
}

func randomDuration(rng *rand.Rand, most time.Duration) time.Duration {
	return 1 + time.Duration(rng.Int64N(int64(most)))
}

func (s *store) execute(p *plannedTxn) {
	private := make(map[string][]int) // what a transaction without effect sees after its own appends
	touched := make(map[string]bool)  // a weak store would contradict itself if a transaction used a key twice
	for range 1 + s.rng.IntN(maxOpsPerTxn) {
		key := s.key()
		if touched[key] {
			continue
		}
		touched[key] = s.shortReadShare > 0

		list, ok := private[key]
		if !ok {
			list = s.lists[key]
		}
		if s.rng.IntN(2) == 0 {
			if p.hasNoEffect || s.rng.Float64() < s.shortReadShare {
				list = list[:s.rng.IntN(len(list)+1)]
			}
			p.txn.Ops = append(p.txn.Ops, readOp(key, slices.Clone(list)...))
			continue
		}

		s.lastElement++
		p.txn.Ops = append(p.txn.Ops, appendOp(key, s.lastElement))
		list = append(slices.Clip(list), s.lastElement)
		if p.hasNoEffect {
			private[key] = list
		} else {
			s.lists[key] = list
		}
	}
}

func (s *store) key() string {
	slot := s.rng.IntN(slotCount)
	key := fmt.Sprintf("key%d/%d", slot, s.generation[slot])
	if len(s.lists[key]) >= maxAppendsPerKey {
		s.generation[slot]++
	}
	return key
}
