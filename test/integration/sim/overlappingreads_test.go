package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/check"
)

const crossRegionRoundTrip = 30 * time.Millisecond

// poissonLatencies makes count calls with Poisson arrivals, and returns their sorted latencies.
func poissonLatencies(t *testing.T, perSecond, count int, call func(ctx context.Context, i int) error) []time.Duration {
	arrivals := rand.New(rand.NewPCG(1, 2))
	latencies := make([]time.Duration, count)
	var calls sync.WaitGroup
	for i := range count {
		time.Sleep(time.Duration(arrivals.ExpFloat64() * float64(time.Second) / float64(perSecond)))
		calls.Go(func() {
			began := time.Now()
			if err := call(t.Context(), i); err != nil {
				t.Error(err)
			}
			latencies[i] = time.Since(began)
		})
	}
	calls.Wait()
	slices.Sort(latencies)
	return latencies
}

// TestReadsOverlap: under load, a read takes hardly longer than its round trips, because it waits for earlier reads neither in
// the client nor in the leader. All reads are for one shard, which is the worst case.
func TestReadsOverlap(t *testing.T) {
	const maxRatio = 1.15
	cfg := Config{Shards: 1, Latency: crossRegionRoundTrip / 2, SyncDelay: 2 * time.Millisecond, Etcd: true}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, shared *client.Client, m *client.Map) {
		put(t, shared, "{k}", "v")
		var separate []*client.Client
		for i := range 20 {
			separate = append(separate, c.Connect(fmt.Sprint("reader", i), client.Config{}))
		}
		follower := slices.IndexFunc(c.Names(), func(name string) bool { return name != m.Leaders[1] })
		gateway := c.ConnectEtcd("etcd")[follower]

		for _, row := range []struct {
			name       string
			roundTrips int
			read       func(context.Context, int) error
		}{
			{"get by separate clients", 2, func(ctx context.Context, i int) error {
				_, err := separate[i%len(separate)].Get(ctx, "{k}")
				return err
			}},
			{"get by a shared client", 2, func(ctx context.Context, _ int) error {
				_, err := shared.Get(ctx, "{k}")
				return err
			}},
			{"list by a shared client", 2, func(ctx context.Context, _ int) error {
				_, err := shared.RangePage(ctx, client.Prefix("{k}"))
				return err
			}},
			{"get through the etcd API", 3, func(ctx context.Context, _ int) error {
				_, err := gateway.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte("k")})
				return err
			}},
		} {
			poissonLatencies(t, 100, len(separate), row.read) // opens the connections
			for _, rate := range []int{100, 400, 2000} {
				latencies := poissonLatencies(t, rate, max(400, rate/2), row.read)
				ratio := float64(latencies[len(latencies)*9/10]) / float64(crossRegionRoundTrip) / float64(row.roundTrips)
				t.Logf("%s at %d/s: %.2f", row.name, rate, ratio)
				if ratio > maxRatio {
					t.Errorf("%s at %d/s: p90 is %.2f times its round trips, want at most %.2f", row.name, rate, ratio, maxRatio)
				}
			}
		}
	})
}

// TestFirstCallOfNewClient: a client does not connect a second time to a leader that is one of its endpoints.
func TestFirstCallOfNewClient(t *testing.T) {
	for maxRoundTrips, keyFile := range map[float64]string{5: "", 6: gatewayClusterKey(t)} {
		cfg := Config{Shards: 3, Latency: crossRegionRoundTrip / 2, ClusterKeyFile: keyFile}
		withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
			for id, key := range check.KeyPerShard(m, "first") {
				began := time.Now()
				_, err := c.Connect(fmt.Sprint("new", id), client.Config{}).GetWithInfo(t.Context(), key)
				noError(t, err)
				got := float64(time.Since(began)) / float64(crossRegionRoundTrip)
				if got > maxRoundTrips+0.1 { // a quorum check may wait briefly for a heartbeat
					t.Errorf("shard %d: got %.1f round trips, want at most %v", id, got, maxRoundTrips)
				}
			}
		})
	}
}
