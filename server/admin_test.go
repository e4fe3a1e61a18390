package server_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
)

// TestFinishUpgrade: any node accepts the request, and a second request succeeds, too.
func TestFinishUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		_, err := c.clusterClient("n1").FinishUpgrade(testContext(t), &kvdpb.FinishUpgradeRequest{Without: []string{"n9"}})
		wantReason(t, err, kvdpb.Reason_REASON_REFUSED)

		for name := range c.nodes {
			resp, err := c.clusterClient(name).FinishUpgrade(testContext(t), &kvdpb.FinishUpgradeRequest{})
			if err != nil || resp.FeatureLevel != shard.FeatureLevel {
				t.Fatalf("by %s: level %d, %v", name, resp.GetFeatureLevel(), err)
			}
		}

		for name := range c.nodes {
			eventually(t, func() error {
				resp, err := c.clusterClient(name).GetMap(testContext(t), &kvdpb.GetMapRequest{})
				if err == nil && resp.Map.FeatureLevel != shard.FeatureLevel {
					err = fmt.Errorf("%s has level %d", name, resp.Map.FeatureLevel)
				}
				return err
			})
		}
	})
}

// TestDrainNodeAndSetPolicy: the cluster state reflects the operators' requests, and impossible requests are rejected.
func TestDrainNodeAndSetPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 3)
		admin := c.clusterClient("n2")
		if _, err := admin.FinishUpgrade(testContext(t), &kvdpb.FinishUpgradeRequest{}); err != nil {
			t.Fatal(err)
		}
		state := func() *kvdpb.ClusterState {
			t.Helper()
			resp, err := admin.GetState(testContext(t), &kvdpb.GetStateRequest{})
			if err != nil {
				t.Fatal(err)
			}
			return resp.State
		}

		_, err := admin.SetWish(testContext(t), &kvdpb.SetWishRequest{Nodes: []string{"n1"}, State: kvdpb.Wish_STATE_LEAVING})
		wantReason(t, err, kvdpb.Reason_REASON_REFUSED)
		_, err = admin.SetWish(testContext(t), &kvdpb.SetWishRequest{State: kvdpb.Wish_STATE_LEAVING})
		wantReason(t, err, kvdpb.Reason_REASON_INVALID)
		eventually(t, func() error { // once the nodes have reported to the leader
			_, err := admin.SetWish(testContext(t), &kvdpb.SetWishRequest{Nodes: []string{"n1"}, State: kvdpb.Wish_STATE_DRAINED})
			return err
		})
		eventually(t, func() error { // a briefly unreachable node has a different state
			if n := state().Nodes; len(n) != 3 || n[0].State != "drained" || n[1].State == "drained" {
				return fmt.Errorf("after n1 was drained the nodes are %v", n)
			}
			return nil
		})

		_, err = admin.SetPolicy(testContext(t), &kvdpb.SetPolicyRequest{Change: &kvdpb.PolicyChange{Replicas: new(uint32(5))}})
		wantReason(t, err, kvdpb.Reason_REASON_REFUSED)
		_, err = admin.SetPolicy(testContext(t), &kvdpb.SetPolicyRequest{Change: &kvdpb.PolicyChange{HealAfterMs: new(uint64(9_999))}})
		wantReason(t, err, kvdpb.Reason_REASON_REFUSED)
		for _, dryRun := range []bool{true, false} {
			resp, err := admin.SetPolicy(testContext(t), &kvdpb.SetPolicyRequest{Change: &kvdpb.PolicyChange{Replicas: new(uint32(1))}, DryRun: dryRun})
			if err != nil || resp.Policy.Replicas != 1 || len(resp.Work) == 0 || state().Policy.GetReplicas() == 1 == dryRun {
				t.Errorf("set 1 replica, dry run %v: %v, %v, then %v", dryRun, resp, err, state().Policy)
			}
		}

		pause := func(paused bool) *kvdpb.Policy {
			t.Helper()
			resp, err := admin.SetPolicy(testContext(t), &kvdpb.SetPolicyRequest{Change: &kvdpb.PolicyChange{Paused: &paused, HealAfterMs: new(uint64(10_000))}})
			if err != nil {
				t.Fatal(err)
			}
			return resp.Policy
		}
		if first, second := pause(true), pause(true); first.PausedSinceMs == 0 || !proto.Equal(first, second) || first.Replicas != 1 || first.HealAfterMs != 10_000 {
			t.Errorf("after a pause the policy is %v, and after another %v", first, second)
		}
		if p := pause(false); p.Paused || p.PausedSinceMs != 0 {
			t.Errorf("after the pause the policy is %v", p)
		}
	})
}

// TestNodesOfOtherCluster: a node that was started alone does not join the nodes that --initial-cluster names later,
// and warns. If other nodes are in its cluster, the warning does not advise to delete its data: the nodes in the flag
// may all have been replaced.
func TestNodesOfOtherCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for nodes, advice := range map[int]string{1: "start this node with an empty data directory", 3: "fix the flag to list nodes of this node's cluster"} {
			c := newClusterOn(t, nodes, true /* inMemory */).startAll()
			c.stop("n1")
			peerAddr := c.peers["n1"]
			c.peers = map[string]string{"n1": peerAddr, "n8": "127.0.0.1:1"}
			n := c.start("n1")
			c.waitReady()

			web := &http.Client{Transport: &http.Transport{
				DialContext:       func(ctx context.Context, _, addr string) (net.Conn, error) { return c.memory.Dial(ctx, addr) },
				DisableKeepAlives: true,
			}}
			var body string
			eventually(t, func() error { // with several nodes, a shard may briefly have no leader
				resp, err := web.Get("http://" + n.HTTPAddr() + "/readyz")
				if err != nil {
					return err
				}
				defer resp.Body.Close()
				text, err := io.ReadAll(resp.Body)
				body = string(text)
				if resp.StatusCode != http.StatusOK {
					return fmt.Errorf("/readyz answers %d %q", resp.StatusCode, body)
				}
				return err
			})
			if !strings.Contains(body, "not in the same cluster as n8") || !strings.Contains(body, advice) {
				t.Errorf("in a cluster of %d /readyz says %q", nodes, body)
			}
		}
	})
}
