package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// TestInquiryOvertakesResolve: a committed transaction of slot 0 is applied in full, even if the participant learns the
// coordinator's floor before the decision.
func TestInquiryOvertakesResolve(t *testing.T) {
	delayDecision := func(_ string, step shard.TxnStep) {
		if step == twophase.StepSendDecision {
			time.Sleep(time.Second)
		}
	}
	withSettledCluster(t, Config{OnTxnStep: delayDecision}, func(t *testing.T, _ *Cluster, cl *client.Client, m *client.Map) {
		first, second := "{0}", tagOnShard(m, 3-m.Owners[0])
		for i := 1; slot.Of([]byte(first)) != 0; i++ {
			first = fmt.Sprintf("{%d}", i)
		}

		var keys []string
		for i := range 2 {
			a, b := fmt.Sprint(first, i), fmt.Sprint(second, i)
			_, err := cl.Txn(t.Context(), client.Txn{Then: []client.Op{client.OpPut(a, nil), client.OpPut(b, nil)}})
			noError(t, err)
			keys = append(keys, a, b)
			time.Sleep(250 * time.Millisecond)
		}

		time.Sleep(5 * time.Second)
		for _, key := range keys {
			if _, err := cl.Get(t.Context(), key); err != nil {
				t.Errorf("got %v, want the acknowledged key", err)
			}
		}
	})
}
