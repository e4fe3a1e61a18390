package consensus

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/transport"
)

// hooks are the functions of a group that the transport calls; see transport.ReplicaConfig. Peers may send requests as
// soon as the transport knows the replica, but raft points to nil until Raft has read its log.
type hooks struct {
	group *Group
	raft  *atomic.Pointer[raft.Raft]
}

func (h hooks) config() transport.ReplicaConfig {
	cfg := &h.group.cfg
	return transport.ReplicaConfig{
		ShardID:            cfg.Shard,
		Number:             cfg.Number,
		TermAndRole:        h.termAndRole,
		Leads:              h.leads,
		Votes:              h.votes,
		CommitIndex:        h.commitIndex,
		Healthy:            h.healthy,
		OnHeartbeat:        cfg.OnHeartbeat,
		CandidateIDForVote: h.candidateIDForVote,
		CheckLog:           h.checkLog,
		CheckEntrySpace:    h.checkEntrySpace,
		CheckSnapshotSpace: h.checkSnapshotSpace,
		HasEntry:           h.hasEntry,
		Campaigns:          h.campaigns,
		StaleLeader:        h.staleLeader,
		AppendedAt:         cfg.Log.AppendedAt,
		OnConfirmed:        h.onConfirmed,
		AwaitMemory:        h.awaitMemory,
	}
}

func (h hooks) termAndRole() (term uint64, follower bool) {
	ra := h.raft.Load()
	if ra == nil {
		return 0, false
	}
	return ra.CurrentTerm(), ra.State() == raft.Follower
}

func (h hooks) leads(term uint64, id string) bool {
	ra := h.raft.Load()
	return ra != nil && ra.State() == raft.Leader && ra.CurrentTerm() == term &&
		slices.ContainsFunc(ra.GetConfiguration().Configuration().Servers, func(s raft.Server) bool { return string(s.ID) == id })
}

func (h hooks) campaigns(term uint64) bool {
	ra := h.raft.Load()
	return ra != nil && ra.State() == raft.Candidate && ra.CurrentTerm() == term
}

func (h hooks) staleLeader() string { return h.group.staleLeader() }

func (h hooks) votes() bool { return slices.Contains(voters(h.raft.Load()), h.group.id) }

func (h hooks) healthy() bool { return !h.group.MustStepDown() }

func (h hooks) commitIndex() (index uint64, provedAgo time.Duration) {
	// Until an entry of its own term is applied, a new leader's commit index may be lower than writes that were
	// acknowledged already.
	ra, l := h.raft.Load(), h.group.leadership.Load()
	if ra == nil || l == nil || l.engine.raft != ra || l.term != ra.CurrentTerm() {
		return UnknownCommit, 0
	}
	index, err := h.group.cfg.Log.LastCommandIndex(ra.CommitIndex())
	if err != nil {
		return UnknownCommit, 0 // no follower can be compared with a log that cannot be read
	}
	proved := l.lastLedAt()
	if proved.IsZero() {
		return UnknownCommit, 0
	}
	// The last command may be in a snapshot instead of the log.
	return max(index, h.group.cfg.Store.AppliedIndex()), time.Since(proved)
}

func (h hooks) candidateIDForVote(id string, lastTerm, last uint64) string {
	return h.group.candidateIDForVote(voters(h.raft.Load()), id, lastTerm, last)
}

func (h hooks) checkLog(a *raft.AppendEntriesRequest, prevAt int64) error {
	ra := h.raft.Load()
	if ra == nil {
		return transport.ErrUnknownReplica // the leader will send the entries again
	}
	if err := h.group.cfg.Log.CheckConflict(a, prevAt, ra.CommitIndex()); err != nil {
		return err
	}
	if err := h.group.cfg.Log.SkipTrimmed(a); err != nil {
		return err
	}

	// After installing a snapshot, Raft still caches the last entry of the discarded log. If that has the snapshot's index, Raft
	// would compare every append with its term. So compare here, where only the snapshot can match.
	first, err := h.group.cfg.Log.FirstIndex()
	if err == nil && first == 0 && h.group.cfg.Log.HasEntry(a.PrevLogEntry, a.PrevLogTerm) {
		a.PrevLogEntry, a.PrevLogTerm = 0, 0
	}
	return err
}

func (h hooks) hasEntry(index, term uint64) bool {
	return h.group.cfg.Log.HasEntry(index, term) || index <= h.group.cfg.Store.AppliedIndex()
}

func (h hooks) checkEntrySpace(a *raft.AppendEntriesRequest) (entries int, err error) {
	before := 0
	for i, e := range a.Entries {
		if e.Type != raft.LogCommand || h.group.cfg.Log.HasEntry(e.Index, e.Term) {
			continue
		}
		pending := e.Index
		if pending <= a.LeaderCommitIndex {
			pending = 0
		}
		if err := h.group.cfg.CheckEntrySpace(e.Data, before, pending); err != nil {
			return i, wrapNoSpace(err)
		}
		before += len(e.Data)
	}
	return len(a.Entries), nil
}

func (h hooks) checkSnapshotSpace(bytes int64) error {
	return wrapNoSpace(h.group.cfg.CheckSnapshotSpace(bytes))
}

// wrapNoSpace marks an error as one that the leader should see.
func wrapNoSpace(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", transport.ErrNoSpace, err)
}

func (h hooks) onConfirmed(id string, entries []*raft.Log, part string) {
	if voterIDs := voters(h.raft.Load()); len(entries) > 0 && slices.Contains(voterIDs, id) {
		h.group.traces.recordAcknowledged(entries, Follower{member.Parse(id).Node, part}, len(voterIDs)/2)
	}
}

func (h hooks) awaitMemory(ctx context.Context) error {
	ra := h.raft.Load()
	if ra == nil {
		return nil
	}
	return h.group.awaitMemory(ctx, ra.CommitIndex())
}

// awaitMemory waits until there is memory for the entries that a leader sends. Those that are applied and not checkpointed
// have to fit into the node's budget. Those that are committed and not applied have to fit into maxUnapplied, because
// Raft only limits their number. Both shrink without further entries from the leader.
func (g *Group) awaitMemory(ctx context.Context, commit uint64) error {
	if err := g.cfg.Budget.WaitForMemory(ctx); err != nil {
		return err
	}
	index := g.cfg.Log.IndexBytesBefore(commit, maxUnapplied)
	if index <= g.cfg.Store.AppliedIndex() {
		return nil
	}
	index, err := g.cfg.Log.LastCommandIndex(index)
	if err != nil {
		return err
	}
	return g.cfg.Store.WaitApplied(ctx, index)
}
