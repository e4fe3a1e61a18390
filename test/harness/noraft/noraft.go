// Package noraft provides shards without Raft. A proposal is applied immediately, by a real state machine on a real
// store. The test decides when a shard has a leader. Shard implements leases.Replica, twophase.Replica and, except
// for Propose, meta.Replica.
//
// This package is not a stable API; see docs/internals/formats.md.
package noraft

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/latch"
	"github.com/kvd-io/kvd/store"
)

// errNotLeader is returned by a shard without a leader.
var errNotLeader = errors.New("the shard has no leader")

// retryPause is the pause before a shard without a leader is called again.
const retryPause = 10 * time.Millisecond

// Cluster is a group of shards that together own all slots.
type Cluster struct {
	clock      *hlc.Clock
	shards     []*Shard
	newOwners  sync.Map // maps each moved slot to its shard in the cluster map
	lastMoveID uint64
}

// Shard is a shard with one replica.
type Shard struct {
	ID uint32
	// Run is called when the shard gets a leader, and must return when ctx ends. It may be nil.
	Run func(ctx context.Context, term uint64)
	// Serve handles requests that other shards send to the leader.
	Serve func(ctx context.Context, req *peerpb.ShardRequest) (*peerpb.ShardReply, error)
	// LeaseClock returns the reading for an entry. If it is nil, entries have none, and TTLs are leases.
	LeaseClock func(term uint64) (ms uint64)

	cluster           *Cluster
	store             *store.Store
	fsm               *fsm.FSM
	running           sync.WaitGroup // waits for Run
	leadershipChanged notify.Signal  // notified when the shard gets or loses a leader

	mu              sync.Mutex // guards what follows
	term            uint64
	endTerm         context.CancelFunc // ends Run; nil: the shard has no leader
	latches         *latch.Table
	loseNextOutcome bool   // see LoseOutcome
	lastIndex       uint64 // index of the last entry
	lastRevision    uint64 // highest revision of an applied entry
}

// New returns a cluster with the shards 1 to n, which have no leaders yet. configure can change the configuration of
// each state machine, and sets Run and Serve.
func New(t testing.TB, n int, configure func(s *Shard, c *fsm.Config)) *Cluster {
	c := &Cluster{clock: hlc.New(hlc.Config{})}
	for i := range n {
		s := &Shard{ID: uint32(i + 1), cluster: c, latches: latch.New(func(time.Duration) {})}
		c.shards = append(c.shards, s)

		st, err := store.Open(store.Config{
			Path: filepath.Join(t.TempDir(), fmt.Sprint(s.ID)), Logger: slog.New(slog.DiscardHandler),
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := st.Close(); err != nil {
				t.Error(err)
			}
		})
		s.store = st

		config := fsm.Config{
			Shard:     s.ID,
			Store:     st,
			Logger:    slog.New(slog.DiscardHandler),
			OnFailure: func(err error) { t.Error(err) },
			OnApplied: c.clock.ObserveApplied,
			// OnResolved is called by apply, which holds mu.
			OnResolved: func(id fsm.TxnID) { s.latches.Release(latch.ID{Txn: id}) },
		}
		configure(s, &config)
		s.fsm = fsm.New(config)
	}

	for _, s := range c.shards {
		var slots slot.Set
		for slotID := range uint16(slot.Count) {
			if c.Owner(uint32(slotID)) == s.ID {
				slots.Add(slotID)
			}
		}
		if _, err := s.apply(&logpb.Group{Commands: []*logpb.Command{{Op: &logpb.Command_SlotStep{
			SlotStep: &logpb.SlotStep{Kind: logpb.SlotStep_KIND_INIT, Slots: slots[:]},
		}}}}, 0); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

// Shard returns the shard with this id.
func (c *Cluster) Shard(id uint32) *Shard { return c.shards[id-1] }

// Owner returns the shard that owns a slot by the cluster map.
func (c *Cluster) Owner(slotID uint32) uint32 {
	if shard, ok := c.newOwners.Load(slotID); ok {
		return shard.(uint32)
	}
	return slotID%uint32(len(c.shards)) + 1
}

// KeyOnShard returns a key of the shard. Each i gives another key.
func (c *Cluster) KeyOnShard(shard uint32, i int) []byte {
	for n := 0; ; n++ {
		if key := fmt.Appendf(nil, "%d-%d", i, n); c.Owner(uint32(slot.Of(key))) == shard {
			return key
		}
	}
}

// Elect gives the shard a new leader, in a new term.
func (s *Shard) Elect() {
	s.Depose()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.term++
	s.latches = latch.New(func(time.Duration) {})
	for _, p := range s.fsm.Intents().All() {
		s.latches.Grant(latch.Request{ID: latch.ID{Txn: p.ID}, Age: p.Age, Accesses: p.Accesses, Order: p.Order})
	}
	ctx, end := context.WithCancel(context.Background())
	s.endTerm = end
	if s.Run != nil {
		term := s.term
		s.running.Go(func() { s.Run(ctx, term) })
	}
	s.leadershipChanged.Notify()
}

// Depose ends the leadership, if any, and waits until Run has returned.
func (s *Shard) Depose() {
	s.mu.Lock()
	if s.endTerm != nil {
		s.endTerm()
		s.endTerm = nil
		s.latches.Close()
		s.leadershipChanged.Notify()
	}
	s.mu.Unlock()
	s.running.Wait()
}

// LoseOutcome makes the next proposal return ErrOutcomeUnknown. It is not applied.
func (s *Shard) LoseOutcome() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.loseNextOutcome = true
}

// Get returns the value of a key, or "" if there is no such key.
func (s *Shard) Get(t testing.TB, key []byte) string {
	t.Helper()
	v, _, err := s.store.Get(t.Context(), key, 0)
	if err != nil {
		t.Fatal(err)
	}
	return string(v.Value)
}

// apply applies a log entry with one group of commands. The caller holds mu, except in New.
func (s *Shard) apply(g *logpb.Group, above uint64) ([]fsm.Outcome, error) {
	entry := &logpb.Entry{Term: s.term, BaseRevision: max(s.lastRevision+1, above+1, s.cluster.clock.Next()), Groups: []*logpb.Group{g}}
	if s.LeaseClock != nil {
		entry.ClockMs = s.LeaseClock(s.term)
	}
	s.lastRevision = entry.BaseRevision + uint64(len(g.Commands)) - 1
	data, err := fsm.Encode(entry)
	if err != nil {
		return nil, err
	}
	s.lastIndex++
	result := s.fsm.Apply(&raft.Log{Index: s.lastIndex, Term: s.term, Type: raft.LogCommand, Data: data}).(*fsm.Result)
	if result.Err != nil || result.Void != fsm.NotVoid {
		return nil, errors.Join(result.Err, fmt.Errorf("entry is void: %s", result.Void))
	}
	return result.GroupOutcomes[0], nil
}
