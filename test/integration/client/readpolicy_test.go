package client_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// countStaleReads makes 300 stale reads with the given configuration, and returns how many each node has served. n1 and n3
// are in zone a, and n2 is in zone b. The latency in each direction is 10 ms to n1, 1 ms to n2 and 5 ms to n3. If the
// function `before` is set, it is called after the first 200 reads.
func countStaleReads(t *testing.T, cfg client.Config, before func(*fakeNetwork)) (served map[string]int) {
	t.Helper()
	served = map[string]int{}
	names := []string{"n1", "n2", "n3"}
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		layout := newClusterMap("c", 1, 1, names...)
		layout.Leaders = []*kvdpb.ShardLeader{shardLeader(1, "n1")}
		var counts [3]int
		nodes := make([]*fakeNode, len(names))
		for i, name := range names {
			layout.Map.Nodes[i].Zone = []string{"a", "b", "a"}[i]
			latency := []time.Duration{10 * time.Millisecond, time.Millisecond, 5 * time.Millisecond}[i]
			f.net.SetLatency(clientHost, name, latency)
			f.net.SetLatency(name, clientHost, latency)
			nodes[i] = &fakeNode{clusterMap: layout, onBatch: func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
				if req.Stale {
					counts[i] += len(req.Gets)
				}
				return &kvdpb.BatchResponse{Header: &kvdpb.ResponseHeader{Shard: 1}, Gets: make([]*kvdpb.GetResult, len(req.Gets))}
			}}
			defer f.startNode(name, nodes[i])()
		}

		cl, done := f.connect(cfg, "n1")
		defer done()
		read := func(times int) {
			for range times {
				if _, err := cl.GetWithInfo(t.Context(), "key", client.Stale()); err != nil {
					t.Fatal(err)
				}
				time.Sleep(10 * time.Millisecond)
			}
		}

		read(200)
		if before != nil {
			before(f)
		}
		read(100)
		for i, name := range names {
			nodes[i].withLock(func() { served[name] = counts[i] })
		}
	})
	return served
}

// TestReadPolicies: each policy distributes stale reads over the replicas as documented.
func TestReadPolicies(t *testing.T) {
	for _, c := range []struct {
		name string
		cfg  client.Config
		ok   func(n map[string]int) bool
	}{
		{"any", client.Config{}, func(n map[string]int) bool { return n["n1"] == 300 || n["n2"] == 300 || n["n3"] == 300 }},
		{"nearest", client.Config{ReadFrom: client.NearestReplica}, func(n map[string]int) bool { return n["n2"] > 290 }},
		{"nearest of the zone", client.Config{ReadFrom: client.NearestReplica, Zone: "a"}, func(n map[string]int) bool { return n["n3"] > 290 && n["n2"] == 0 }},
		{"nearest, no node in the zone", client.Config{ReadFrom: client.NearestReplica, Zone: "x"}, func(n map[string]int) bool { return n["n2"] > 290 }},
		{"in turn", client.Config{ReadFrom: client.ReplicasInTurn}, func(n map[string]int) bool { return n["n1"] == 100 && n["n2"] == 100 }},
		{"random", client.Config{ReadFrom: client.RandomReplica}, func(n map[string]int) bool { return min(n["n1"], n["n2"], n["n3"]) > 50 }},
		{"by weight", client.Config{ReadFrom: client.WeightedReplicas, Weights: map[string]int{"n1": 0, "n2": 9}}, func(n map[string]int) bool {
			return n["n1"] == 0 && n["n2"] > 220 && n["n3"] > 5
		}},
		{"least busy", client.Config{ReadFrom: client.LeastBusyReplica}, func(n map[string]int) bool { return min(n["n1"], n["n2"], n["n3"]) > 50 }},
	} {
		t.Run(c.name, func(t *testing.T) {
			if n := countStaleReads(t, c.cfg, nil); !c.ok(n) || n["n1"]+n["n2"]+n["n3"] != 300 {
				t.Errorf("the nodes have responded %v", n)
			}
		})
	}
}

// TestNearestReplicaChanges: reads go to another replica if the nearest one is unreachable, or if another one becomes
// nearer.
func TestNearestReplicaChanges(t *testing.T) {
	cfg := client.Config{ReadFrom: client.NearestReplica}
	if n := countStaleReads(t, cfg, func(f *fakeNetwork) { f.net.Partition([]string{clientHost}, []string{"n2"}) }); n["n3"] < 95 {
		t.Errorf("after the nearest replica was partitioned, the nodes have responded %v", n)
	}
	n := countStaleReads(t, cfg, func(f *fakeNetwork) {
		f.net.SetLatency(clientHost, "n1", 0)
		f.net.SetLatency("n1", clientHost, 0)
		time.Sleep(time.Minute) // until the client measures the latencies again
	})
	if n["n1"] < 80 {
		t.Errorf("after n1 became the nearest replica, the nodes have responded %v", n)
	}
}

// TestStaleRangeSkipsLaggingReplica: the preferred replica has not applied the last move of slots, and rejects stale
// ranges. The client queries another replica.
func TestStaleRangeSkipsLaggingReplica(t *testing.T) {
	for name, cfg := range map[string]client.Config{
		"nearest":   {ReadFrom: client.NearestReplica},
		"by weight": {ReadFrom: client.WeightedReplicas, Weights: map[string]int{"n1": 0, "n2": 0}},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				layout := newClusterMap("c", 1, 1, "n1", "n2", "n3")
				for _, name := range []string{"n1", "n2", "n3"} {
					if name != "n3" {
						f.net.SetLatency(clientHost, name, 5*time.Millisecond)
					}
					defer f.startNode(name, &fakeNode{clusterMap: layout, onRange: func(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
						if name == "n3" {
							return rpcError(codes.FailedPrecondition, &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD})
						}
						resp := &kvdpb.RangeResponse{Revision: 7, Count: 1}
						if !req.CountOnly {
							resp.Kvs = []*kvdpb.KeyValue{{Key: []byte("key")}}
						}
						return stream.Send(resp)
					}})()
				}

				cl, done := f.connect(cfg, "n1")
				defer done()
				time.Sleep(time.Minute) // until the client has measured the latencies
				for range 5 {
					page, err := cl.RangePage(timeoutContext(t, 5*time.Second), client.Stale())
					if err != nil || len(page.KVs) != 1 {
						t.Errorf("the page has %v: %v", page.KVs, err)
					}
					count, err := cl.Count(timeoutContext(t, 5*time.Second), client.Stale())
					if err != nil || count.Count != 1 {
						t.Errorf("the count is %d: %v", count.Count, err)
					}
				}
			})
		})
	}
}

// TestReadAtRevisionFromFollower: a client can reach only a follower, and reads there at an old revision. The responses
// are the same as the leader's.
func TestReadAtRevisionFromFollower(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 1}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		old, err := cl.Put(timeoutContext(t, time.Minute), "key", []byte("old"))
		if err != nil {
			t.Fatal(err)
		}
		putAll(t, cl, "new", "key", "later")
		time.Sleep(5 * time.Second) // until all replicas have applied the puts

		leader := leaderOf(t, cl, "key")
		others := slices.DeleteFunc(c.Names(), func(name string) bool { return name == leader })
		near, far := others[0], others[1]
		nearClient, done := connect(t, c, client.Config{ReadFrom: client.WeightedReplicas, Weights: map[string]int{leader: 0, far: 0}}, near)
		defer done()
		if _, err := nearClient.Get(timeoutContext(t, time.Minute), "key"); err != nil { // the client has the cluster map now
			t.Fatal(err)
		}

		c.Net.Partition([]string{clientHost}, []string{leader, far})
		kv, err := nearClient.Get(timeoutContext(t, 500*time.Millisecond), "key", client.AtRevision(old.Revision))
		if err != nil || string(kv.Value) != "old" {
			t.Errorf("the key was %q: %v", kv.Value, err)
		}
		if many, err := nearClient.GetMany(timeoutContext(t, 500*time.Millisecond), []string{"key", "later"}, client.AtRevision(old.Revision)); err != nil ||
			len(many.KVs) != 1 {
			t.Errorf("there were the keys %v: %v", many.KVs, err)
		}
		page, err := nearClient.RangePage(timeoutContext(t, 500*time.Millisecond), client.AtRevision(old.Revision))
		if err != nil || len(page.KVs) != 1 || string(page.KVs[0].Value) != "old" {
			t.Errorf("there were the keys %v: %v", page.KVs, err)
		}
		c.Net.Heal()

		// If the follower has not applied the last put yet, the leader serves the read.
		for i := range 100 {
			put, err := cl.Put(timeoutContext(t, time.Minute), "key", []byte{byte(i)})
			if err != nil {
				t.Fatal(err)
			}
			if kv, err := nearClient.Get(timeoutContext(t, time.Minute), "key", client.AtRevision(put.Revision)); err != nil || kv.Value[0] != byte(i) {
				t.Fatalf("write %d reads as %v: %v", i, kv.Value, err)
			}
		}
	})
}

// TestInvalidReadPolicy: an unknown policy and a negative weight are rejected when the client is created.
func TestInvalidReadPolicy(t *testing.T) {
	for want, cfg := range map[string]client.Config{
		"unknown ReadPolicy 9": {ReadFrom: 9},
		"node n1 has weight":   {Weights: map[string]int{"n1": -1}},
	} {
		cfg.Endpoints = []string{"127.0.0.1:1"}
		if err := cfg.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
