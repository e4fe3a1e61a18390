package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/history"
)

var _ = registerFeatures(feature{
	name:    "dense-requests",
	percent: 20,
	needs:   []string{"memory-pressure"},
	paths:   []string{"dense request rejected for memory", pathAdmission},
	start:   func(s *swarm) { s.runClients("dense-requests", clientsPerWorkload, s.sendDenseRequests) },
})

// sendDenseRequests sends small transactions that decode to large ones, so they wait for memory after they have arrived. The
// version of their key shows that each acknowledged one was executed once, and that no rejected one was.
func (s *swarm) sendDenseRequests(ctx context.Context, cl *client.Client, number int, rng *rand.Rand) {
	key := fmt.Sprint("dense/", number)
	txn := client.Txn{
		If:   slices.Repeat([]client.Compare{client.IfVersion(key, client.Less, 1<<20)}, 600),
		Then: []client.Op{client.OpPut(key, nil)},
	}

	var acknowledged, unknown uint64
	for sleepFor(ctx, durationBelow(rng, 4*time.Second)) {
		write, cancel := context.WithTimeout(ctx, oneOf(rng, s.callTimeout()/4, s.callTimeout()))
		_, err := cl.Txn(write, txn)
		cancel()
		s.recorder.RecordCall("dense-requests", number, history.CallTxn, err)
		switch {
		case err == nil:
			acknowledged++
		case history.IsUncertain(err), history.WasExecuted(err):
			unknown++
		case errors.Is(err, client.ErrOverloaded):
			s.reached("dense request rejected for memory")
		}

		kv, err := cl.Get(ctx, key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			continue
		}
		if kv.Version < acknowledged || kv.Version > acknowledged+unknown {
			s.report(fmt.Errorf("%s has version %d after %d acknowledged writes and %d with an unknown outcome", key, kv.Version, acknowledged, unknown))
			return
		}
	}
}
