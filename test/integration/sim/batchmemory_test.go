package sim

import (
	"slices"
	"testing"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// A Batch message is charged for its decoded size until it has been executed.
func TestBatchKeepsDecodedCharge(t *testing.T) {
	withRelayCluster(t, Config{}, func(t *testing.T, c *Cluster) {
		const puts = 4000
		put := &kvdpb.WriteOp{Op: &kvdpb.WriteOp_Put{Put: &kvdpb.PutOp{Key: []byte("k")}}}
		c.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
		c.Net.Partition([]string{"n2"}, []string{"n3"})
		for _, name := range c.Names() {
			batch, err := kvdpb.NewKVClient(c.Conn(name)).Batch(t.Context())
			noError(t, err)
			noError(t, batch.Send(&kvdpb.BatchRequest{Id: 1, Writes: slices.Repeat([]*kvdpb.WriteOp{put}, puts)}))
		}
		time.Sleep(20 * time.Millisecond)

		charged := 0.0
		for _, name := range c.Names() {
			charged += c.Metric(name, "kvd_memory_used_bytes", "client_requests")
		}
		if want := float64(puts * unsafe.Sizeof(kvdpb.PutOp{})); charged < want {
			t.Errorf("got a charge of %v bytes, want at least %v", charged, want)
		}
		c.Net.Heal()
	})
}
