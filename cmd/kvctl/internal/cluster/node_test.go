package cluster

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// fakeCluster is a node that reports the cluster state set by the test.
type fakeCluster struct {
	kvdpb.UnimplementedClusterServer
	addr             string
	nodeStatus       *kvdpb.NodeStatusResponse // what nodes say of themselves; nil: nothing
	samples          []*kvdpb.Samples          // one per 10 seconds
	members          []*kvdpb.Member           // replicas of the shard
	unresponsive     bool                      // SetShards never responds
	dies             bool                      // SetShards stops the server
	stop             func()
	registerServices func(*grpc.Server) // registers other services; nil: there are none

	leaders  []*kvdpb.ShardLeader
	survivor survivor

	mu sync.Mutex // guards the fields below; responses contain copies
	// the cluster's feature level, followed by the levels of n1, n2, ...
	levels            []uint32
	state             *kvdpb.ClusterState
	requestedStates   []string
	policies          []*kvdpb.SetPolicyRequest
	shards            []*kvdpb.Shard // nil: shard 1 alone
	owners            []uint32       // slots are assigned to these shards round-robin; nil: shard 1
	setShardsRequests []*kvdpb.SetShardsRequest
	rejectionReason   string          // if set, changes are rejected with this reason
	rejectsOnce       bool            // only the first change is rejected
	onPollFunc        func(polls int) // called with mu held before each response with the state
	polls             int             // number of requests for the state
}

func startFakeCluster(t *testing.T, f *fakeCluster) *fakeCluster {
	t.Helper()
	clitest.Serve(t, func(s *grpc.Server, addr string) {
		f.addr, f.stop = addr, s.Stop
		kvdpb.RegisterClusterServer(s, f)
		kvdpb.RegisterRecoveryServer(s, &f.survivor)
		if f.registerServices != nil {
			f.registerServices(s)
		}
	})
	return f
}

func (f *fakeCluster) GetMap(context.Context, *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	m := &kvdpb.ClusterMap{Epoch: 1, ClusterId: "c", Shards: []*kvdpb.Shard{{Id: 1, Replicas: []string{"n1"}, Members: f.members}}}
	owners := []uint32{1}
	f.withLock(func() {
		if f.shards != nil {
			m.Shards, owners = proto.CloneOf(&kvdpb.ClusterMap{Shards: f.shards}).Shards, f.owners
		}
	})

	m.FeatureLevel = level.Newest
	for i, level := range f.levels {
		if i == 0 {
			m.FeatureLevel = level
			continue
		}
		m.Nodes = append(m.Nodes, &kvdpb.Node{Id: fmt.Sprint("n", i), ClientAddr: f.addr, FeatureLevel: level, Version: fmt.Sprint("v1.", level)})
	}
	if len(m.Nodes) == 0 {
		m.Nodes = []*kvdpb.Node{{Id: "n1", ClientAddr: f.addr}}
	}

	resp := &kvdpb.GetMapResponse{
		Header:     &kvdpb.ResponseHeader{Revision: 1, Epoch: 1},
		Map:        m,
		Node:       "n1",
		SlotOwners: make([]uint32, slot.Count),
		Leaders:    f.leaders,
	}
	for i := range resp.SlotOwners {
		resp.SlotOwners[i] = owners[i%len(owners)]
	}
	return resp, nil
}

func (f *fakeCluster) NodeStatus(ctx context.Context, req *kvdpb.NodeStatusRequest) (*kvdpb.NodeStatusResponse, error) {
	if f.nodeStatus == nil {
		return f.UnimplementedClusterServer.NodeStatus(ctx, req)
	}
	resp := proto.CloneOf(f.nodeStatus)
	if f.levels == nil {
		resp.FeatureLevel = level.Newest
	}
	return resp, nil
}

func (f *fakeCluster) GetSamples(context.Context, *kvdpb.GetSamplesRequest) (*kvdpb.GetSamplesResponse, error) {
	return &kvdpb.GetSamplesResponse{StepMs: 10_000, Samples: f.samples}, nil
}

func (f *fakeCluster) GetState(context.Context, *kvdpb.GetStateRequest) (*kvdpb.GetStateResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.polls++
	if f.onPollFunc != nil {
		f.onPollFunc(f.polls)
	}
	return proto.CloneOf(&kvdpb.GetStateResponse{State: f.state}), nil
}

func (f *fakeCluster) SetWish(_ context.Context, req *kvdpb.SetWishRequest) (*kvdpb.SetWishResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.rejectionReason != "" {
		return nil, rejection(f.rejectionReason)
	}
	f.requestedStates = append(f.requestedStates, fmt.Sprint(req.State, " ", req.Nodes, " ", req.DryRun))
	return proto.CloneOf(&kvdpb.SetWishResponse{Work: f.state.Open}), nil
}

// rejection returns the error with which a node rejects a request.
func rejection(msg string) error {
	e := &kvdpb.Error{Reason: kvdpb.Reason_REASON_REFUSED, Course: kvdpb.Course_COURSE_FINAL, Message: msg}
	st, _ := status.New(codes.FailedPrecondition, msg).WithDetails(e)
	return st.Err()
}

func (f *fakeCluster) SetPolicy(_ context.Context, req *kvdpb.SetPolicyRequest) (*kvdpb.SetPolicyResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.policies = append(f.policies, req)
	return proto.CloneOf(&kvdpb.SetPolicyResponse{Policy: f.state.Policy, Work: f.state.Open}), nil
}

// withLock runs fn while holding mu.
func (f *fakeCluster) withLock(fn func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	fn()
}

// onPoll sets a function that is called with mu held before each response with the cluster state.
func (f *fakeCluster) onPoll(fn func(polls int)) { f.withLock(func() { f.onPollFunc = fn }) }

// lastRequest returns the last request for a change.
func (f *fakeCluster) lastRequest() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.requestedStates) == 0 {
		return ""
	}
	return f.requestedStates[len(f.requestedStates)-1]
}

// kvctl runs kvctl, and returns its exit status and output.
func (f *fakeCluster) kvctl(ctx context.Context, args ...string) (status int, stdout, stderr string) {
	var out, errs bytes.Buffer
	status = program.Run(ctx, append(args, "--endpoints", f.addr), nil, &out, &errs, nil)
	return status, out.String(), errs.String()
}

// clusterRemovingNode returns the state of a cluster from which n2 is being removed.
func clusterRemovingNode() *kvdpb.ClusterState {
	return &kvdpb.ClusterState{
		Nodes: []*kvdpb.NodeState{
			{Node: "n1", State: "in", Zone: "a", Replicas: 5, Wanted: 5, Leads: 2, MetaReplicas: 1, MetaWanted: 1, MetaLeads: 1, Bytes: 1181116006, HeardMs: 30},
			{Node: "n2", State: "leaving", Replicas: 2, Bytes: 2048, HeardMs: 1},
			{Node: "n3", State: "silent", Replicas: 5, Wanted: 5, MetaReplicas: 1, MetaWanted: 1, HeardMs: 250_000, Note: "replaced in 6m, on n4"},
			{Node: "n4", State: "joining", Replicas: 2, Wanted: 5, MetaWanted: 1},
		},
		Open: []*kvdpb.OpenWork{
			{Shard: 3, From: "n2", To: "n4", Doing: "copies", SinceMs: 10_000, Copied: 400 << 20, Of: 1100 << 20},
			{Shard: 5, From: "n2", To: "n4", Doing: "waits", SinceMs: 560_000, Why: "only n1 and n2 answer of its voters n1 n2 n3; bring n3 back"},
		},
	}
}

func TestNodeList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		const table = `NODE  STATE        ZONE  REPLICAS  LEADERS  DISK     LAST SEEN
n1    active       a     4         1        1.1 GiB  now
n2    leaving      -     2         0        2.0 KiB  now
n3    unreachable  -     4         0        0 B      4m ago     replaced in 6m, on n4
n4    joining      -     2 of 4    0        0 B      now
`
		if status, out, _ := f.kvctl(t.Context(), "node", "list"); status != cli.ExitOK || out != table {
			t.Errorf("status %d, want 0, and it prints\n%s, want\n%s", status, out, table)
		}

		const first = `{"nodes":[{"id":"n1","state":"in","zone":"a","replicas":5,"leads":2,"bytes":1181116006,"heard_ms":30,"wanted":5,"note":"",` +
			`"data_replicas":4,"data_wanted":4,"data_leads":1},`
		if status, out, _ := f.kvctl(t.Context(), "node", "list", "-o", "json"); status != cli.ExitOK || !strings.HasPrefix(out, first) {
			t.Errorf("status %d, want 0, and it prints\n%s, want\n%s...", status, out, first)
		}

		const released = `{"id":"n3","state":"silent",`
		if _, out, _ := f.kvctl(t.Context(), "node", "list", "-o", "json"); !strings.Contains(out, released) {
			t.Errorf("it prints\n%s, want %s in it", out, released)
		}
	})
}

func TestPlan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		const lines = `n3 is unreachable: replaced in 6m, on n4
shard 3  n2 -> n4  copying 400.0 MiB of 1.1 GiB, 40.0 MiB/s, 17s left
shard 5  n2 -> n4  waiting 9m: only n1 and n2 answer of its voters n1 n2 n3; bring n3 back
`
		if status, out, _ := f.kvctl(t.Context(), "plan"); status != cli.ExitOK || out != lines {
			t.Errorf("status %d, want 0, and it prints\n%s, want\n%s", status, out, lines)
		}
		f.withLock(func() { f.state = &kvdpb.ClusterState{} })
		if _, out, _ := f.kvctl(t.Context(), "plan"); !strings.HasPrefix(out, "no pending moves") {
			t.Errorf("without open work it prints %q", out)
		}
		if _, out, _ := f.kvctl(t.Context(), "plan", "-o", "json"); out != `{"open":[],"silent":[]}`+"\n" {
			t.Errorf("without open work it prints %q", out)
		}
	})
}

// TestPlanNamesUnreachableNodes: plan lists unreachable nodes even if nothing moves yet.
func TestPlanNamesUnreachableNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: &kvdpb.ClusterState{Nodes: clusterRemovingNode().Nodes}})
		const line = "n3 is unreachable: replaced in 6m, on n4\n"
		for _, output := range []string{"text", "table"} {
			if status, out, _ := f.kvctl(t.Context(), "plan", "-o", output); status != cli.ExitOK || out != line {
				t.Errorf("%s: status %d, it prints %q", output, status, out)
			}
		}
		if _, out, _ := f.kvctl(t.Context(), "plan", "-o", "json"); out != `{"open":[],"silent":[{"id":"n3","note":"replaced in 6m, on n4"}]}`+"\n" {
			t.Errorf("in JSON it prints %q", out)
		}

		ctx, interrupt := context.WithCancel(t.Context())
		f.onPoll(func(polls int) {
			switch polls {
			case 5: // the three polls before are the same; the next one sees that n3 is back
				f.state.Nodes[2].State = "in"
			case 7:
				interrupt()
			}
		})
		if status, out, _ := f.kvctl(ctx, "plan", "--watch"); status != cli.ExitOK || out != line+"n3 is reachable again\n"+noPendingMoves+"\n" {
			t.Errorf("--watch: status %d, it prints\n%s", status, out)
		}
	})
}

// TestMoveWithoutTarget: a move without a new node is printed without an arrow.
func TestMoveWithoutTarget(t *testing.T) {
	for from, want := range map[string]string{
		"n4": "shard 4  n4 leaving  waiting: no node has space",
		"":   "shard 4  under-replicated  waiting: no node has space",
	} {
		if got := moveText(client.Move{Shard: 4, From: from, Doing: "waits", Why: "no node has space", Of: 1}); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// TestRemoveWaits: remove --wait shows the moves, and ends when the node has left.
func TestRemoveWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		f.onPoll(func(polls int) {
			switch polls {
			case 2:
				f.state.Open = f.state.Open[1:]
			case 3:
				f.state.Nodes, f.state.Open = slices.Delete(f.state.Nodes, 1, 2), nil
			}
		})

		status, out, errs := f.kvctl(t.Context(), "node", "remove", "n2", "--wait")
		if status != cli.ExitOK || !strings.Contains(out, "n2: removed from the cluster") {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
		for _, want := range []string{"shard 3  n2 -> n4  copying 400.0 MiB", "shard 5  n2 -> n4  waiting 9m: only n1", "shard 3  n2  done"} {
			if strings.Count(errs, want) != 1 {
				t.Errorf("%q is not there once in\n%s", want, errs)
			}
		}
	})
}

// TestRemoveWaitsForMajority: remove --wait shows why there is no progress if a shard of the node has no leader.
func TestRemoveWaitsForMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: &kvdpb.ClusterState{
			Nodes: []*kvdpb.NodeState{{Node: "n1", State: "leaving", Replicas: 1}},
			Open:  []*kvdpb.OpenWork{{Shard: 1, Doing: "waits", Why: "nobody leads"}, {Shard: 9, Doing: "waits", Why: "not on n1"}},
		}})
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.state.Nodes = nil
			}
		})
		status, out, errs := f.kvctl(t.Context(), "node", "remove", "n1", "--wait")
		if status != cli.ExitOK || !strings.HasPrefix(errs, "shard 1  waiting: nobody leads\n") || strings.Contains(errs, "not on n1") {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
	})
}

// TestDrainWaits: drain --wait lists the shards that the node still leads.
func TestDrainWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{
			state:   &kvdpb.ClusterState{Nodes: []*kvdpb.NodeState{{Node: "n1", State: "drained", Leads: 1}}},
			leaders: []*kvdpb.ShardLeader{{Shard: 0, Node: "n2"}, {Shard: 1, Node: "n1"}},
		})
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.state.Nodes[0].Leads = 0
			}
		})
		status, out, errs := f.kvctl(t.Context(), "node", "drain", "n1", "--wait")
		if status != cli.ExitOK || out != "n1: drained\n" || errs != "shard 1  is led by n1\n" {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
	})
}

// TestInterruptedRemove: after an interrupt, kvctl says that the cluster continues, and how to cancel the removal.
func TestInterruptedRemove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		ctx, interrupt := context.WithCancel(t.Context())
		f.onPoll(func(int) { time.AfterFunc(50*time.Millisecond, interrupt) })
		status, out, errs := f.kvctl(ctx, "node", "remove", "n2", "--wait")
		if status != cli.ExitFailed || out != "" || !strings.Contains(errs, "n2; the operation continues in the background") ||
			!strings.Contains(errs, "`kvctl --endpoints "+f.addr+" node keep n2`") {
			t.Errorf("status %d, stdout %q, stderr %q", status, out, errs)
		}
	})
}

// TestRevertedRemove: the wait ends if another administrator cancels the removal.
func TestRevertedRemove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.state.Nodes[1].State = "in"
			}
		})
		status, _, errs := f.kvctl(t.Context(), "node", "remove", "n2", "--wait")
		if status != cli.ExitFailed || !strings.Contains(errs, "reverted by another client") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
	})
}

func TestNodeChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		for _, c := range []struct{ args, want, says string }{
			{"remove n2 --dry-run", "STATE_LEAVING [n2] true", "nothing was changed"},
			{"remove n4 n2", "STATE_LEAVING [n4 n2] false", "kvctl plan"},
			{"rm n4", "STATE_LEAVING [n4] false", "kvctl plan"},
			{"drain n2", "STATE_DRAINED [n2] false", "transferring leadership to other nodes. Track progress with 'kvctl node list' (LEADERS column)"},
			{"keep n2", "STATE_UNSPECIFIED [n2] false", "n2: allowed to remain"},
		} {
			status, out, errs := f.kvctl(t.Context(), append([]string{"node"}, strings.Fields(c.args)...)...)
			if status != cli.ExitOK || !strings.Contains(out, c.says) || f.lastRequest() != c.want {
				t.Errorf("%s: status %d, stdout %q, stderr %q, the cluster heard %q", c.args, status, out, errs, f.lastRequest())
			}
		}
	})
}

// TestRejectedNodeChange: the exit status is 3, and the error suggests a name for a mistyped one.
func TestRejectedNodeChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode(), rejectionReason: "it cannot go"})
		for name, says := range map[string]string{"n1": "it cannot go - ", "N2": "did you mean n2?", "n22": "did you mean n2?", "kvd-7": "known nodes: n1 n2 n3 n4"} {
			if status, _, errs := f.kvctl(t.Context(), "node", "remove", name, "--wait"); status != cli.ExitConditionFailed || !strings.Contains(errs, says) {
				t.Errorf("%s: status %d, stderr %q, want %q", name, status, errs, says)
			}
		}
	})
}

func TestUpgradeStatus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		if len(levelFeatures) != level.Newest+1 || slices.Contains(levelFeatures[level.Oldest+1:], "") {
			t.Errorf("levelFeatures describes not all levels from %d to %d, or too many", level.Oldest+1, level.Newest)
		}

		for _, c := range []struct {
			levels []uint32
			says   string
		}{
			{[]uint32{level.Oldest, level.Newest, level.Newest}, "which enables:\n" + levelFeatures[level.Newest]},
			{[]uint32{level.Oldest, level.Oldest, level.Newest, level.Oldest}, "before finalizing: n1 n3"},
			{[]uint32{0, level.Newest, 0, level.Oldest - 1}, "stop all nodes and start them with this release (not upgraded: n2, n3)"},
			{[]uint32{5, level.Oldest, level.Oldest}, "run 'kvctl upgrade finish' to finalize the upgrade to"},
			{[]uint32{5, level.Newest, level.Oldest}, "run 'kvctl upgrade finish' to finalize the upgrade to"},
			{[]uint32{5, level.Newest, level.Newest}, "the nodes raise it within seconds"},
			{[]uint32{level.Newest - 1, level.Newest - 1, level.Newest - 1}, "before finalizing: n1 n2"}, // kvctl is upgraded first
			{[]uint32{level.Newest, level.Newest, level.Newest}, "No upgrade is pending"},
			{[]uint32{level.Newest, 99, 99}, "raises it to 99, which enables:\nthe features described in that release's manual"},
		} {
			f := startFakeCluster(t, &fakeCluster{levels: c.levels})
			if status, out, errs := f.kvctl(t.Context(), "upgrade", "status"); status != cli.ExitOK || !strings.Contains(out, c.says) {
				t.Errorf("%v: status %d, stdout %q, stderr %q", c.levels, status, out, errs)
			}

			// A node of the previous release does not implement the request.
			if status, _, errs := f.kvctl(t.Context(), "upgrade", "finish"); status != cli.ExitConditionFailed || !strings.Contains(errs, "upgrade them first") {
				t.Errorf("finish: status %d, stderr %q", status, errs)
			}
		}
	})
}

// TestTooOldNode: a node whose release is too old after 'upgrade finish' is reported as too old, although it only says that
// it is not ready.
func TestTooOldNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{levels: []uint32{1, 1}, nodeStatus: &kvdpb.NodeStatusResponse{Node: "n1", Version: "v0.1", NotReady: "no map"}})
		if status, out, _ := f.kvctl(t.Context(), "check", "health"); status != cli.ExitFailed || !strings.Contains(out, "its version, v0.1, is too old") {
			t.Errorf("status %d, stdout %q", status, out)
		}
	})
}
