package sim

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// slowSuccessors is a cluster with one shard, whose replicas can be made to apply slowly.
type slowSuccessors struct {
	*Cluster
	t         *testing.T
	app       *client.Client
	leader    string // at the start
	followers []string
	entryTime sync.Map // by node: how long it takes to apply an entry
}

func withSlowSuccessors(t *testing.T, cfg Config, test func(*slowSuccessors)) {
	synctest.Test(t, func(t *testing.T) {
		s := &slowSuccessors{t: t}
		cfg.Shards = 1
		cfg.Latency = time.Millisecond
		cfg.ConfigureNode = func(node *server.Config) {
			name := node.Name
			node.BeforeApply = func(shard uint32, entries int) {
				if d, ok := s.entryTime.Load(name); ok && shard == 1 {
					time.Sleep(time.Duration(entries) * d.(time.Duration))
				}
			}
		}
		s.Cluster = Start(t, cfg)
		defer s.Close()
		defer s.entryTime.Clear()

		founders := s.Names()[:3]
		s.WaitReady(recoverTimeout, founders...)
		s.app = s.Connect("app", client.Config{})
		time.Sleep(10 * time.Second) // until the preferred leader leads
		s.leader = s.leaderOfShard(1)
		s.followers = slices.DeleteFunc(founders, func(name string) bool { return name == s.leader })
		test(s)
	})
}

// leaveBacklog leaves nodes with a log that takes them 6 s to apply.
func (s *slowSuccessors) leaveBacklog(nodes ...string) {
	for _, name := range nodes {
		s.entryTime.Store(name, 60*time.Millisecond)
	}
	for range 100 {
		put(s.t, s.app, "k", "v")
	}
}

// keepWriting fails the test for each put that stalls, until stop is called.
func (s *slowSuccessors) keepWriting(pause time.Duration) (stop func()) {
	var writer routines
	writer.begin(s.t.Context())
	writer.run(func(ctx context.Context) {
		for sleepFor(ctx, pause) {
			began := time.Now()
			_, err := s.app.Put(s.t.Context(), "k", nil)
			if took := time.Since(began); err != nil || took > maxPlannedStall {
				s.t.Errorf("a put stalled for %v, want at most %v (error: %v)", took, maxPlannedStall, err)
			}
		}
	})
	return writer.stop
}

func (s *slowSuccessors) setState(state client.NodeState, nodes ...string) {
	s.t.Helper()
	_, err := s.app.Admin().SetNodeState(s.t.Context(), state, false /* dryRun */, nodes...)
	noError(s.t, err)
}

// awaitLeader waits until one of the nodes leads.
func (s *slowSuccessors) awaitLeader(nodes ...string) {
	s.t.Helper()
	poll.Eventually(s.t, time.Minute, 100*time.Millisecond, func() error {
		if slices.ContainsFunc(nodes, func(name string) bool { return s.Metric(name, "kvd_shard_leader", "1") == 1 }) {
			return nil
		}
		return errNoSuccessor
	})
}

var errNoSuccessor = errors.New("leadership has not moved")

// TestSuccessorAppliesSlowly: no transfer gives a shard to a replica that has a backlog, and each completes under load.
func TestSuccessorAppliesSlowly(t *testing.T) {
	for name, transfer := range map[string]func(*slowSuccessors){
		"drain":     func(s *slowSuccessors) { s.setState(client.NodeDrained, s.leader) },
		"slow node": func(s *slowSuccessors) { s.Disk(s.leader).SetSyncDelay(100 * time.Millisecond) },
		"hand-over": func(s *slowSuccessors) { noError(s.t, s.Node(s.leader).HandOver(s.t.Context())) },
		"operator": func(s *slowSuccessors) {
			noError(s.t, shardNodeOf(s.Node(s.leader)).TransferLeadership(s.t.Context(), 1, s.followers[0]))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
				s.leaveBacklog(s.followers...)
				defer s.keepWriting(200 * time.Millisecond)()
				transfer(s)
				s.awaitLeader(s.followers...)
			})
		})
	}

	t.Run("balancing", func(t *testing.T) {
		withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
			noError(s.t, s.Node(s.leader).HandOver(s.t.Context()))
			s.leaveBacklog(s.leader)
			defer s.keepWriting(200 * time.Millisecond)()
			s.awaitLeader(s.leader)
		})
	})

	t.Run("removal", func(t *testing.T) {
		withSlowSuccessors(t, Config{Nodes: 4, Joiners: 1}, func(s *slowSuccessors) {
			s.StartNode("n4")
			s.WaitReady(recoverTimeout, "n4")
			others := s.NamesExcept(s.leader)
			s.leaveBacklog(others...)
			defer s.keepWriting(200 * time.Millisecond)()
			s.setState(client.NodeDecommissioned, s.leader)
			s.awaitLeader(others...)
		})
	})
}

// TestShutdownChoosesAppliedSuccessor: a node that stops passes over a follower with a backlog.
func TestShutdownChoosesAppliedSuccessor(t *testing.T) {
	for slow := range 2 {
		withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
			s.leaveBacklog(s.followers[slow])
			defer s.keepWriting(200 * time.Millisecond)()
			s.StopNode(s.leader)
			s.awaitLeader(s.followers[1-slow])
		})
	}
}

// TestShutdownWithoutAppliedSuccessor: a node stops in time although no follower can take over.
func TestShutdownWithoutAppliedSuccessor(t *testing.T) {
	withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
		for _, name := range s.followers {
			s.entryTime.Store(name, time.Second)
		}
		for range 60 {
			put(s.t, s.app, "k", "v")
		}

		began := time.Now()
		s.StopNode(s.leader)
		if took := time.Since(began); took > 5*time.Second {
			s.t.Errorf("the shutdown took %v, want at most 5s", took)
		}
		s.entryTime.Clear()
		s.awaitLeader(s.followers...)
	})
}

// TestSuccessorSlowerThanWrites: a drain completes although the followers would never catch up with the load by themselves.
func TestSuccessorSlowerThanWrites(t *testing.T) {
	withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
		for _, name := range s.followers {
			s.entryTime.Store(name, 30*time.Millisecond)
		}
		defer s.keepWriting(10 * time.Millisecond)()
		time.Sleep(5 * time.Second)
		s.setState(client.NodeDrained, s.leader)
		s.awaitLeader(s.followers...)
	})
}

// TestUnresponsiveSuccessor: a transfer to a partitioned node fails while the leader keeps serving.
func TestUnresponsiveSuccessor(t *testing.T) {
	withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
		target := s.followers[0]
		s.Net.Partition([]string{target}, s.NamesExcept(target))
		defer s.Net.Heal()
		defer s.keepWriting(10 * time.Millisecond)()
		if err := s.Node(s.leader).MoveLeader(s.t.Context(), "k", target); err == nil {
			s.t.Error("the transfer succeeded, want an error")
		}
		s.awaitLeader(s.leader)
	})
}

// TestSuccessorFailsWhileThrottling: a leader that holds back writes for its successor does not wait for an unresponsive one.
func TestSuccessorFailsWhileThrottling(t *testing.T) {
	// The partition begins at each point of a cycle of throttling.
	for offset := time.Duration(0); offset < 500*time.Millisecond; offset += 200 * time.Millisecond {
		withSlowSuccessors(t, Config{}, func(s *slowSuccessors) {
			target := s.followers[0]
			s.entryTime.Store(target, 30*time.Millisecond)
			defer s.keepWriting(10 * time.Millisecond)()
			time.Sleep(5 * time.Second)

			partition := time.AfterFunc(3*time.Second+offset, func() { s.Net.Partition([]string{target}, s.NamesExcept(target)) })
			defer partition.Stop()
			defer s.Net.Heal()
			if err := s.Node(s.leader).MoveLeader(s.t.Context(), "k", target); err == nil {
				s.t.Error("the transfer succeeded, want an error")
			}
		})
	}
}

// TestRemovalPassesOverSlowVoter: a voter that never catches up does not keep a leader from leaving the cluster.
func TestRemovalPassesOverSlowVoter(t *testing.T) {
	for slow := range 2 {
		withSlowSuccessors(t, Config{Nodes: 4, Joiners: 1}, func(s *slowSuccessors) {
			s.StartNode("n4")
			s.WaitReady(recoverTimeout, "n4")
			time.Sleep(30 * time.Second)
			s.leader = s.leaderOfShard(1)
			others := s.NamesExcept(s.leader)
			s.entryTime.Store(others[slow], time.Second)
			defer s.keepWriting(10 * time.Millisecond)()
			time.Sleep(time.Second)

			s.setState(client.NodeDecommissioned, s.leader)
			s.awaitLeader(slices.Delete(others, slow, slow+1)...)
		})
	}
}
