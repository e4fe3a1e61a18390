package raftlog

import (
	"path/filepath"

	"github.com/kvd-io/kvd/shard/nodelog"
)

// openNode opens the log that a node's shards share. onFailure is called if the log fails while no caller is waiting for a
// write.
func openNode(cfg Config, onFailure func(error)) (*nodelog.Log, error) {
	return nodelog.Open(nodelog.Config{
		Dir:          filepath.Join(cfg.Dir, "log"),
		FS:           cfg.FS,
		SegmentBytes: cfg.SegmentBytes,
		Logger:       cfg.Logger,
		Metrics:      cfg.Metrics.node,
		OnFailure:    onFailure,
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
