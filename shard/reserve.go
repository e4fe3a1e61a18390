package shard

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/kvd-io/kvd/store/vfs"
)

// Some writes put keys although their purpose is to free space or to end ownership: deleting a znode rewrites its parent, and
// a ZooKeeper client needs a session key before it can delete anything. A shard that accepts no new data still accepts these
// cleanup writes. They use the reserve, and two bounds keep most of it for deletes:
//
//   - What they write stays in the log and the history for some seconds, so its rate is limited.
//   - What they add to the live keys stays longer, so its total is limited.
//
// Only the leader applies these bounds, and the log entries are ordinary ones. So followers may run any release.
const (
	// The cleanup writes of each kind may write 1/cleanupRateDivisor of what is left of the reserve per cleanupWindow.
	cleanupRateDivisor = 32
	cleanupWindow      = 2 * fullDiskHistory
	// cleanupOverheadBytes is what a write costs in addition to its keys and values.
	cleanupOverheadBytes = 128
	// Live keys and values may grow by 1/cleanupGrowthDivisor of what is left of the reserve.
	cleanupGrowthDivisor = 16
)

// CleanupKind is the reason why a write may use the reserve. Each kind has its own rate limit, so that draining a queue
// cannot keep clients from connecting.
type CleanupKind int

// Kinds of cleanup writes.
const (
	// CleanupShrink deletes more than it puts, and puts only small values. Like a delete, it has no rate limit.
	CleanupShrink CleanupKind = iota
	// CleanupRecord puts only small records that clients need in order to delete, such as sessions.
	CleanupRecord
	// CleanupRewrite moves or replaces values that exist.
	CleanupRewrite
	// CleanupOtherBranch adds data only in the branch that its compares do not currently select.
	CleanupOtherBranch
	cleanupKinds
)

// Cleanup describes a cleanup write.
type Cleanup struct {
	Kind  CleanupKind
	Bytes int  // size of the keys and values that it puts
	Grows bool // it adds to the live keys and values
}

// reserveUse tracks how much of the reserve cleanup writes have used. Its zero value is ready for use.
type reserveUse struct {
	mu     sync.Mutex              // guards the fields below
	paidAt [cleanupKinds]time.Time // when each kind's leaky bucket will have drained
	shards map[uint32]*shardGrowth // shards with cleanup writes since they stopped accepting new data
}

// shardGrowth tracks how much cleanup writes have added to a shard.
type shardGrowth struct {
	baseBytes     int64 // live bytes before the cleanup writes
	admittedBytes int64 // total size of all cleanup writes
}

// AdmitCleanup returns nil if a cleanup write may use the reserve, and ErrNoSpace otherwise. It is for shards that this node
// leads, and for which CheckSpace fails.
func (n *Node) AdmitCleanup(r *Replica, c Cleanup) error {
	d := n.disk
	liveBytes := map[uint32]uint64{r.ID(): 0}
	for _, rep := range d.replicas.all() {
		liveBytes[rep.ID()] = rep.Store().Stats().Bytes
	}
	return d.reserveUse.take(r.ID(), c, d.reserveLeft(), liveBytes)
}

// reserveLeft returns what is left of the reserve. If only the disks of other nodes are full, it assumes a small reserve,
// because they may be much smaller than this one.
func (d *disk) reserveLeft() int64 {
	free, total, known := vfs.Space(d.files, d.dir)
	if !known {
		return minReserve
	}
	reserve := reserveOf(total)
	left := min(reserve, free-raftReserveOf(reserve))
	if d.fullReason() == "" {
		return min(left, minReserve)
	}
	return left
}

// take accounts for a cleanup write to a shard, or rejects it if it exceeds a bound. left is the remaining reserve, and
// liveBytes holds the size of each local shard.
func (u *reserveUse) take(shard uint32, c Cleanup, left int64, liveBytes map[uint32]uint64) error {
	bytes := int64(c.Bytes + cleanupOverheadBytes)
	maxGrowth := left / cleanupGrowthDivisor
	if !c.Grows {
		// Keep a looser bound: the write may still grow the shard if another one changes its keys first.
		maxGrowth *= 2
	}

	u.mu.Lock()
	defer u.mu.Unlock()

	if bytes*entryCopies > left || u.growth(shard, liveBytes) > maxGrowth {
		return fmt.Errorf("%w: only deletes may use what is left of the reserve: delete keys, or add disk space", ErrNoSpace)
	}

	if c.Kind != CleanupShrink {
		now := time.Now()
		paidAt := u.paidAt[c.Kind]
		if paidAt.Before(now) {
			paidAt = now
		}
		if paidAt.Sub(now) > cleanupWindow {
			return fmt.Errorf("%w: writes that use the reserve are rate limited: try again", ErrNoSpace)
		}
		windows := float64(bytes*cleanupRateDivisor) / float64(left)
		u.paidAt[c.Kind] = paidAt.Add(time.Duration(windows * float64(cleanupWindow)))
	}

	u.shards[shard].admittedBytes += bytes
	return nil
}

// growth returns how much cleanup writes have added to the shards since they stopped accepting new data. It starts
// tracking shard if necessary. The caller holds mu.
func (u *reserveUse) growth(shard uint32, liveBytes map[uint32]uint64) (bytes int64) {
	if u.shards == nil {
		u.shards = make(map[uint32]*shardGrowth)
	}
	if u.shards[shard] == nil {
		u.shards[shard] = new(shardGrowth)
	}

	for id, g := range u.shards {
		live := int64(liveBytes[id])
		// Growth beyond admittedBytes is older data, or comes from entries that were in flight when the disks filled up. Counting
		// it could exhaust the bound before the first cleanup write.
		g.baseBytes = max(g.baseBytes, live-g.admittedBytes)
		bytes += max(live-g.baseBytes, 0)
	}
	return bytes
}

// forgetUnblocked stops counting the growth of shards that accept new data again. limits may be nil.
func (u *reserveUse) forgetUnblocked(limits *spaceLimits) {
	u.mu.Lock()
	defer u.mu.Unlock()
	maps.DeleteFunc(u.shards, func(shard uint32, _ *shardGrowth) bool {
		if limits == nil {
			return true
		}
		return limits.newDataErrs[shard] == nil && limits.newDataErrAsLeader == nil
	})
}
