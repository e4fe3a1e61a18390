package raftlog

import (
	"path/filepath"

	"github.com/kvd-io/kvd/shard/nodelog"
)

// openNode opens the log that the shards of a node share. failed is called if it fails while
// no caller waits for a write.
func openNode(cfg Config, failed func(error)) (*nodelog.Log, error) {
	return nodelog.Open(nodelog.Config{
		Dir:          filepath.Join(cfg.Dir, "log"),
		FS:           cfg.FS,
		SegmentBytes: cfg.SegmentBytes,
		Logger:       cfg.Logger,
		Metrics:      cfg.Metrics.node,
		OnFailure:    failed,
	})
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
