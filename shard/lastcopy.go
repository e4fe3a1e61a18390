package shard

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/store"
)

// If no other replica can repair a corrupt one, its own file is the last source. The node takes it back if it passes a new
// verification, as after a read error that has gone away. Otherwise an operator can accept it.

// reuseOwnFile reports whether it has taken a shard's file out of the quarantine. It tries once per scrub interval, because that
// reads the whole file, and the file may fail again as soon as it is used.
func (rp *repairer) reuseOwnFile(ctx context.Context, shard uint32) bool {
	n := rp.node
	f, found := n.quarantine.newestFile(shard)
	if !found || time.Since(rp.reverifiedAt[shard]) < n.cfg.ScrubInterval {
		return false
	}
	if _, err := n.cfg.FS.Stat(n.quarantine.path(f) + outvotedSuffix); !errors.Is(err, fs.ErrNotExist) {
		return false
	}

	err := n.quarantine.release(ctx, f, n.logs, store.Reinstate)
	rp.reverifiedAt[shard] = time.Now()
	if err != nil {
		n.logger.Warn("a corrupt data file has failed its verification again", "shard", shard, "error", err)
		return false
	}
	n.logger.Warn("a corrupt data file reads correctly again, and is back in use; check this node's disk", "shard", shard)
	return true
}

// reinstateFunc is store.Reinstate or store.Accept.
type reinstateFunc func(ctx context.Context, cfg store.Config, path string, minIndex uint64) error

// release makes f the data file of its closed replica again, provided that the replica's log continues it.
func (q *quarantine) release(ctx context.Context, f corruptFile, logs *raftlog.Factory, reinstate reinstateFunc) error {
	log, err := logs.Open(f.shard, nil /* onFailure */)
	if err != nil {
		return err
	}
	minIndex, _ := log.OldestContinuedIndex()
	if err := log.Close(); err != nil {
		return err
	}

	if err := reinstate(ctx, q.dir.storeConfig(f.shard, q.logger), q.path(f), minIndex); err != nil {
		return err
	}
	q.dropPending(f.shard)

	q.changing.Lock()
	defer q.changing.Unlock()
	if err := q.putPlaceholder(f); err != nil {
		q.logger.Warn("failed to record a repair", "shard", f.shard, "error", err)
	}
	return nil
}

// AcceptDataFile puts a stopped node's corrupt data file back in use if all its records are valid; see store.Accept. It returns
// the new path of the file.
func AcceptDataFile(ctx context.Context, dir string, shard uint32) (path string, err error) {
	d, err := lockStoppedNode(dir)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, d.close()) }()
	data, err := d.readIdentity()
	if err != nil {
		return "", err
	}
	if err := d.parseIdentity(data); err != nil {
		return "", err
	}
	d.identity.Store(&d.identityAtStart)

	q, err := openQuarantine(d, time.Now, slog.New(slog.DiscardHandler))
	if err != nil {
		return "", err
	}
	if !q.awaitsRepair(shard) {
		return "", fmt.Errorf("%s has no replica of shard %d that awaits repair: 'kvctl check health' names the node and the shard", dir, shard)
	}
	f, _ := q.newestFile(shard)

	logs, err := raftlog.OpenFactory(stoppedNodeLogs(dir))
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, logs.Close()) }()

	if err := q.release(ctx, f, logs, store.Accept); err != nil {
		return "", fmt.Errorf("cannot accept %s: %w: try another node's file, or restore a backup", q.path(f), err)
	}
	return replica.StorePath(dir, shard), nil
}
