package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

// Pairs writes pairs of keys in concurrent transactions that do not conflict, so that two-phase commit batches them. In the
// end, both keys of a pair must have one version for each executed transaction.
type Pairs struct {
	Recorder    *history.Recorder
	Bursts      *Registers // each client writes its pairs once per burst
	Tags        [2]string  // one for each key of a pair; they should map to different shards
	PerClient   int
	CallTimeout time.Duration

	mu     sync.Mutex // guards writes
	writes incrementsByKey
}

func (w *Pairs) keys(pair string) []string {
	return []string{"pair/{" + w.Tags[0] + "}" + pair, "pair/{" + w.Tags[1] + "}" + pair}
}

// Run is the work of one client until ctx ends.
func (w *Pairs) Run(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	for w.Bursts.awaitNextCall(ctx, rng) {
		var writing sync.WaitGroup
		for i := range w.PerClient {
			writing.Go(func() { w.write(ctx, cl, number, fmt.Sprintf("%d-%d", number, i)) })
		}
		writing.Wait()
		time.Sleep(w.Bursts.BurstLength)
	}
}

func (w *Pairs) write(ctx context.Context, cl *client.Client, number int, pair string) {
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	keys := w.keys(pair)
	_, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(keys[0], nil), client.OpPut(keys[1], nil)}})
	w.Recorder.RecordCall("pairs", number, history.CallTxn, err)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.writes.add(pair, err)
}

// Check compares the keys with the counted transactions, after all clients have stopped.
func (w *Pairs) Check(ctx context.Context, cl *client.Client) (violations error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for pair, n := range w.writes {
		keys := w.keys(pair)
		got, err := cl.GetMany(ctx, keys)
		if err != nil {
			return err
		}
		a, b := got.KVs[keys[0]], got.KVs[keys[1]]
		if a.Version != b.Version || a.ModRevision != b.ModRevision {
			violations = errors.Join(violations, fmt.Errorf("pair %s was not written atomically: %+v, %+v", pair, a, b))
		}
		violations = errors.Join(violations, n.check(keys[0], int(a.Version)))
	}
	return violations
}
