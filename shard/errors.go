package shard

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/shard/latch"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/shard/twophase"
)

var (
	// ErrOverloaded means that the shard's queue is full. Nothing was done.
	ErrOverloaded = replica.ErrOverloaded
	// ErrNoSpace means that the disks have no space for new data. Nothing was done.
	ErrNoSpace = replica.ErrNoSpace
	// ErrStopping means that the node is closing. Nothing was done.
	ErrStopping = replica.ErrStopping
	// ErrFailed means that the node's disk can no longer be trusted.
	ErrFailed = errors.New("disk has failed")
	// ErrShardClosed matches the result of Node.Ready if its only cause is a shard of which all replicas await repair.
	ErrShardClosed = errors.New("a shard is closed on all nodes, and this node serves the others")
	// ErrRebuild means that the node has stopped because of corruption in its Raft log. When it is opened again, it rebuilds
	// itself, unless the log reads correctly by then.
	ErrRebuild = errors.New("the node has to restart to recover")
	// ErrBootstrapVetoed means that the node has stopped instead of bootstrapping a cluster; see Config.BootstrapVeto.
	ErrBootstrapVetoed = errors.New("cannot bootstrap a cluster")
	// ErrReplaced means that the node has stopped because a shard's leader is missing acknowledged writes.
	ErrReplaced = raftlog.ErrReplaced
	// ErrOutcomeUnknown means that a write may have been executed, or may still be executed.
	ErrOutcomeUnknown = consensus.ErrOutcomeUnknown
	// ErrLocked means that a conflicting transaction took too long. Nothing was done.
	ErrLocked = latch.ErrLocked
	// ErrSendAlone is an ErrLocked after which the transaction should be sent in a request of its own.
	ErrSendAlone = twophase.ErrSendAlone
	// ErrDismissed accompanies an ErrLocked after which the client should request its latch again.
	ErrDismissed = latch.ErrDismissed
	// ErrNoQuorum means that too few voters responded in time. The operation had no effect.
	ErrNoQuorum = consensus.ErrNoQuorum
	// ErrOldAccess means that newer permissions exist, but the node cannot get them. Nothing was done.
	ErrOldAccess = errors.New("this node has not received the latest permission change: retry on another node")
	// ErrPermissionsChanged means that permissions changed while a write was queued, and it has to be authorized again.
	// Nothing was done.
	ErrPermissionsChanged = replica.ErrPermissionsChanged
	// ErrUnknownShard means that the cluster has no such shard.
	ErrUnknownShard = errors.New("unknown shard")
	// ErrEmptyGroup means that a proposal has no commands.
	ErrEmptyGroup = replica.ErrEmptyGroup
	// ErrGroupTooLarge means that the log entry for a proposal would not fit into a peer message. Nothing was done.
	ErrGroupTooLarge = replica.ErrGroupTooLarge
	// ErrDirInUse means that another process uses the data directory.
	ErrDirInUse = errors.New("data directory is in use")
	// ErrForeignDir means that the data directory belongs to another node, cluster or application.
	ErrForeignDir = meta.ErrForeignDir
	// ErrCorruptDir means that the identity in the data directory cannot be read, or that files are missing.
	ErrCorruptDir = errors.New("data directory is corrupt")
	// ErrTwin means that another process runs as this node, on a copy of its data directory.
	ErrTwin = errors.New("node is already running elsewhere")
	// ErrRejected means that the cluster cannot currently carry out an operator's request. Nothing was started.
	ErrRejected = meta.ErrRejected
	// ErrTooOld means that the cluster uses features that this binary does not support.
	ErrTooOld = meta.ErrTooOld

	errOutvoted = errors.New("it has lost a comparison")
)

// NotLeaderError means that this replica does not lead its shard. Nothing was done.
type NotLeaderError = consensus.NotLeaderError

// WrongNodeError means that this node has no replica of the shard.
type WrongNodeError struct {
	Shard    uint32
	Replicas []string // node ids, the preferred leader first
}

func (e *WrongNodeError) Error() string {
	return fmt.Sprintf("shard %d: no replica on this node; replicas are on %v", e.Shard, e.Replicas)
}
