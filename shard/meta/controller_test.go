package meta

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/test/harness/noraft"
)

// fakeReplica is a replica of the meta shard without Raft.
type fakeReplica struct{ *noraft.Shard }

func (r fakeReplica) Propose(ctx context.Context, g *logpb.Group) ([]fsm.Outcome, error) {
	return r.Shard.Propose(ctx, g, 0)
}

// fakeCluster has a controller over a fake replica. Its nodes only exist as reports.
type fakeCluster struct {
	*Controller
	t      *testing.T
	meta   fakeReplica
	groups map[uint32]*planner.Group
}

// newest returns the cluster map. It has no channel for changes, because the controller also polls every second.
func (c *fakeCluster) newest() (*Map, <-chan struct{}) {
	m, _, err := ReadMap(c.t.Context(), c.meta.Store())
	if err != nil {
		c.t.Error(err)
	}
	if m == nil {
		m = new(kvdpb.ClusterMap)
	}
	return NewMap(m), nil
}

// quotasNow returns the quotas that the meta shard has.
func (c *fakeCluster) quotasNow() []*kvdpb.Quota {
	records, err := new(AccessReader).Read(c.t.Context(), c.meta.Store())
	if err != nil {
		c.t.Error(err)
	}
	return records.State.GetQuotas()
}

// send sends a request as node n2.
func (c *fakeCluster) send(req *peerpb.MetaRequest) (*peerpb.MetaReply, error) {
	return c.Serve(c.t.Context(), "n2", req)
}

// mustSend is like send, and fails the test if the request is rejected.
func (c *fakeCluster) mustSend(req *peerpb.MetaRequest) *peerpb.MetaReply {
	c.t.Helper()
	reply, err := c.send(req)
	if err != nil || reply.Rejection != "" {
		c.t.Fatal(err, reply.GetRejection())
	}
	return reply
}

// applyMap changes all groups until they have the members that the map wants, and then reports for all nodes.
func (c *fakeCluster) applyMap() {
	c.t.Helper()
	m, _ := c.newest()
	reports := make(map[string]*peerpb.NodeReport)
	for _, n := range m.Nodes {
		reports[n.Id] = new(peerpb.NodeReport)
	}

	for id := range uint32(len(m.Shards) + 1) {
		g := c.groups[id]
		if g == nil {
			g = &planner.Group{Shard: id, Leader: member.ID{Node: m.Replicas(id)[0]}}
			for _, node := range m.Replicas(id) {
				g.Members = append(g.Members, planner.Member{ID: member.ID{Node: node}, Votes: true, CaughtUp: true})
			}
			c.groups[id] = g
		}
		for applyStep(g, planner.NextStep(*g, m.Members(id), planner.MinVoters(m.ClusterMap, id))) {
		}

		for _, peer := range g.Members {
			report := &peerpb.ReplicaReport{Shard: id, Number: peer.ID.Number}
			if peer.ID == g.Leader {
				report.Term = 1
				for _, m := range g.Members {
					report.Members = append(report.Members, &peerpb.MemberReport{Node: m.ID.Node, Number: m.ID.Number, Voter: m.Votes, CaughtUp: true})
				}
			}
			if node := reports[peer.ID.Node]; node != nil {
				node.Replicas = append(node.Replicas, report)
			}
		}
	}

	for node, report := range reports { // any order: reports are independent
		if _, err := c.Serve(c.t.Context(), node, &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Report{Report: report}}); err != nil {
			c.t.Fatal(err)
		}
	}
}

// withFakeCluster runs a test in virtual time with a cluster of nodes n1, n2 and so on, which has two shards.
func withFakeCluster(t *testing.T, nodes int, test func(t *testing.T, c *fakeCluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &fakeCluster{t: t, groups: make(map[uint32]*planner.Group)}
		c.meta.Shard = noraft.New(t, 1, func(s *noraft.Shard, _ *fsm.Config) {
			s.Run = func(ctx context.Context, term uint64) { c.RunAsLeader(ctx, term) }
		}).Shard(1)
		heard := func(string) time.Duration { return 0 }
		c.Controller = New(NewRecords(func() (Replica, error) { return c.meta, nil }), Config{
			Node:                  "n1",
			CurrentMap:            c.newest,
			ResumeRecovery:        func(context.Context) {},
			UnreachableSinceStart: heard,
			Alive:                 func(string) bool { return true },
			Quotas:                c.quotasNow,
			WallClock:             time.Now,
			Logger:                slog.New(slog.DiscardHandler),
		})
		c.meta.Elect()
		defer c.meta.Depose()

		plan := BootstrapPlan{Shards: 2, Replicas: 3}
		var founders []Founder
		for i := range nodes {
			plan.Members = append(plan.Members, fmt.Sprint("n", i+1))
			founders = append(founders, Founder{Node: plan.Members[i], Incarnation: uint64(i + 1), FeatureLevel: level.Newest})
		}
		if err := c.records.CreateMap(t.Context(), plan, founders, nil, false, false, access.Initial{}); err != nil {
			t.Fatal(err)
		}
		c.applyMap()
		test(t, c)
	})
}

// applyStep applies a step to a shard's group. It returns false if there is nothing to do.
func applyStep(g *planner.Group, step planner.Step) bool {
	i := slices.IndexFunc(g.Members, func(m planner.Member) bool { return m.ID == step.Member })
	switch step.Action {
	case planner.AddLearner:
		g.Members = append(g.Members, planner.Member{ID: step.Member, CaughtUp: true})
	case planner.Promote, planner.Demote:
		g.Members[i].Votes = step.Action == planner.Promote
	case planner.Remove:
		g.Members = slices.Delete(g.Members, i, i+1)
	case planner.TransferLeadership:
		g.Leader = step.Member
	default:
		return false
	}
	return true
}

// TestRunCluster changes the policy, the nodes and the permissions of a cluster through requests.
func TestRunCluster(t *testing.T) {
	withFakeCluster(t, 4, func(t *testing.T, c *fakeCluster) {
		replicas := func(n uint32) *peerpb.MetaRequest {
			change := &peerpb.PolicyChange{From: new(kvdpb.Policy), To: &kvdpb.Policy{Replicas: n}}
			return &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Policy{Policy: change}}
		}
		if reply, err := c.send(replicas(5)); err != nil || !strings.Contains(reply.Rejection, "the cluster has 4") {
			t.Errorf("five replicas on four nodes: %v, %v", reply, err)
		}

		c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_Join{Join: &kvdpb.Node{Id: "n5", PeerAddr: "e:1", Incarnation: 5, FeatureLevel: level.Newest}}})
		c.mustSend(replicas(4))
		c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_NodeChange{NodeChange: &peerpb.NodeChange{Nodes: []string{"n1"}, State: kvdpb.Wish_STATE_LEAVING}}})
		m, _ := c.newest()
		for began := time.Now(); m.NodeByID("n1") != nil || len(m.Replicas(1)) != 4; m, _ = c.newest() {
			if time.Since(began) > time.Hour {
				t.Fatalf("the map is still %v", m.ClusterMap)
			}
			c.applyMap()
			time.Sleep(time.Second)
		}
		if !slices.Contains(m.Replicas(1), "n5") {
			t.Errorf("shard 1 is on %v, and not on the new node", m.Replicas(1))
		}

		c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_Access{Access: &peerpb.AccessRequest{
			Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{Name: "ann", Create: true}}},
		}}})
		if records, err := new(AccessReader).Read(t.Context(), c.meta.Store()); err != nil || len(records.Users()) != 1 || records.Users()[0].Name != "ann" {
			t.Errorf("the users are %v, %v", records.Users(), err)
		}
	})
}

// TestShardsAddedOnceByNewLeader: a new leader of the meta shard recognizes a request that the last one has carried
// out, even before any node has reported.
func TestShardsAddedOnceByNewLeader(t *testing.T) {
	withFakeCluster(t, 3, func(t *testing.T, c *fakeCluster) {
		req := &peerpb.MetaRequest{Op: &peerpb.MetaRequest_Shards{Shards: &peerpb.ShardChange{Add: 1, Request: 7}}}
		first := c.mustSend(req)
		c.meta.Elect()
		ctx, cancel := context.WithTimeout(t.Context(), maxReportWait/10)
		defer cancel()
		retried, err := c.Serve(ctx, "n2", req)
		if err != nil || !slices.Equal(retried.Shards, first.Shards) || len(retried.Shards) != 1 || len(retried.State.Open) == 0 {
			t.Errorf("it was sent again, and adds %v instead of %v, %v", retried, first, err)
		}
	})
}

// TestLateKeys: a client writes its first key to an empty keyspace, just before the keyspace of a backup replaces it.
// The reply says how to copy this key, and says nothing if there is none.
func TestLateKeys(t *testing.T) {
	withFakeCluster(t, 3, func(t *testing.T, c *fakeCluster) {
		for _, late := range []bool{true, false} {
			name := fmt.Sprintf("late-%t", late)
			created := c.mustSend(&peerpb.MetaRequest{Op: &peerpb.MetaRequest_CreateKeyspace{CreateKeyspace: &peerpb.CreateKeyspace{Name: name}}}).Keyspace
			checks := 0
			c.cfg.IsKeyspaceEmpty = func(context.Context, string) (bool, error) {
				checks++
				return checks == 1 || !late, nil
			}

			reply, tag := new(peerpb.AccessReply), "{etcd/"+name+"/backup}"
			if err := c.restoreKeyspaces(t.Context(), []*kvdpb.Space{{Name: name, Tag: tag}}, reply); err != nil {
				t.Fatal(err)
			}
			says := strings.Contains(strings.Join(reply.Notes, " "), fmt.Sprintf("--prefix '%sk' --into '%sk'", created.Tag, tag))
			if says != late {
				t.Errorf("a late key: %t, and the notes are %q", late, reply.Notes)
			}
		}
	})
}
