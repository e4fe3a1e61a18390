package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// withStandby runs a test once a mirror has copied the Consul datacenter "old" to the cluster west.
func withStandby(t *testing.T, test func(t *testing.T, west *Cluster, to *client.Client, m *runningMirror)) {
	cfg := Config{Nodes: 1, Shards: 1}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, from *client.Client, _ *client.Map) {
		west, to, _ := startWithClient(t, cfg)
		defer west.Close()
		west.Net.SetLatency("n1", "mirror", 10*time.Millisecond)
		m := startMirror(t, from, west.Connect("mirror", client.Config{}), mirror.Options{})
		defer func() { m.stop() }()
		m.awaitCopied(put(t, from, "{consul/old}kfirst", "x"))
		test(t, west, to, m)
	})
}

// stopWithinTxn writes a transaction that the mirror has to split, and stops the mirror after the first part.
func (m *runningMirror) stopWithinTxn(to *client.Client, prefix string) (revision uint64) {
	const keys = 16
	var txn client.Txn
	for i := range keys {
		txn.Then = append(txn.Then, client.OpPut(fmt.Sprint(prefix, i), make([]byte, client.MaxTxnBytes/keys-1024), client.AllowReserved()))
	}
	ctx := timeoutContext(m.t, recoverTimeout)
	res, err := m.source.Txn(ctx, txn)
	noError(m.t, err)

	var copied client.CountResult
	for copied.Count == 0 {
		copied, err = to.Count(ctx, client.Prefix(prefix))
		noError(m.t, err)
	}
	m.stop()
	if copied.Count == keys {
		m.t.Fatal("got the whole transaction, want a part")
	}
	return res.Revision
}

// TestStandbyWithPartialTxn: a standby that has a part of a transaction cannot be promoted, whichever API the keys belong to.
// The next mirror completes the transaction.
func TestStandbyWithPartialTxn(t *testing.T) {
	for _, prefix := range []string{"large", "{consul/old}klarge", "{consul/new}klarge"} {
		t.Run(prefix, func(t *testing.T) {
			withStandby(t, func(t *testing.T, _ *Cluster, to *client.Client, m *runningMirror) {
				revision := m.stopWithinTxn(to, prefix)
				if _, err := mirror.Promote(t.Context(), to, mirror.PromoteOptions{}); !errors.Is(err, mirror.ErrInconsistent) {
					t.Fatalf("got %v, want ErrInconsistent", err)
				}

				m.start()
				m.awaitCopied(revision)
				compareKeys(t, m.source, to)
			})
		})
	}
}

// TestPartialTxnDuringPromotion: a promotion fails if the standby receives a part of a transaction after the first check.
func TestPartialTxnDuringPromotion(t *testing.T) {
	withStandby(t, func(t *testing.T, west *Cluster, to *client.Client, m *runningMirror) {
		operator := west.Connect("operator", client.Config{})
		_, err := mirror.ReadStatus(t.Context(), operator)
		noError(t, err)
		west.Net.SetLatency("n1", "operator", 200*time.Millisecond)

		promoted := make(chan error, 1)
		go func() {
			_, err := mirror.Promote(t.Context(), operator, mirror.PromoteOptions{})
			promoted <- err
		}()
		time.Sleep(250 * time.Millisecond)
		m.stopWithinTxn(to, "large")

		if err := <-promoted; !errors.Is(err, mirror.ErrInconsistent) {
			t.Errorf("got %v, want ErrInconsistent", err)
		}
	})
}
