package cluster

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestZooKeeperConnections: the status shows where ZooKeeper's clients are connected.
func TestZooKeeperConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			state: &kvdpb.ClusterState{}, members: []*kvdpb.Member{{Node: "n1"}},
			nodeStatus: &kvdpb.NodeStatusResponse{Node: "n1", ZookeeperConnections: 5},
		})
		for _, test := range []struct {
			args []string
			want string
		}{
			{[]string{"status"}, "ZooKeeper client connections: n1 5\n"},
			{[]string{"status", "-o", "json"}, `"zookeeper_connections":5`},
		} {
			if _, out, errs := f.kvctl(t.Context(), append(test.args, "--timeout", "1s")...); !strings.Contains(out, test.want) {
				t.Errorf("%v: stdout %q, stderr %q, want %q", test.args, out, errs, test.want)
			}
		}
	})
}

// TestAvoidsLeadership: the status says why a node leads nothing.
func TestAvoidsLeadership(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			state: &kvdpb.ClusterState{}, members: []*kvdpb.Member{{Node: "n1"}},
			nodeStatus: &kvdpb.NodeStatusResponse{Node: "n1", AvoidsLeadership: "the disk is full"},
		})
		for output, want := range map[string]string{
			"table": "\nn1 avoids leadership: the disk is full\n",
			"json":  `"avoids_leadership":"the disk is full"`,
		} {
			if _, out, errs := f.kvctl(t.Context(), "status", "-o", output, "--timeout", "1s"); !strings.Contains(out, want) {
				t.Errorf("%s: stdout %q, stderr %q, want %q", output, out, errs, want)
			}
		}
	})
}

// TestCallWarnings: if calls fail or take long, status and check health name the shard, although the cluster is healthy.
func TestCallWarnings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			members: []*kvdpb.Member{{Node: "n1"}},
			nodeStatus: &kvdpb.NodeStatusResponse{
				Node:     "n1",
				Warnings: []string{"its certificate ends"},
				Replicas: []*kvdpb.ReplicaStatus{
					{Shard: 1, Role: "leader", FailedCalls: 7, SlowestCallMs: 3120},
				},
			},
		})

		const failed = "warning: shard 1, now led by n1: 7 requests failed in the last 10 seconds"
		const slow = "warning: shard 1, now led by n1: the slowest request in the last 10 seconds took 3.1s"
		for _, test := range []struct {
			args []string
			want string
		}{
			{[]string{"status"}, "\nwarning: n1: its certificate ends\n" + failed + "\n" + slow + "\n"},
			{[]string{"check", "health"}, "healthy: 1 node ready, 1 shard available\nwarning: n1: its certificate ends\n" + failed + "\n" + slow + "\n"},
			{[]string{"check", "health", "-o", "json"}, `"warnings":["warning: n1: its certificate ends","` + failed + `","` + slow + `"]`},
		} {
			if status, out, errs := f.kvctl(t.Context(), append(test.args, "--timeout", "1s")...); status != cli.ExitOK || !strings.Contains(out, test.want) {
				t.Errorf("%v: status %d, stdout %q, stderr %q, want %q", test.args, status, out, errs, test.want)
			}
		}
	})
}

// TestHealthPrintsFindings: check health names a starved node, with its alert and runbook, and still succeeds.
func TestHealthPrintsFindings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			members:    []*kvdpb.Member{{Node: "n1"}},
			nodeStatus: &kvdpb.NodeStatusResponse{Node: "n1", Replicas: []*kvdpb.ReplicaStatus{{Shard: 1, Role: "leader"}}},
			samples:    []*kvdpb.Samples{{Figure: "kvd_cpu_wait_seconds_total", Values: slices.Repeat([]float32{9}, 12)}},
		})

		const warning = "warning: n1: waits for a CPU 90% of the time"
		const runbook = "https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md#kvdcpustarved"
		for output, want := range map[string]string{
			"text": "healthy: 1 node ready, 1 shard available\n" + warning + "\n  alert KvdCPUStarved: " + runbook + "\n",
			"json": `"warnings":["` + warning + `"],"findings":[{"alert":"KvdCPUStarved","runbook":"` + runbook + `",`,
		} {
			status, out, errs := f.kvctl(t.Context(), "check", "health", "-o", output)
			if status != cli.ExitOK || !strings.Contains(out, want) {
				t.Errorf("got status %d, stdout %q and stderr %q, want success and %q", status, out, errs, want)
			}
		}
	})
}

// hungBackups is a node that does not reach a majority of the meta shard, which has the ages of the backups.
type hungBackups struct {
	kvdpb.UnimplementedBackupServer
}

func (hungBackups) ListArchives(ctx context.Context, _ *kvdpb.ListArchivesRequest) (*kvdpb.ListArchivesResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// TestHealthWithoutBackupAges: check health lists the nodes that are down, even if it cannot read the ages of the backups.
func TestHealthWithoutBackupAges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			nodeStatus:       &kvdpb.NodeStatusResponse{Node: "n1", NotReady: "it copies data"},
			registerServices: func(s *grpc.Server) { kvdpb.RegisterBackupServer(s, hungBackups{}) },
		})
		status, out, errs := f.kvctl(t.Context(), "check", "health", "--max-backup-age", "1h")
		if status != cli.ExitFailed || !strings.Contains(out, "n1 is not ready: it copies data\n") || !strings.Contains(out, "cannot determine backup age: ") {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
	})
}

// TestFailedCheckAsJSON: with -o json, a failed check is an error object with a reason and advice.
func TestFailedCheckAsJSON(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{nodeStatus: &kvdpb.NodeStatusResponse{Node: "n1", NotReady: "it copies data"}})
		_, _, got := f.kvctl(t.Context(), "check", "health", "-o", "json")
		for _, want := range []string{`{"error":{"reason":"failed","message":"check failed: `, `"advice":"check 'kvctl status'`} {
			if !strings.Contains(got, want) {
				t.Errorf("stderr is %q, want %q in it", got, want)
			}
		}
	})
}
