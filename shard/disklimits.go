package shard

import (
	"cmp"

	"github.com/kvd-io/kvd/store"
	"github.com/kvd-io/kvd/store/vfs"
)

// diskLimits are the parts of the disk that a node uses for itself. They are smaller on a small disk, so that most of it is
// left for data.
type diskLimits struct {
	retention                          Retention
	memtableBytes, uncheckpointedBytes int64
	minFileBytesToRewrite              int64 // 0: default of the store
}

const (
	// logDiskDivisor is the part (1/n) of a disk that the logs of all shards may keep for followers that were away. Data
	// that is applied and not checkpointed may take as much, because it is in the logs, too.
	logDiskDivisor = 8
	// minLogBytes and minLogEntries are what a shard's log keeps on the smallest disk: minLogEntries of any size, and
	// more up to minLogBytes.
	minLogBytes   = 4 << 20
	minLogEntries = 8
)

// diskLimitsFor returns the sizes for a configuration with this number of shards, on its disk.
func diskLimitsFor(c Config, shards int) diskLimits {
	s := diskLimits{
		retention:           c.Retention,
		memtableBytes:       c.MemtableBytes,
		uncheckpointedBytes: cmp.Or(c.UncheckpointedBytes, c.DefaultUncheckpointedBytes, store.DefaultNodeBytes),
	}
	_, total, known := vfs.Space(c.FS, c.Dir)
	if !known {
		return s
	}

	share := total / logDiskDivisor
	if log := max(share/int64(shards), minLogBytes); log < s.retention.LogBytes {
		s.retention.LogBytes = log
		s.retention.LogMinEntries = min(s.retention.LogMinEntries, minLogEntries)
		s.minFileBytesToRewrite = log
	}
	s.retention.CatchUpBytes = min(s.retention.CatchUpBytes, share)

	if c.UncheckpointedBytes == 0 {
		s.uncheckpointedBytes = min(s.uncheckpointedBytes, share)
	}
	if s.memtableBytes == 0 && share/2 < store.DefaultMemtableBytes {
		s.memtableBytes = share / 2
	}
	return s
}
