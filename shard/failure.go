package shard

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/shard/raftlog"
)

// failure is the permanent failure of a node, after which it serves nothing.
type failure struct {
	once sync.Once
	err  error         // set before done is closed
	done chan struct{} // closed when the node has failed

	stuckStore atomic.Pointer[error] // non-nil while a store makes no progress
}

// fail makes the node stop serving. It must not block, because the failed component calls it.
func (n *Node) fail(err error) {
	n.failure.once.Do(func() {
		n.logger.Error("node has failed and stopped serving", "error", err)
		unrelatedToDisk := errors.Is(err, ErrForeignDir) ||
			errors.Is(err, ErrReplaced) ||
			errors.Is(err, ErrTwin) ||
			errors.Is(err, ErrBootstrapVetoed) ||
			errors.Is(err, ErrTooOld)
		if raftlog.IsCorruption(err) {
			err = fmt.Errorf("%w; %w", err, ErrRebuild)
		}
		if !unrelatedToDisk {
			err = fmt.Errorf("%w: %w", ErrFailed, err)
		}
		n.failure.err = err
		close(n.failure.done)
	})
}

// Failed returns a channel that is closed when the node has failed: its disk can no longer be trusted, or the node does
// not belong to its cluster. The node serves nothing any more, and should be closed.
func (n *Node) Failed() <-chan struct{} { return n.failure.done }

// Err returns why the node has failed, or nil if it has not.
func (n *Node) Err() error {
	select {
	case <-n.failure.done:
		return n.failure.err
	default:
		return nil
	}
}

// stallCheckInterval is how often a node checks whether its disk responds. Raft does not report that.
const stallCheckInterval = 500 * time.Millisecond

// storeCheckInterval is how often a node checks the data files of its stores. An idle store does not check them itself.
const storeCheckInterval = 5 * time.Second

// watchFiles checks the data files until ctx is done. It may block when the disk hangs.
func (n *Node) watchFiles(ctx context.Context) {
	check := time.NewTicker(storeCheckInterval)
	defer check.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-check.C:
		}

		for _, r := range n.replicas.all() {
			r.Store().CheckPath()
		}
		n.pruneQuarantine()
	}
}

// StuckStore returns an error while a store is busy without making progress. Recovering from that takes a restart.
func (n *Node) StuckStore() error {
	if err := n.failure.stuckStore.Load(); err != nil {
		return *err
	}
	return nil
}

// setStuckStore sets the result of StuckStore, and logs a new error once.
func (n *Node) setStuckStore(err error) {
	if err == nil {
		n.failure.stuckStore.Store(nil)
		return
	}
	previous := n.failure.stuckStore.Swap(&err)
	if previous == nil {
		n.logger.Error("a store is stuck", "error", err)
	}
}

// watchStalls wakes the callers that wait for a replica whose disk hangs, so that they can give up. It also detects
// stuck stores.
func (n *Node) watchStalls(ctx context.Context) {
	check := time.NewTicker(stallCheckInterval)
	defer check.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-check.C:
		}

		var stuck error
		for _, r := range n.replicas.all() {
			if r.Group().MayBeDeposed() {
				r.Group().WakeLeadershipWaiters()
			}
			stuck = errors.Join(stuck, r.Store().CheckProgress())
		}
		n.setStuckStore(stuck)
	}
}

// watchFailure takes the replicas out of their Raft groups once the node has failed, so that other nodes take over and
// this one serves no suspect data.
func (n *Node) watchFailure(ctx context.Context) {
	select {
	case <-ctx.Done():
		return
	case <-n.failure.done:
	}

	var wg sync.WaitGroup
	for _, r := range n.replicas.all() {
		wg.Go(func() { r.Fail(n.failure.err) })
	}
	wg.Wait()
}
