package raftlog

import (
	"path/filepath"

	"github.com/kvd-io/kvd/shard/nodelog"
)

// NodeLogDir, in the data directory, holds the log of the kind Node. It may be a mount point or a symbolic link, so it is
// never renamed or removed. Its subdirectories, such as lost+found, are not part of the log.
const NodeLogDir = "log"

// nodeLogConfig returns the configuration of the log that a node's shards share.
func nodeLogConfig(cfg Config) nodelog.Config {
	return nodelog.Config{
		Dir:          filepath.Join(cfg.Dir, NodeLogDir),
		FS:           cfg.FS,
		SegmentBytes: cfg.SegmentBytes,
		Logger:       cfg.Logger,
		Metrics:      cfg.Metrics.node,
	}
}

// nodeShard is the backend of a shard in the node's log. Its Close leaves that log open.
type nodeShard struct{ *nodelog.ShardLog }

// Close implements backend.
func (nodeShard) Close() error { return nil }

func openNodeShard(l *nodelog.Log, shard uint32) (backend, storedLog) {
	s := l.Shard(shard)
	var found storedLog
	for _, e := range s.Entries() {
		if found.first == 0 {
			found.first = e.Index
		}
		found.last = e.Index
		found.entrySizes.append(e.Index, e.Size)
	}
	return nodeShard{s}, found
}
