package replica

import (
	"context"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/internal/shrink"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

// Config configures a replica. Fields without a default are required. Only the meta shard needs a Controller.
type Config struct {
	Assignment
	Node string // id of this node
	Host Host

	// Storage.
	Dir                   string // data directory of the node
	FS                    vfs.FS
	Logs                  *raftlog.Factory
	Budget                *store.MemoryBudget
	Retention             Retention
	AllSlotsLogBytes      int64          // see consensus.LogRetention
	MaxLogBytes           func() int64   // see consensus.LogRetention.MaxBytes
	MinFileBytesToRewrite int64          // see store.Config; 0 selects the store's default
	ShrinkLimits          shrink.Divisor // for tests
	FixedSlots            bool           // for tests: report no contention

	// Raft.
	Transport  *transport.Transport
	Backlog    *consensus.Backlog
	Timing     consensus.Timing
	LogLimiter *consensus.LogLimiter
	// BeforeApply is for tests; see consensus.Config. Default: none.
	BeforeApply func(shard uint32, entries int)

	// Cluster metadata.
	ClusterMap *meta.LatestMap
	Controller *meta.Controller // used only by the meta shard

	Clock   *hlc.Clock
	Logger  *slog.Logger
	Metrics *Metrics
	Meter   *admission.Meter // default: none
}

// Assignment is a replica that the cluster map assigns to this node.
type Assignment struct {
	Shard    uint32
	Number   uint64
	Founders []string // see consensus.Config
	Recovery Recovery
}

// Recovery is set for the surviving replica with which a shard continues after it has lost its quorum.
type Recovery struct {
	Term      uint64 // first Raft term after the recovery, or 0 if there was none
	Revision  uint64 // revisions after the recovery are higher
	KeepsData bool   // reuse the data of the node's previous replica instead of starting empty
}

// Host is the node on which a replica runs. Its methods are safe for concurrent use.
type Host interface {
	// CallLeader sends a request to another shard's leader. It retries until the leader responds or ctx is done, and fails
	// with slot.ErrWrongShard if the shard does not own the request's slots.
	CallLeader(ctx context.Context, shard uint32, req *peerpb.ShardRequest) (*peerpb.ShardReply, error)
	// NotifyLeader sends a request to a shard's leader in the background. It may be lost.
	NotifyLeader(shard uint32, req *peerpb.ShardRequest)
	// CallMeta sends a request to the leader of the meta shard.
	CallMeta(ctx context.Context, req *peerpb.MetaRequest) (*peerpb.MetaReply, error)
	// ReportSoon makes the node send its next report to the meta shard immediately.
	ReportSoon()
	// NewestPermissions returns the newest revision of permissions that any node is known to have.
	NewestPermissions() uint64
	// UnreachableSinceStart returns how long another node has been unreachable, but not more than the time since this node was
	// started.
	UnreachableSinceStart(node string) time.Duration
	// Fail makes the node stop serving, because its disk can no longer be trusted. It does not wait.
	Fail(err error)
	// OnCorruption makes the node close and repair its corrupt replicas. It does not wait.
	OnCorruption()
	// VerifiedVoter returns another node that could lead instead of r, and has a verified data file, or "" if there is none.
	// It fails if too few voters respond to tell.
	VerifiedVoter(ctx context.Context, r *Replica) (node string, err error)
	// AppliedIndexOn returns the applied index of a shard's replica on another node.
	AppliedIndexOn(ctx context.Context, node string, shard uint32) (uint64, error)
	// OnStep is called at each step of a cross-shard transaction, and of a change of replicas. It may block.
	OnStep(step TxnStep)

	DiskSpace
}

// DiskSpace checks what fits on the node's disk.
type DiskSpace interface {
	// CheckpointSpace returns how many bytes checkpoints and snapshots may use; known is false if that is unknown.
	CheckpointSpace() (bytes int64, known bool)
	// MustTrimLog reports whether a log must be trimmed because the disk is nearly full. alone is set if only this replica
	// needs the log.
	MustTrimLog(alone bool) bool
	// CountWrite records that an entry of the given size is about to be written. before is the size of the unwritten entries
	// that precede it.
	CountWrite(bytes, before int)
	// AdmitEntry returns ErrNoSpace if the disk has no space for an entry from the leader. before is the size of the entries
	// before it in the same request, and pending is the entry's index, or 0 if a majority has it already.
	AdmitEntry(shard uint32, entry []byte, before int, pending uint64) error
	// CheckSpace returns ErrNoSpace if the shard accepts no new data. Deletes are always accepted.
	CheckSpace(shard uint32) error
	// CheckSpaceForSlots returns an error if the shard must not take over slots of other shards.
	CheckSpaceForSlots(shard uint32) error
}

// Retention limits the history that a shard keeps.
type Retention struct {
	// The log retains LogBytes or LogEntries, whichever is less, for lagging followers, but at least LogMinEntries of any
	// size. A follower that is further behind gets a snapshot.
	LogBytes      int64
	LogEntries    uint64
	LogMinEntries uint64
	// CatchUpBytes is how much more the logs of all shards together may keep for followers that are receiving a
	// snapshot or the entries after it.
	CatchUpBytes int64
	// Dedupe is how long the outcome of a write is kept for its retries. If there are more than DedupeRecords of them,
	// the oldest are dropped earlier.
	Dedupe        time.Duration
	DedupeRecords int
	// History is how long superseded versions are kept.
	History time.Duration
	// HistoryBytes limits the additional history that backups may hold in a shard. The leader releases holds that exceed it,
	// oldest first. If it is 0, the limit is the size of the live data, but at least minHistoryBytes.
	HistoryBytes int64
}

// TxnStep is one of twophase.Steps, a MemberStep, or StepCopied.
type TxnStep string
