package robustness

import (
	"context"
	"os"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"golang.org/x/time/rate"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

const (
	healthTimeout = time.Minute
	// validationTimeout is how long the validation may take.
	validationTimeout = 5 * time.Minute
	// faultTime is how long a leader is down or paused, and calmTime is the time between two faults.
	faultTime = 3 * time.Second
	calmTime  = 2 * time.Second
)

// TestLinearizable: while leaders are killed and paused, etcd clients only get responses that a single etcd could have
// given.
func TestLinearizable(t *testing.T) {
	traffic.RequestTimeout = 2 * time.Second // the default is too short for a busy machine
	for _, c := range []struct {
		name    string
		traffic traffic.Traffic
	}{{"writes, transactions and leases", traffic.EtcdPutDeleteLease}, {"deletions", traffic.EtcdDelete}} {
		t.Run(c.name, func(t *testing.T) {
			nodes, log := cluster.Start(t, cluster.Options{Etcd: true}), zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel))
			set := client.NewSet(identity.NewIDProvider(), time.Now())
			defer set.Close()
			runTraffic(t, nodes, set, c.traffic, log)

			seen := set.Reports()
			stored := readHistory(t, nodes.Client(), seen)
			calls, events := 0, 0
			for i := range seen {
				stored.rankReport(&seen[i])
				calls += len(seen[i].KeyValue)
				events += seen[i].WatchEventCount()
			}

			t.Logf("validating %d calls, %d events of watches, and %d revisions", calls, events, len(stored.revisions))
			result := validate.ValidateAndReturnVisualize(log, validate.Config{ExpectRevisionUnique: c.traffic.ExpectUniqueRevision()},
				seen, stored.requests(seen), validationTimeout)
			if err := result.Error(); err != nil {
				t.Error(err)
			}
			if result.Linearization.Error() != nil {
				t.Log(explain(result.Linearization, seen))
			}
		})
	}
}

// runTraffic runs the clients while leaders fail.
func runTraffic(t *testing.T, nodes *cluster.Cluster, set *client.ClientSet, work traffic.Traffic, log *zap.Logger) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ports := nodes.EtcdEndpoints()
	first, err := set.NewClient(ports)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := first.Get(ctx, "key"); err != nil { // the validators need a first read of the empty keyspace
		t.Fatal(err)
	}

	var working sync.WaitGroup
	finish := make(chan struct{})
	keys := traffic.NewKeyStore(10, "key")
	storage := traffic.NewKubernetesStorage()
	limiter := rate.NewLimiter(rate.Limit(traffic.KeyValueVeryLow.MaximalQPS), traffic.KeyValueVeryLow.BurstableQPS)
	err = traffic.SimulateKeyValueTraffic(ctx, &working, &traffic.KeyValueVeryLow, ports, set, work, traffic.RunTrafficLoopParam{
		QPSLimiter:                         limiter,
		IDs:                                set.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(traffic.KeyValueVeryLow.MaxNonUniqueRequestConcurrency),
		KeyStore:                           keys,
		Storage:                            storage,
		Finish:                             finish,
	})
	if err != nil {
		t.Fatal(err)
	}

	err = traffic.SimulateWatchTraffic(ctx, &working, &traffic.WatchDefault, ports, set, work, traffic.RunWatchLoopParam{
		Config:     traffic.WatchDefault,
		QPSLimiter: limiter,
		KeyStore:   keys,
		Storage:    storage,
		Finish:     finish,
		Logger:     log,
	})
	if err != nil {
		t.Fatal(err)
	}

	for range 2 {
		time.Sleep(calmTime)
		leader := leaderOf(t, ports)
		nodes.Kill(leader)
		time.Sleep(faultTime)
		nodes.StartNode(leader)
		nodes.WaitHealthy(healthTimeout)

		time.Sleep(calmTime)
		leader = leaderOf(t, ports)
		nodes.Pause(leader)
		time.Sleep(faultTime)
		nodes.Resume(leader)
		nodes.WaitHealthy(healthTimeout)
	}

	close(finish)
	working.Wait()
	if _, err := first.Put(ctx, "tombstone", "true"); err != nil { // the validators need a successful last call
		t.Fatal(err)
	}
}

// leaderOf returns the index of the node that leads the keyspace.
func leaderOf(t *testing.T, ports []string) int {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: ports, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for end := time.Now().Add(healthTimeout); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		for i, port := range ports {
			if s, err := c.Status(t.Context(), port); err == nil && s.Leader == s.Header.MemberId {
				return i
			}
		}
	}
	t.Fatal("the keyspace has no leader")
	return 0
}
