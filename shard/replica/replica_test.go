package replica

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// testHost is an unreachable node with unlimited disk space.
type testHost struct{ t *testing.T }

func (testHost) CallLeader(context.Context, uint32, *peerpb.ShardRequest) (*peerpb.ShardReply, error) {
	return nil, errors.New("there are no other shards")
}

func (testHost) NotifyLeader(uint32, *peerpb.ShardRequest) {}

func (testHost) CallMeta(context.Context, *peerpb.MetaRequest) (*peerpb.MetaReply, error) {
	return nil, errors.New("there is no meta shard")
}

func (testHost) ReportSoon()                                                    {}
func (testHost) NewestPermissions() uint64                                      { return 0 }
func (testHost) UnreachableSinceStart(string) time.Duration                     { return 0 }
func (h testHost) Fail(err error)                                               { h.t.Error(err) }
func (h testHost) OnCorruption()                                                { h.t.Error("the replica is corrupt") }
func (testHost) AppliedIndexOn(context.Context, string, uint32) (uint64, error) { return 0, nil }

func (testHost) VerifiedVoter(context.Context, *Replica) (string, error) { return "", nil }
func (testHost) OnStep(TxnStep)                                          {}
func (testHost) CheckpointSpace() (bytes int64, known bool)              { return 0, false }
func (testHost) MustTrimLog(bool) bool                                   { return false }
func (testHost) CountWrite(int, int)                                     {}
func (testHost) AdmitEntry(uint32, []byte, int, uint64) error            { return nil }
func (testHost) CheckSpace(uint32) error                                 { return nil }
func (testHost) CheckSpaceForSlots(uint32) error                         { return nil }

func newPutGroup(key, value []byte) *logpb.Group {
	return &logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_Put{Put: &logpb.Put{Key: key, Value: value}}}}}
}

func newPutWrites(key []byte) []*logpb.Write {
	return []*logpb.Write{{Op: &logpb.Write_Put{Put: &logpb.Put{Key: key, Value: []byte("x")}}}}
}

// openOnlyReplica opens the only replica of shard 1, and waits until it leads.
func openOnlyReplica(t *testing.T) *Replica {
	t.Helper()
	host := memnet.New().Host("n1")
	dir := t.TempDir()
	logger := slog.New(slog.DiscardHandler)
	listener, err := host.Listen("tcp", ":1")
	if err != nil {
		t.Fatal(err)
	}
	conns, err := transport.Open(transport.Config{
		Node:     "n1",
		Listener: listener,
		Dial:     host.Dial,
		Resolve:  func(string) (string, bool) { return "", false },
	})
	if err != nil {
		t.Fatal(err)
	}

	logs, err := raftlog.OpenFactory(raftlog.Config{Dir: dir})
	if err != nil {
		t.Fatal(err)
	}

	m := meta.BootstrapPlan{Members: []string{"n1"}, Shards: 1, Replicas: 1}.ClusterMap(nil)
	m.Epoch = 1
	m.FeatureLevel = level.Newest
	r, err := Open(Config{
		Assignment: Assignment{Shard: 1, Founders: []string{"n1"}},
		Node:       "n1",
		Host:       testHost{t},
		Dir:        dir,
		FS:         vfs.OS,
		Logs:       logs,
		Budget:     store.NewMemoryBudget(store.BudgetConfig{}),
		Retention:  Retention{LogBytes: 1 << 20, LogEntries: 1000, Dedupe: time.Minute, DedupeRecords: 1000, History: time.Minute},
		Transport:  conns,
		Backlog:    consensus.NewBacklog(func() int64 { return 0 }),
		LogLimiter: consensus.NewLogLimiter(logger),
		Timing: consensus.Timing{
			Silence:     500 * time.Millisecond,
			Heartbeat:   800 * time.Millisecond,
			Election:    800 * time.Millisecond,
			LeaderLease: 400 * time.Millisecond,
			Commit:      150 * time.Millisecond,
		},
		ClusterMap: meta.NewLatestMap(meta.NewMap(m)),
		Clock:      hlc.New(hlc.Config{}),
		Logger:     logger,
		Metrics:    NewMetrics(prometheus.NewRegistry()),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(r.Close(context.Background(), false), conns.Close(), logs.Close()); err != nil {
			t.Error(err)
		}
	})

	ctx := poll.Context(t)
	for {
		if _, err := r.AwaitLeadership(ctx); err == nil {
			return r
		} else if ctx.Err() != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// TestEntryOfAnEarlierTerm: a proposer is paused during a change of leaders. Its entry is void, and the commands are
// proposed again.
func TestEntryOfAnEarlierTerm(t *testing.T) {
	r := openOnlyReplica(t)
	key := []byte("key")
	first, err := r.Propose(t.Context(), newPutGroup(key, []byte("v1")))
	if err != nil {
		t.Fatal(err)
	}

	l := r.Leadership()
	late := newProposal(t.Context(), newPutGroup(key, []byte("late")))
	late.state.Store(stateTaken)
	above := first[0].Revision + 1<<20
	data, err := fsm.Encode(&logpb.Entry{Term: l.Term() - 1, BaseRevision: above, Groups: []*logpb.Group{late.group}})
	if err != nil {
		t.Fatal(err)
	}

	proposed := l.Propose(data)
	r.proposer.mu.Lock()
	r.proposer.inFlightWrites = append(r.proposer.inFlightWrites, new(writeSet))
	r.proposer.mu.Unlock()
	r.proposer.window.add(1, 0)
	r.proposer.entries <- inFlightEntry{batch: []*proposal{late}, entry: proposed}

	outcomes, err := late.wait(t.Context(), r.stopWaiting)
	if err != nil || outcomes[0].Code != fsm.OK {
		t.Fatalf("proposed again: %v, %v", outcomes, err)
	}
	if outcomes[0].PrevRevision != first[0].Revision || outcomes[0].Revision >= above {
		t.Fatalf("the void entry did something: %+v", outcomes[0])
	}
	if v, _, err := r.Store().Get(t.Context(), key, 0); err != nil || string(v.Value) != "late" {
		t.Fatalf("got %q, %v", v.Value, err)
	}
}
