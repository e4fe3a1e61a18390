package faults

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/workload/apis"
)

func gatewayAddrs(n *cluster.Node) map[apis.API]string {
	return map[apis.API]string{apis.HTTP: n.HTTPAddr, apis.Etcd: n.EtcdAddr, apis.Consul: n.ConsulAddr, apis.ZooKeeper: n.ZooKeeperAddr}
}

// startAPIs starts the workloads of all APIs.
func (x *faultTarget) startAPIs() (finish func() error) {
	cfg := apis.Config{
		Pause:          time.Second,
		Disturbed:      x.disturbed(),
		HadWrongClocks: x.wrongClocks.MovedMedian,
		Clients:        [2]*client.Client{x.connect(client.Config{}), x.connect(client.Config{})},
		Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", addr)
		},
	}

	var running []*apis.Workload
	for _, kind := range apis.Kinds {
		// Over loopback, each node takes a Consul agent's client for one on its own host.
		if kind.Name == "consul-health" {
			continue
		}
		cfg.Seed = x.rng.Uint64()
		cfg.Addrs = nil
		for i := range x.nodeStates {
			cfg.Addrs = append(cfg.Addrs, x.proxies[gatewayAddrs(x.cluster.Node(i))[kind.API]])
		}
		running = append(running, apis.Start(x.t.Context(), kind, cfg))
	}

	return func() (err error) {
		ctx, cancel := context.WithTimeout(x.t.Context(), maxRecoveryTime)
		defer cancel()
		for _, w := range running {
			w.Stop()
		}
		for _, w := range running {
			err = errors.Join(err, w.Finish(ctx))
			x.t.Log(w)
		}
		return err
	}
}

// upgrade moves slots in a mixed cluster, upgrades the remaining nodes, finalizes the upgrade and moves slots again, all
// under load. The round's earlier workloads have stopped, and their keys must survive unchanged.
func (x *faultTarget) upgrade(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*maxRecoveryTime)
	defer cancel()
	cl := x.connect(client.Config{})
	if got := readMap(ctx, t, cl).FeatureLevel; got != level.Oldest {
		t.Fatalf("got feature level %d before the upgrade, want %d", got, level.Oldest)
	}
	before := readKeys(ctx, t, cl)

	finish := x.startAPIs()
	x.switchProgram(t, 0, x.releasedProgram)
	x.switchProgram(t, 1, "")
	checkCountersAndTTLs(ctx, t, cl, 1)
	reshard(ctx, t, cl, client.ShardChange{Add: 1})

	for i := range x.nodeStates {
		x.switchProgram(t, i, "")
	}
	poll.Eventually(t, maxRecoveryTime, time.Second, func() error {
		got, err := cl.Admin().FinishUpgrade(ctx)
		if err == nil && got != level.Newest {
			return fmt.Errorf("got feature level %d after the upgrade, want %d", got, level.Newest)
		}
		return err
	})
	if err := finish(); err != nil {
		t.Fatal(err)
	}

	finish = x.startAPIs()
	reshard(ctx, t, cl, client.ShardChange{Remove: []uint32{readMap(ctx, t, cl).Owners[0]}})
	if err := finish(); err != nil {
		t.Fatal(err)
	}

	checkCountersAndTTLs(ctx, t, cl, 2)

	after := readKeys(ctx, t, cl)
	for key, want := range before {
		if got := after[key]; got != want {
			t.Errorf("key %q: got %.80s after the upgrade, want %.80s", key, got, want)
		}
	}
	t.Logf("compared %d keys after the upgrade from level %d", len(before), level.Oldest)
}

// checkCountersAndTTLs increments counters and writes keys with a TTL on each shard.
func checkCountersAndTTLs(ctx context.Context, t *testing.T, cl *client.Client, wantSum int64) {
	t.Helper()
	ttl := client.WithTTL(time.Hour)

	for i := range 16 {
		counter := fmt.Sprint("upgrade/counter", i)
		sum, err := cl.IncrementWith(ctx, counter, 1, ttl)
		if err != nil || sum != wantSum {
			t.Fatalf("%s: got %d and error %v, want %d", counter, sum, err, wantSum)
		}
		checkTTL(ctx, t, cl, counter)
	}

	for _, key := range check.KeyPerShard(readMap(ctx, t, cl), "upgrade/ttl") {
		if _, err := cl.Put(ctx, key, nil, ttl); err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpPut(key, nil, ttl)}}); err != nil {
			t.Error(err)
		}
		checkTTL(ctx, t, cl, key)
	}
}

func checkTTL(ctx context.Context, t *testing.T, cl *client.Client, key string) {
	t.Helper()
	kv, err := cl.Get(ctx, key)
	if err != nil {
		t.Fatal(err)
	}
	lease, err := cl.LeaseState(ctx, kv.Lease)
	if err != nil {
		t.Fatalf("lease of %s: %v", key, err)
	}
	if !lease.ForKey {
		t.Errorf("%s: got lease %+v, want the key's own TTL", key, lease)
	}
}

// switchProgram restarts a node unless it runs this binary already; empty: today's.
func (x *faultTarget) switchProgram(t *testing.T, node int, program string) {
	t.Helper()
	if n := x.cluster.Node(node); n.Program != program {
		n.Program = program
		x.restart(t, node)
	}
}

func (x *faultTarget) restart(t *testing.T, node int) {
	t.Helper()
	x.cluster.Stop(node)
	x.cluster.StartNode(node)
	if err := x.awaitAllReady(maxRecoveryTime); err != nil {
		t.Fatal(err)
	}
}

// reshard returns once the slots have moved.
func reshard(ctx context.Context, t *testing.T, cl *client.Client, change client.ShardChange) {
	t.Helper()
	began, before := time.Now(), readMap(ctx, t, cl)
	if _, _, err := cl.Admin().Reshard(ctx, change, false); err != nil {
		t.Fatal(err)
	}
	if err := check.AwaitNoMoves(ctx, cl); err != nil {
		t.Fatal(err)
	}

	var after *client.Map
	poll.Eventually(t, maxRecoveryTime, time.Second, func() error {
		after = readMap(ctx, t, cl)
		if after.Owners == before.Owners {
			return fmt.Errorf("%+v moved no slot", change)
		}
		return nil
	})
	t.Logf("%+v took %v at level %d", change, time.Since(began).Round(time.Millisecond), after.FeatureLevel)
}

func readMap(ctx context.Context, t *testing.T, cl *client.Client) *client.Map {
	t.Helper()
	m, err := cl.Admin().ClusterMap(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// readKeys returns the revision and value of each key, except for the gateways' keys, some of which they rewrite.
func readKeys(ctx context.Context, t *testing.T, cl *client.Client) map[string]string {
	t.Helper()
	keys := make(map[string]string)
	for kv, err := range cl.Range(ctx, client.IncludeReserved()) {
		if err != nil {
			t.Fatal(err)
		}
		if !gatewayKey.MatchString(kv.Key) {
			keys[kv.Key] = fmt.Sprintf("%d %q", kv.ModRevision, kv.Value)
		}
	}
	return keys
}

var gatewayKey = regexp.MustCompile(`^\{(etcd|consul|zookeeper)/`)
