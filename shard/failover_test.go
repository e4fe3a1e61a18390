package shard

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// crashMachine ends a node without notice to the others, and closes its listener.
func (c *cluster) crashMachine(net *memnet.Network, name string) {
	net.Crash(name)
	n := c.nodes[name]
	delete(c.nodes, name)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_ = n.Close(ctx)
}

// awaitNewLeader waits until another node leads a shard, and returns how long that took.
func (c *cluster) awaitNewLeader(shard uint32, old string) time.Duration {
	c.t.Helper()
	began := time.Now()
	c.waitUntil(20*time.Second, func() error {
		for name, n := range c.nodes {
			if r, ok := n.Replica(shard); ok && name != old && r.IsLeader() {
				return nil
			}
		}
		return fmt.Errorf("shard %d has no leader but %s", shard, old)
	})
	return time.Since(began)
}

// electionTime is the time from the detection of a lost leader until the next one serves.
const electionTime = failoverInterval + 50*time.Millisecond

// TestFailover: however a leader is lost, another one takes over as soon as the loss can be noticed.
func TestFailover(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		var cutOff, dead time.Duration // the longest
		for range 20 {
			c.awaitReady()
			time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
			old := c.leader(1).Member().Node
			net.Partition([]string{old}, c.otherNodes(old))
			took := c.awaitNewLeader(1, old)
			cutOff = max(cutOff, took)
			if took > DefaultTiming.Silence+electionTime {
				t.Errorf("a leader that is partitioned is replaced after %v", took)
			}
			net.Heal()
			c.awaitReady()

			old = c.leader(1).Member().Node
			c.crashMachine(net, old)
			took = c.awaitNewLeader(1, old)
			dead = max(dead, took)
			if took > DefaultTiming.Silence*2/5+electionTime {
				t.Errorf("a leader that is dead is replaced after %v", took)
			}
			c.start(old)
		}
		t.Logf("the longest: %v when partitioned, %v when dead", cutOff, dead)
	})
}

// TestFailoverToReluctantNode: if all followers decline leadership, one of them still replaces a dead leader without
// waiting for Raft's timeout, which is long on slow disks.
func TestFailoverToReluctantNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
		old := c.leader(1).Member().Node
		for _, name := range c.otherNodes(old) {
			c.nodes[name].declineLead.set(declineStopping, true)
		}
		c.crashMachine(net, old)
		if took := c.awaitNewLeader(1, old); took > DefaultTiming.Silence*2/5+DefaultTiming.Election/2+electionTime {
			t.Errorf("the leader is replaced after %v", took)
		}
	})
}

// TestFailoverToReluctantNodeThatIsAhead: a follower that declines leadership does not wait for one whose log is too short to win.
func TestFailoverToReluctantNodeThatIsAhead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
		old := c.leader(1).Member().Node
		ahead, behind := c.otherNodes(old)[0], c.otherNodes(old)[1]
		c.nodes[ahead].declineLead.set(declineStopping, true)
		net.Block(old, behind)
		c.put(1, c.keyInShard(1, 0), []byte("only on two nodes"))

		c.crashMachine(net, old)
		net.Heal()
		if took := c.awaitNewLeader(1, old); took > DefaultTiming.Silence*2/5+electionTime {
			t.Errorf("the leader is replaced after %v", took)
		}
		if got := c.leader(1).Member().Node; got != ahead {
			t.Errorf("got the leader %s, want %s, which has the last write", got, ahead)
		}
	})
}

// TestFailoverToRestartedLeader: in a group of two, a follower that declines leadership defers to the leader that it has lost.
func TestFailoverToRestartedLeader(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2"}, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval)
		voters := c.leader(1).Group().VoterNodes()
		reluctant, old := voters[0], voters[1] // the first voter wins a tie
		c.nodes[reluctant].declineLead.set(declineStopping, true)
		_ = c.nodes[reluctant].HandOverLeadership(t.Context()) // the next line checks the result
		c.waitUntil(time.Minute, func() error { return c.checkLeader(1, old) })
		time.Sleep(3 * time.Second)

		c.crashMachine(net, old)
		c.start(old)
		if took := c.awaitNewLeader(1, ""); took > DefaultTiming.Silence+electionTime {
			t.Errorf("the leader is replaced after %v", took)
		}
		if got := c.leader(1).Member().Node; got != old {
			t.Errorf("got the leader %s, want %s, which does not decline leadership", got, old)
		}
	})
}

// TestPartitionedFollowerCausesNoElection: a follower that is partitioned from the leader does not cause an election, neither
// alone nor with a connection to a follower that still has the leader.
func TestPartitionedFollowerCausesNoElection(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
		leader, term := c.leader(1).Leader()
		lone := c.otherNodes(leader)[0]
		for _, from := range [][]string{c.otherNodes(lone), {leader}} {
			net.Partition([]string{lone}, from)
			time.Sleep(10 * time.Second)
			net.Heal()
			time.Sleep(10 * time.Second)
		}
		if now, newer := c.leader(1).Leader(); now != leader || newer != term {
			t.Errorf("%s leads in term %d; it was %s in term %d", now, newer, leader, term)
		}
	})
}

// TestShortLogEndorses: a follower that lacks entries of the others endorses them, and does not get in their way.
func TestShortLogEndorses(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, net *memnet.Network) {
		c.start()
		for i := range 5 {
			c.awaitReady()
			time.Sleep(minLeadershipDuration + 2*balanceInterval)
			old := c.leader(1).Member().Node
			short, long := c.otherNodes(old)[0], c.otherNodes(old)[1]

			net.Partition([]string{short}, c.otherNodes(short))
			c.put(1, c.keyInShard(1, i), []byte("only two have it"))
			net.Partition([]string{old}, c.otherNodes(old))
			for _, name := range []string{short, long} {
				net.Unblock(name, short)
				net.Unblock(name, long)
			}

			took := c.awaitNewLeader(1, old)
			if now := c.leader(1).Member().Node; took > DefaultTiming.Silence+electionTime || now == short {
				t.Errorf("led by %s after %v; %s has the short log", now, took, short)
			}
			net.Heal()
		}
	})
}

// TestOneEndorsementAtATime: a node that has endorsed one candidacy endorses no other for a while.
func TestOneEndorsementAtATime(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, _ *cluster, _ *memnet.Network) {
		const endorseTimeout = 200 * time.Millisecond
		s := failover{endorsed: map[uint32]endorsement{}}

		for _, step := range []struct {
			shard uint32
			to    string
			wait  time.Duration
			want  bool
		}{
			{1, "n1", 0, true},
			{1, "n1", 0, true},
			{1, "n2", 0, false},
			{2, "n2", 0, true},
			{1, "n2", endorseTimeout - 1, false},
			{1, "n2", 1, true},
			{1, "n1", 0, false},
		} {
			time.Sleep(step.wait)
			if got := s.reserve(step.shard, endorsement{node: step.to, until: time.Now().Add(endorseTimeout)}); got != step.want {
				t.Errorf("%+v: %v", step, got)
			}
		}
	})
}

// TestLateEntryEndsEndorsement: a node is free to endorse another candidate as soon as its log is ahead of the endorsed one.
func TestLateEntryEndsEndorsement(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.start()
		c.awaitReady()
		time.Sleep(minLeadershipDuration + 2*balanceInterval) // leaders are where they are preferred
		r := c.leader(1)
		node, term := r.Leader()
		first, second := c.otherNodes(node)[0], c.otherNodes(node)[1]
		f := newFailover(c.nodes[node])
		f.endorseTimeout = time.Hour
		upToDate := func() consensus.Candidacy {
			last, lastTerm, err := r.Log().LastEntry()
			if err != nil {
				t.Fatal(err)
			}
			return consensus.Candidacy{Shard: 1, Term: term, LastTerm: lastTerm, LastIndex: last}
		}

		f.reserveEndorsement(r, first, upToDate())
		f.expireEndorsements()
		if f.reserveEndorsement(r, second, upToDate()) {
			t.Fatal("a candidate with an equal log lost its endorsement")
		}

		c.put(1, c.keyInShard(1, 0), []byte("late"))
		f.expireEndorsements()
		if !f.reserveEndorsement(r, second, upToDate()) {
			t.Error("a candidate with a shorter log keeps its endorsement")
		}
	})
}

// FuzzCandidacies: for any request, the response is an error or a byte for each candidacy, and no candidacy for a shard
// without a replica here is endorsed.
func FuzzCandidacies(f *testing.F) {
	f.Add(consensus.Candidacy{Shard: 1, Term: 2, LastTerm: 3, LastIndex: 4}.Append(nil))
	f.Add([]byte{1})
	f.Add([]byte{})

	f.Fuzz(func(t *testing.T, data []byte) {
		s := failover{
			declineLead: new(declineReasons),
			replicas:    new(replicas),
			slowNode:    new(slowNode),
			logger:      slog.New(slog.DiscardHandler),
			endorsed:    map[uint32]endorsement{},
		}
		resp, err := s.serveEndorse(t.Context(), "n1", data)
		if (err != nil) != (len(data)%consensus.CandidacyBytes != 0) || (err == nil && len(resp) != len(data)/consensus.CandidacyBytes) {
			t.Fatalf("%d bytes: %d responses, %v", len(data), len(resp), err)
		}
		for i, endorsed := range resp {
			if endorsed != 0 {
				t.Errorf("claim %d is agreed to", i)
			}
			encoded := data[i*consensus.CandidacyBytes : (i+1)*consensus.CandidacyBytes]
			if got := consensus.DecodeCandidacy(encoded).Append(nil); string(got) != string(encoded) {
				t.Errorf("claim %x is encoded as %x", encoded, got)
			}
		}
	})
}
