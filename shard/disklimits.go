package shard

import (
	"cmp"
	"math"
	"path/filepath"

	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

// diskLimits bounds the disk space that a node uses for logs and uncheckpointed data. The limits scale down on a small
// disk, so that most of it is left for data.
type diskLimits struct {
	retention             Retention
	allSlotsLogBytes      int64 // see consensus.LogRetention
	totalLogBytes         int64 // what the shards of the node may retain together
	memtableBytes         int64
	uncheckpointedBytes   int64
	memoryBytes           int64 // uncheckpointedBytes before scaling
	minFileBytesToRewrite int64 // 0 selects the store's default
}

const (
	// logDiskDivisor limits the logs that all shards retain for lagging followers to 1/n of the disk. Applied but
	// uncheckpointed data may take as much, because it is in the logs too.
	logDiskDivisor = 8
	// minLogBytes and minLogEntries are what a shard's log keeps on the smallest disk: minLogEntries of any size, and
	// more up to minLogBytes.
	minLogBytes   = 4 << 20
	minLogEntries = 8
	// defaultAllSlotsLogBytes is what four shards retain by default. Fewer shards retain as much together, or a follower would need
	// a snapshot after a shorter outage, and a larger one.
	defaultAllSlotsLogBytes = 256 << 20
	// shardsAfterSplit is how many shards a node is expected to store once a cluster has split its only one.
	shardsAfterSplit = 4
)

// diskLimitsFor computes the limits for a configuration and shard count from the size of the disk. If the log has a smaller disk of its own,
// that counts: a log that keeps more than fits there would make the node reject new data forever.
func diskLimitsFor(cfg Config, shards int) diskLimits {
	memoryBytes := cmp.Or(cfg.UncheckpointedBytes, cfg.DefaultUncheckpointedBytes, store.DefaultNodeBytes)
	limits := diskLimits{
		retention:           cfg.Retention,
		totalLogBytes:       math.MaxInt64,
		memtableBytes:       cfg.MemtableBytes,
		uncheckpointedBytes: memoryBytes,
		memoryBytes:         memoryBytes,
	}
	if cfg.Retention.LogBytes == DefaultRetention.LogBytes {
		limits.allSlotsLogBytes = defaultAllSlotsLogBytes
	}

	_, total, known := vfs.Space(cfg.FS, cfg.Dir)
	if !known {
		return limits
	}
	if _, logTotal, known := vfs.Space(cfg.FS, filepath.Join(cfg.Dir, raftlog.NodeLogDir)); known {
		total = min(total, logTotal)
	}

	// The count comes from the bootstrap plan, and sizes the segments of the logs. Only maxLogBytes follows later changes.
	if cfg.AutoShards {
		shards = max(shards, shardsAfterSplit)
	}

	share := total / logDiskDivisor
	limits.totalLogBytes = share
	if logBytes := limits.logBytesOfEach(shards); logBytes < limits.retention.LogBytes {
		limits.retention.LogBytes = logBytes
		limits.retention.LogMinEntries = min(limits.retention.LogMinEntries, minLogEntries)
		limits.minFileBytesToRewrite = logBytes
	}
	limits.allSlotsLogBytes = min(limits.allSlotsLogBytes, share)
	limits.retention.CatchUpBytes = min(limits.retention.CatchUpBytes, share)

	if cfg.UncheckpointedBytes == 0 {
		limits.uncheckpointedBytes = min(limits.uncheckpointedBytes, share)
	}
	if limits.memtableBytes == 0 && share/2 < store.DefaultMemtableBytes {
		limits.memtableBytes = share / 2
	}
	return limits
}

// logBytesOfEach returns how much log each of a number of shards may retain.
func (l *diskLimits) logBytesOfEach(shards int) int64 {
	return max(l.totalLogBytes/int64(max(shards, 1)), minLogBytes)
}

// maxLogBytes is logBytesOfEach for the data shards that the node stores now. A cluster keeps its shards when it loses nodes.
func (n *Node) maxLogBytes() int64 {
	shards := len(n.Replicas())
	if _, ok := n.Replica(MetaShard); ok {
		shards--
	}
	return n.diskLimits.logBytesOfEach(shards)
}
