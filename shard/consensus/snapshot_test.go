package consensus

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// scriptedLeader is node "b", the leader of term 2. The test decides what it sends to the follower, at first on node "a".
type scriptedLeader struct {
	t        *testing.T
	peers    *transport.Replica
	network  *memnet.Network
	node     string // the follower's node
	follower *Group
	disk     *faultfs.FS // holds the follower's log
}

func newScriptedLeader(t *testing.T) *scriptedLeader {
	t.Helper()
	l := &scriptedLeader{t: t, disk: faultfs.New(), network: memnet.New()}
	l.startFollower("a")

	var err error
	l.peers, err = l.openTransport("b").AddReplica(transport.ReplicaConfig{ShardID: 1, TermAndRole: func() (uint64, bool) { return 2, false }})
	l.must(err)
	return l
}

func (l *scriptedLeader) must(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

func (l *scriptedLeader) openTransport(node string) *transport.Transport {
	host := l.network.Host(node)
	listener, err := host.Listen("tcp", ":1")
	l.must(err)
	tr, err := transport.Open(transport.Config{
		Node:     node,
		Listener: listener,
		Dial:     host.Dial,
		Resolve:  func(peer string) (string, bool) { return peer + ":1", true },
	})
	l.must(err)
	l.t.Cleanup(func() { _ = tr.Close() })
	tr.Serve()
	return tr
}

func (l *scriptedLeader) openStore() *store.Store {
	st, err := store.Open(store.Config{Path: filepath.Join(l.t.TempDir(), "data.db"), Budget: store.NewMemoryBudget(store.BudgetConfig{}), Shard: 1})
	l.must(err)
	l.t.Cleanup(func() { _ = st.Close() })
	return st
}

// startFollower starts a group on a node, which receives all later requests.
func (l *scriptedLeader) startFollower(node string) {
	l.node = node
	tr := l.openTransport(node)
	t := l.t
	fail := func(err error) { t.Error(err) }
	logger := slog.New(slog.DiscardHandler)
	logs, err := raftlog.OpenFactory(raftlog.Config{Dir: t.TempDir(), FS: l.disk, SegmentBytes: 1 << 20})
	l.must(err)
	t.Cleanup(func() { _ = logs.Close() })
	log, err := logs.Open(1, fail)
	l.must(err)

	st := l.openStore()
	onRestore := func(index, term uint64) error {
		log.SetSnapshot(index, term)
		return log.Err()
	}

	l.follower, err = Open(Config{
		Shard:              1,
		Node:               node,
		Timing:             Timing{Silence: time.Second, Heartbeat: time.Second, Election: time.Second, LeaderLease: time.Second, Commit: time.Second},
		Transport:          tr,
		Log:                log,
		Store:              st,
		Snapshots:          fsm.NewSnapshotStore(t.Context(), st, logger),
		Budget:             store.NewMemoryBudget(store.BudgetConfig{}),
		Backlog:            NewBacklog(func() int64 { return 0 }),
		MustTrimLog:        func(bool) bool { return false },
		FSM:                fsm.New(fsm.Config{Shard: 1, Store: st, Logger: logger, OnFailure: fail, OnRestore: onRestore}),
		OnLeadershipBegin:  func(context.Context, *Leadership, time.Time) error { return nil },
		OnLeadershipEnd:    func() {},
		OnLeadershipChange: func() {},
		CheckSnapshotSpace: func(int64) error { return nil },
		OnFailure:          fail,
		Logger:             logger,
		LogLimiter:         NewLogLimiter(logger),
	})
	l.must(err)

	group := l.follower
	go group.Run(t.Context())
	t.Cleanup(func() { l.must(group.Close()) })
}

// votersEntry returns an entry of term 2 with a configuration.
func votersEntry(index uint64, ids ...string) *raft.Log {
	var c raft.Configuration
	for _, id := range ids {
		c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)})
	}
	return &raft.Log{Index: index, Term: 2, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(c)}
}

// sendEntries sends entries that follow the index prev, and a commit index.
func (l *scriptedLeader) sendEntries(prev, commit uint64, entries ...*raft.Log) {
	var resp raft.AppendEntriesResponse
	req := &raft.AppendEntriesRequest{RPCHeader: headerFrom("b"), Term: 2, PrevLogEntry: prev, PrevLogTerm: 2, Entries: entries, LeaderCommitIndex: commit}
	if err := l.peers.AppendEntries(raft.ServerID(l.node), "", req, &resp); err != nil || !resp.Success {
		l.t.Errorf("append after entry %d: got %+v, %v, want success", prev, resp, err)
	}
}

// sendSnapshot sends a snapshot that ends with a configuration entry.
func (l *scriptedLeader) sendSnapshot(last *raft.Log) error {
	st := l.openStore()
	st.SetConfiguration(last.Index, last.Term, last.Data)
	l.must(st.Checkpoint(l.t.Context()))
	meta, data, err := st.OpenSnapshot()
	l.must(err)
	defer data.Close()

	var resp raft.InstallSnapshotResponse
	err = l.peers.InstallSnapshot(raft.ServerID(l.node), "", &raft.InstallSnapshotRequest{
		RPCHeader:          headerFrom("b"),
		SnapshotVersion:    raft.SnapshotVersionMax,
		Term:               2,
		LastLogIndex:       last.Index,
		LastLogTerm:        last.Term,
		Configuration:      last.Data,
		ConfigurationIndex: last.Index,
		Size:               meta.Size,
	}, &resp, data)
	if err == nil && !resp.Success {
		return errors.New("the snapshot was rejected")
	}
	return err
}

// TestHeartbeatsCoverTheSnapshot: followers compute their staleness from the commit index in heartbeats. It includes the
// commands in the leader's snapshot, even if the leader's log has none.
func TestHeartbeatsCoverTheSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newScriptedLeader(t)
		l.must(l.sendSnapshot(votersEntry(40, "a")))
		time.Sleep(10 * time.Second)
		leadership, err := l.follower.AwaitLeadership(t.Context())
		l.must(err)

		var running atomic.Pointer[raft.Raft]
		running.Store(leadership.engine.raft)
		if got, _ := (hooks{l.follower, &running}).commitIndex(); got != 40 {
			t.Errorf("got commit index %d, want 40", got)
		}
	})
}

// TestSnapshotKeepsLaterMembers: a leader that has missed an acknowledgment may send a snapshot that ends before the
// follower's log does. A membership change after the snapshot stays in effect.
func TestSnapshotKeepsLaterMembers(t *testing.T) {
	for name, syncDelay := range map[string]time.Duration{"after the append": 0, "during the append": 200 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newScriptedLeader(t)
				want := []string{"a", "b", "c"}
				before, after := votersEntry(2, "a", "b"), votersEntry(3, want...)
				l.sendEntries(0, 0, votersEntry(1, "b"))
				l.disk.SetSyncDelay(syncDelay)
				go l.sendEntries(1, 0, before, after)
				time.Sleep(10 * time.Millisecond)

				if l.sendSnapshot(before) != nil { // Raft retries
					l.must(l.sendSnapshot(before))
				}
				l.sendEntries(2, 3, after)
				synctest.Wait()

				if got := l.follower.VoterNodes(); !slices.Equal(got, want) {
					t.Errorf("got the voters %v, want %v", got, want)
				}
				if got := l.follower.cfg.Store.AppliedIndex(); got != 3 {
					t.Errorf("got applied index %d, want 3", got)
				}
			})
		})
	}
}

// TestSnapshotReplacesConflictingLog: two of three voters commit entries after one of them has installed the other's
// snapshot, wherever the uncommitted entries in its own log ended.
func TestSnapshotReplacesConflictingLog(t *testing.T) {
	const snapshotIndex = 4
	for name, last := range map[string]uint64{"shorter log": snapshotIndex - 1, "same length": snapshotIndex, "longer log": snapshotIndex + 1} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newScriptedLeader(t)
				l.network.SetDefaultLatency(50 * time.Millisecond)

				// Node a has entries from the deposed leader of term 1.
				entries := []*raft.Log{votersEntry(1, "a", "b", "c")}
				entries[0].Term = 1
				for index := uint64(2); index <= last; index++ {
					entries = append(entries, &raft.Log{Index: index, Term: 1, Type: raft.LogBarrier})
				}
				l.sendEntries(0, 1, entries...)

				// Node b fails after it has sent c a snapshot, so c is elected.
				l.startFollower("c")
				l.must(l.sendSnapshot(votersEntry(snapshotIndex, "a", "b", "c")))
				l.must(l.peers.Close())
				time.Sleep(time.Minute)

				if got := l.follower.Status(); got.CommitIndex <= snapshotIndex {
					t.Errorf("got %+v, want a commit index above %d", got, snapshotIndex)
				}
			})
		})
	}
}
