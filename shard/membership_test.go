package shard

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// withManualMembership runs f on a cluster of four nodes. Shard 1 is on n1, n2 and n3, and n1 leads it.
// Its log keeps little, so a new replica gets a snapshot.
func withManualMembership(t *testing.T, f func(t *testing.T, c *cluster, net *memnet.Network)) {
	withFourNodes(t, true /* manual */, f)
}

// withFourNodes is like withManualMembership, but the cluster manages its members unless manual is set.
func withFourNodes(t *testing.T, manual bool, f func(t *testing.T, c *cluster, net *memnet.Network)) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.configure = func(cfg *Config) {
			cfg.WallClock = virtualWallClock
			cfg.Replicas = 3
			cfg.MemtableBytes = 256 << 10
			cfg.Retention = Retention{LogBytes: 64 << 10, LogEntries: 64, LogMinEntries: 16, Dedupe: time.Minute, DedupeRecords: 1000, History: time.Minute}
		}
		if manual {
			c.keepManualMembers()
		}
		c.start()
		c.awaitReady()
		c.editMap(func(m *kvdpb.ClusterMap) { m.Policy = &kvdpb.Policy{Replicas: 3, Paused: manual} })

		// The next map would make each node delete the replicas of the test.
		c.waitUntil(time.Minute, func() error {
			for _, n := range c.nodes {
				for id, other := range c.nodes {
					if !proto.Equal(n.Map().NodeByID(id), other.ownMapEntry()) {
						return fmt.Errorf("%s does not know %s yet", n.cfg.Node, id)
					}
				}
			}
			return nil
		})

		value := make([]byte, 8<<10)
		for i := range 200 {
			c.put(1, c.keyInShard(1, 1+i%20), value)
		}
		c.waitUntil(time.Minute, func() error {
			if leader := c.leader(1).Member().Node; leader != "n1" {
				return fmt.Errorf("%s leads", leader)
			}
			return nil
		})
		f(t, c, net)
	})
}

// openReplica opens a replica of shard 1 on a node that has none.
func (c *cluster) openReplica(node string, number uint64) *Replica {
	c.t.Helper()
	if err := c.nodes[node].openReplica(replica.Assignment{Shard: 1, Number: number}); err != nil {
		c.t.Fatal(err)
	}
	r, _ := c.nodes[node].Replica(1)
	return r
}

// changeMember changes the members of shard 1 through the current leader, and retries until that succeeds.
func (c *cluster) changeMember(change func(*consensus.Leadership, context.Context, member.ID, uint64) error, node string, number uint64) {
	c.t.Helper()
	c.waitUntil(time.Minute, func() error {
		r := c.leader(1)
		l := r.Leadership()
		if l == nil {
			return r.NotLeader()
		}
		return change(l.Leadership, c.t.Context(), member.ID{Node: node, Number: number}, r.Group().Configuration().Index)
	})
}

// awaitCaughtUp waits until a replica has applied everything that the leader has.
func (c *cluster) awaitCaughtUp(r *Replica) {
	c.t.Helper()
	c.waitUntil(time.Minute, func() error {
		if applied, leaderApplied := r.Store().AppliedIndex(), c.leader(1).Store().AppliedIndex(); applied < leaderApplied {
			return fmt.Errorf("%s is at %d of %d", r.Member().Node, applied, leaderApplied)
		}
		return nil
	})
}

// TestReplaceAllReplicas: a new replica gets a snapshot and then its vote, and all others are removed, including the leader.
// Writes go on, and none is lost.
func TestReplaceAllReplicas(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		key := c.keyInShard(1, 0)
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		id := member.ID{Node: "n4", Number: 57}
		before := c.leader(1).Leadership().BytesBehind(id)
		c.awaitCaughtUp(n4)
		if after := c.leader(1).Leadership().BytesBehind(id); before < 1<<20 || after > 64<<10 {
			t.Errorf("the learner lacks %d bytes at first, and %d when it is level", before, after)
		}
		if n4.Store().State().Slots == nil {
			t.Error("the learner does not know its slots")
		}
		if last, unreachableFor := c.leader(1).Leadership().FollowerProgress(id); last == 0 || unreachableFor > time.Second {
			t.Errorf("the learner is known to have %d entries, and unreachable for %v", last, unreachableFor)
		}

		c.changeMember((*consensus.Leadership).Promote, "n4", 57)
		c.changeMember((*consensus.Leadership).Remove, "n3", 0)
		net.Partition([]string{"n2"}, c.otherNodes("n2"))
		c.put(1, key, []byte("by n1 and n4"))
		net.Heal()

		c.changeMember((*consensus.Leadership).Remove, "n1", 0)
		c.waitUntil(time.Minute, func() error {
			if leader := c.leader(1).Member().Node; leader != "n2" && leader != "n4" {
				return errors.New(leader + " leads")
			}
			return nil
		})
		if got := c.get(1, key); got != "by n1 and n4" {
			t.Errorf("read %q", got)
		}
		c.put(1, key, []byte("by n2 and n4"))
	})
}

// TestForgottenVotes: a node loses its replica, and gets an empty one. Another voter was partitioned in the meantime, and
// lacks acknowledged writes. The empty replica must not help to elect it.
func TestForgottenVotes(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		key := c.keyInShard(1, 0)
		c.put(1, key, []byte("old"))
		time.Sleep(time.Second)
		net.Partition([]string{"n2"}, c.otherNodes("n2"))
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		c.awaitCaughtUp(n4)
		c.changeMember((*consensus.Leadership).Promote, "n4", 57)
		c.changeMember((*consensus.Leadership).Remove, "n3", 0)
		c.put(1, key, []byte("new"))

		c.deleteReplica("n3")
		c.openReplica("n3", 58) // not a member yet
		net.Heal()
		net.Partition([]string{"n1", "n4"}, []string{"n2", "n3"})
		n2, _ := c.nodes["n2"].Replica(1)
		_, term := n2.Leader()
		for range 3000 {
			time.Sleep(10 * time.Millisecond)
			if n2.IsLeader() && n2.Linearize(t.Context()) == nil {
				v, _, err := n2.Store().Get(t.Context(), key, 0)
				t.Fatalf("%q was acknowledged, and n2 reads %q: %v", "new", v.Value, err)
			}
		}
		if _, now := n2.Leader(); now != term {
			t.Errorf("n2 has gone from term %d to %d, and will depose the leader", term, now)
		}
		c.put(1, key, []byte("newer"))
	})
}

// deleteReplica deletes a node's replica of shard 1.
func (c *cluster) deleteReplica(node string) {
	c.t.Helper()
	n := c.nodes[node]
	r, _ := n.Replica(1)
	err := n.closeReplica(c.t.Context(), r, false)
	if err == nil {
		err = n.logs.Remove(1)
	}
	if err == nil {
		err = os.RemoveAll(filepath.Dir(replica.StorePath(n.cfg.Dir, 1)))
	}
	if err != nil {
		c.t.Fatal(err)
	}
}

// TestElectionAcrossChanges: a voter that was away has an older configuration, without the newest member. It still
// votes for that member, because its vote may be needed.
func TestElectionAcrossChanges(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		key := c.keyInShard(1, 0)
		net.Partition([]string{"n3"}, c.otherNodes("n3"))
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		c.awaitCaughtUp(n4)
		c.changeMember((*consensus.Leadership).Promote, "n4", 57)
		c.changeMember((*consensus.Leadership).Remove, "n1", 0)
		c.put(1, key, []byte("by n2 and n4"))

		c.deleteReplica("n1")
		c.waitUntil(time.Minute, func() error {
			if r := c.leader(1); r.Member().Node != "n2" {
				return fmt.Errorf("%s leads: %w", r.Member().Node, r.Group().TransferToNode(t.Context(), "n2"))
			}
			return nil
		})

		// n3 must not hear from n2, nor from n1, whose blocked link still holds the appends that add n4.
		net.Partition([]string{"n2"}, c.otherNodes("n2"))
		net.Unblock("n3", "n4")
		net.Unblock("n4", "n3")
		began := time.Now()
		if got := c.get(1, key); got != "by n2 and n4" {
			t.Errorf("read %q", got)
		}
		t.Logf("%s leads n3 and n4 after %v", c.leader(1).Member().Node, time.Since(began))
	})
}

// TestLearnersDoNotLead: a leader that tries to transfer leadership to a learner keeps leading.
func TestLearnersDoNotLead(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		c.awaitCaughtUp(n4)
		leader := c.leader(1)
		term := leader.Leadership().Term()
		if err := leader.Group().TransferToNode(t.Context(), "n4"); err == nil {
			t.Error("a learner was to lead")
		}
		if err := raftOf(leader.Group()).LeadershipTransferToServer("n4/57", "n4/57").Error(); err == nil {
			t.Error("a learner stood for election")
		}
		time.Sleep(10 * time.Second)
		if l := leader.Leadership(); l == nil || l.Term() != term {
			t.Errorf("the leader of term %d has lost it", term)
		}
	})
}

// TestChangesByOldViews: of two changes that are based on the same configuration, only one succeeds. A deposed leader
// makes no change, or one that the next leader commits.
func TestChangesByOldViews(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		leader := c.leader(1)
		l, after := leader.Leadership(), leader.Group().Configuration().Index
		results := make(chan error, 2)
		for number := range uint64(2) {
			go func() { results <- l.AddLearner(t.Context(), member.ID{Node: "n4", Number: 57 + number}, after) }()
		}
		first, second := <-results, <-results
		if errors.Is(second, consensus.ErrNotAppended) == errors.Is(first, consensus.ErrNotAppended) || (first != nil && second != nil) {
			t.Errorf("two concurrent changes: %v, %v", first, second)
		}
		if err := l.Remove(t.Context(), member.ID{Node: "n3"}, after); !errors.Is(err, consensus.ErrMembersChanged) {
			t.Errorf("a change by an old view: %v", err)
		}

		net.Partition([]string{"n1"}, c.otherNodes("n1"))
		after = leader.Group().Configuration().Index
		began := time.Now()
		err := l.Remove(t.Context(), member.ID{Node: "n3"}, after)
		if !errors.Is(err, consensus.ErrOutcomeUnknown) || time.Since(began) > 2*time.Second {
			t.Errorf("a change without a quorum: %v after %v", err, time.Since(began))
		}
		if err := l.Remove(t.Context(), member.ID{Node: "n3"}, after); !errors.As(err, new(*NotLeaderError)) {
			t.Errorf("a change of a deposed leader: %v", err)
		}

		c.put(1, c.keyInShard(1, 0), []byte("by n2 and n3"))
		net.Heal()
		c.waitUntil(time.Minute, func() error {
			for _, node := range []string{"n1", "n2", "n3"} {
				r, _ := c.nodes[node].Replica(1)
				if got := r.Group().Configuration(); got.Index != after || len(got.Members) != 4 || len(r.Group().VoterNodes()) != 3 {
					return fmt.Errorf("%s has configuration %+v, and voters %v", node, got, r.Group().VoterNodes())
				}
			}
			return nil
		})
	})
}

// TestLeaderRemovesItself: a leader that removes its own replica stops leading, and all calls that wait for it return.
func TestLeaderRemovesItself(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		leader := c.leader(1)
		l := leader.Leadership()
		if err := l.Remove(t.Context(), member.ID{Node: "n1"}, leader.Group().Configuration().Index); err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		for l.Leads() {
			<-l.Done()
		}

		if _, err := leader.Propose(t.Context(), newPutGroup(c.keyInShard(1, 0), []byte("x"))); !errors.As(err, new(*NotLeaderError)) {
			t.Errorf("write to a removed leader: %v", err)
		}
		if err := leader.Linearize(t.Context()); !errors.As(err, new(*NotLeaderError)) {
			t.Errorf("read from a removed leader: %v", err)
		}
		if next := c.leader(1); next == leader || time.Since(began) > time.Second {
			t.Errorf("%s leads after %v", next.Member().Node, time.Since(began))
		}

		next := c.leader(1)
		term := next.Leadership().Term()
		time.Sleep(time.Minute)
		if c.nodes["n2"].Map().Replicas(1)[0] != next.Member().Node {
			term++ // the transfer to the new preferred leader
		}
		if leads := c.leader(1); leads.Leadership().Term() != term {
			t.Errorf("the removed replica has deposed the leader of term %d", term)
		}
	})
}

// TestLearnerLosesItsLeader: the leader fails while it sends a snapshot to a learner. The learner still gets all data
// from the next leader.
func TestLearnerLosesItsLeader(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		n4 := c.openReplica("n4", 57)
		net.SetLatency("n1", "n4", 100*time.Millisecond)
		net.SetLatency("n4", "n1", 100*time.Millisecond)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		lacks := func() int64 {
			bytes := c.leader(1).Leadership().BytesBehind(member.ID{Node: "n4", Number: 57})
			return bytes
		}
		total := lacks()
		poll.Eventually(t, time.Minute, 10*time.Millisecond, poll.True("snapshot progress", func() bool { return lacks() < total }))
		if n4.Store().AppliedIndex() > 0 {
			t.Fatal("the snapshot has come too soon")
		}
		c.close("n1")
		c.awaitCaughtUp(n4)
		c.changeMember((*consensus.Leadership).Promote, "n4", 57)
	})
}

// TestLearnerRestarts: a learner stops right after it has installed a snapshot that is older than itself, so that it is
// not in the configuration of the snapshot.
func TestLearnerRestarts(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		n4 := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		poll.Eventually(t, time.Minute, 10*time.Microsecond, poll.True("the snapshot", func() bool { return n4.Store().AppliedIndex() != 0 }))
		net.Partition([]string{"n4"}, c.otherNodes("n4"))
		if conf := n4.Group().Configuration(); len(conf.Members) != 3 {
			t.Fatalf("the learner has %+v", conf)
		}
		if err := c.nodes["n4"].closeReplica(t.Context(), n4, false); err != nil {
			t.Fatal(err)
		}
		n4 = c.openReplica("n4", 57)
		time.Sleep(10 * time.Second)
		net.Heal()
		c.awaitCaughtUp(n4)
		c.changeMember((*consensus.Leadership).Promote, "n4", 57)
	})
}
