package consensus

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/test/harness/memnet"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// openGroup joins a group of one node, with a store and a log.
func openGroup(t *testing.T, begin func(context.Context, *Leadership, time.Time) error, end func()) *Group {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	dir, logger := t.TempDir(), slog.New(slog.DiscardHandler)
	host := memnet.New().Host("n1")
	listener, err := host.Listen("mem", ":0")
	must(err)
	tr, err := transport.Open(transport.Config{
		Node:     "n1",
		Listener: listener,
		Dial:     host.Dial,
		Resolve:  func(string) (string, bool) { return "", false },
	})
	must(err)
	t.Cleanup(func() { _ = tr.Close() })

	logs, err := raftlog.OpenFactory(raftlog.Config{Dir: dir})
	must(err)
	t.Cleanup(func() { _ = logs.Close() })
	log, err := logs.Open(1, func(err error) { t.Error(err) })
	must(err)
	budget := store.NewMemoryBudget(store.BudgetConfig{})
	st, err := store.Open(store.Config{Path: filepath.Join(dir, "data.db"), Budget: budget, Shard: 1})
	must(err)
	t.Cleanup(func() { _ = st.Close() })
	snapshots := fsm.NewSnapshotStore(t.Context(), st, logger)
	t.Cleanup(func() { _ = snapshots.Close() })

	g, err := Open(Config{
		Shard:    1,
		Node:     "n1",
		Founders: []string{"n1"},
		Timing: Timing{
			Silence:     40 * time.Millisecond,
			Heartbeat:   50 * time.Millisecond,
			Election:    50 * time.Millisecond,
			LeaderLease: 30 * time.Millisecond,
			Commit:      5 * time.Millisecond,
		},
		Transport:          tr,
		Log:                log,
		Store:              st,
		Snapshots:          snapshots,
		Budget:             budget,
		Backlog:            NewBacklog(func() int64 { return 0 }),
		MustTrimLog:        func(bool) bool { return false },
		FSM:                fsm.New(fsm.Config{Shard: 1, Store: st, Logger: logger, OnFailure: func(err error) { t.Error(err) }}),
		OnLeadershipBegin:  begin,
		OnLeadershipEnd:    end,
		OnLeadershipChange: func() {},
		OnHeartbeat:        func(string, uint64, uint64, time.Time) {},
		CheckSnapshotSpace: func(int64) error { return nil },
		OnFailure:          func(err error) { t.Error(err) },
		Logger:             logger,
		LogLimiter:         NewLogLimiter(logger),
	})
	must(err)
	return g
}

// TestLifeOfAGroup follows a replica in its group from the first leadership to the end.
func TestLifeOfAGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var begun, ended int
		g := openGroup(t, func(_ context.Context, term *Leadership, _ time.Time) error {
			begun++
			if begun == 1 {
				return errors.New("not ready yet") // the group retries
			}
			if !term.Leads() {
				t.Error("a term begins that is over")
			}
			return nil
		}, func() { ended++ })

		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { g.Run(ctx) })
		// AwaitLeadership fails until Raft leads.
		poll.Eventually(t, time.Minute, time.Millisecond, poll.True("leadership", func() bool { return g.Status().Role == RoleLeader }))
		term, err := g.AwaitLeadership(ctx)
		if err != nil {
			t.Fatal(err)
		}

		entry := &logpb.Entry{
			Term:         term.Term(),
			BaseRevision: 1,
			Groups: []*logpb.Group{{Commands: []*logpb.Command{{
				Op: &logpb.Command_SlotStep{SlotStep: &logpb.SlotStep{Kind: logpb.SlotStep_KIND_INIT, Slots: slot.FullSet()[:]}},
			}}}},
		}
		data, err := fsm.Encode(entry)
		if err != nil {
			t.Fatal(err)
		}

		result, err := term.Propose(data).Wait(ctx)
		if err != nil || result.Void != fsm.NotVoid || result.GroupOutcomes[0][0].Code != fsm.OK {
			t.Errorf("propose: %+v, %v", result, err)
		}
		if err := term.Prove(ctx); err != nil {
			t.Errorf("prove: %v", err)
		}

		done, closing := term.Done(), errors.New("closing")
		g.Retire(closing)
		cancel()
		if err := g.Close(); err != nil {
			t.Error(err)
		}
		running.Wait()
		<-done

		if _, err := g.AwaitLeadership(t.Context()); !errors.Is(err, closing) {
			t.Errorf("after the end: %v", err)
		}
		if begun != 2 || ended != 1 {
			t.Errorf("%d terms begun in two attempts, %d ended", begun, ended)
		}
	})
}
