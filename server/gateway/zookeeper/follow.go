package zookeeper

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
)

// This file manages the lifetime of the tree, the node's in-memory copy of all znodes:
//
//	node not ready --> loading --> serving --> failed
//	                      ^                      |
//	                      +--- reloadInterval ---+
//
// One watch delivers first the existing keys and then all changes. If it ends, the tree is discarded and its connections
// are closed, because they could miss events. Their sessions are stored in the cluster and survive. A tree that does not
// fit into memory is not reloaded: the port closes instead.
//
// A serving tree also deletes expired znodes. findExpired selects them from the local copy, which may be stale. So each
// delete of a container or TTL znode applies only to the revision that was seen, and spares a znode that was rewritten.

// expiryInterval is how often the gateway looks for empty containers and expired TTL znodes.
const expiryInterval = 10 * time.Second

// maxExpiryBatches bounds how many batches of znodes are deleted before the gateway pauses.
const maxExpiryBatches = 1000

// clockKey is never written: see confirmTTLs.
const clockKey = sessionKind + "clock"

// loadedTree returns the tree, or nil if it is still loading or has failed.
func (s *Server) loadedTree() *tree {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.tree == nil || s.tree.ctx.Err() != nil {
		return nil
	}
	return s.tree
}

func (s *Server) setTree(t *tree) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tree = t
	s.treeChanged.Notify()
}

// awaitTree waits until the tree is loaded and returns it.
func (s *Server) awaitTree(ctx context.Context) (*tree, error) {
	for {
		changed := s.treeChanged.Wait()
		if t := s.loadedTree(); t != nil {
			return t, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ErrTreeLoading
		}
	}
}

// keepTreeLoaded loads the tree as soon as the node is ready, and reloads it after each failure, until Close. It loads
// eagerly, because a session that fails over to this node cannot wait for a load.
func (s *Server) keepTreeLoaded() {
	for s.ctx.Err() == nil {
		pause := readyPollInterval
		if s.checkReady() == nil {
			err := s.runTree()
			if errors.Is(err, errTreeTooLarge) {
				s.log.Error("closed the ZooKeeper port: raise --max-memory and restart the node; no data is lost", "error", err)
				s.closePort()
				s.cancel()
				return
			}
			if s.ctx.Err() == nil && s.checkReady() == nil {
				s.warn("reloading the ZooKeeper tree; its clients have to reconnect", "error", err)
			}
			pause = reloadInterval
		}
		_ = notify.Pause(s.ctx, pause) // the loop checks the context
	}
}

// runTree loads a tree, keeps it up to date and executes its writes. It returns why the tree has failed.
func (s *Server) runTree() error {
	nodeClient, release, err := s.clients.Acquire(s.nodeLogin())
	if err != nil {
		return err
	}
	// The port may close for good, so the pool need not keep the client.
	defer release(true /* rejected */)

	t := newTree(s)
	t.client = nodeClient
	t.ctx, t.fail = context.WithCancelCause(s.ctx)
	var workers sync.WaitGroup
	defer workers.Wait()
	defer s.setTree(nil)
	reservation := s.memory.tree.For("" /* user */)
	defer reservation.Release()

	loaded := false
	updates := t.client.Watch(t.ctx, client.Prefix(s.prefix), client.Initial(), client.WithProgressRequester(&t.progressRequest))
	for update, err := range updates {
		if err != nil {
			t.fail(err)
			break
		}
		if s.cfg.Node.Syncing() {
			t.fail(errSyncing)
			break
		}
		t.apply(update)
		if err := t.charge(&reservation); err != nil {
			t.fail(err)
			break
		}

		// The first update with a revision completes the initial load.
		if !loaded && update.Revision != 0 {
			loaded = true
			t.noteRecovery()
			workers.Go(t.runWrites)
			workers.Go(t.deleteExpiredLoop)
			s.setTree(t)
			s.wasLoaded.Store(true)
			if reservation.Bytes() > s.cfg.Budget.Limit()/8*5 {
				s.warn("the ZooKeeper tree leaves little memory for connections and watches: raise --max-memory",
					"bytes", reservation.Bytes())
			}
		}
	}

	t.fail(errWatchEnded) // no-op if the tree has already failed
	return context.Cause(t.ctx)
}

// deleteExpiredLoop deletes the ephemeral znodes of ended sessions, empty containers and expired TTL znodes. Nodes race to
// do so, and one wins. The loop starts only once this node has had a client, because an import or a mirror may be filling
// the tree, and a container looks empty until its children arrive.
func (t *tree) deleteExpiredLoop() {
	select {
	case <-t.clientArrived:
	case <-t.ctx.Done():
		return
	}

	tick := time.NewTicker(expiryInterval)
	defer tick.Stop()
	for {
		// The first pass handles sessions that ended before any client arrived.
		t.deleteExpired(time.Now())
		select {
		case <-t.sessionEnded:
		case <-tick.C:
		case <-t.ctx.Done():
			return
		}
	}
}

func (t *tree) deleteExpired(now time.Time) {
	for range maxExpiryBatches {
		if t.server.cfg.Node.ReadOnly() {
			return
		}

		expired := t.confirmTTLs(t.findExpired(now))
		if len(expired) == 0 {
			return
		}
		if err := t.executeAll(expired); err != nil {
			return
		}
		for _, w := range expired {
			// codeNoNode means that another node has deleted the znode first.
			failed := w.code != 0 && w.code != codeNoNode
			if failed || w.connectionLoss {
				return // try again later
			}
		}
	}
}

// confirmTTLs drops the deletes of TTL znodes that have not expired in cluster time. findExpired compares this node's wall
// clock with the writer's, and either may be wrong, whereas revisions ignore a clock that is off.
func (t *tree) confirmTTLs(writes []*writeRequest) []*writeRequest {
	hasTTL := func(w *writeRequest) bool { return w.expired != nil && w.expired.owner != containerOwner }
	if !slices.ContainsFunc(writes, hasTTL) {
		return writes
	}

	// The revision of an idle shard advances only with a write, so delete a key that never exists.
	txn := client.Txn{Then: []client.Op{client.OpDelete(t.server.prefix + clockKey)}}
	res, err := t.executeTxn(t.server.nodeLogin(), txn, "" /* turn */)
	if err != nil {
		return slices.DeleteFunc(writes, hasTTL) // try again later
	}
	return slices.DeleteFunc(writes, func(w *writeRequest) bool {
		if !hasTTL(w) {
			return false
		}
		modified := client.TimeOf(uint64(w.expired.mzxid) >> zxidBatchIndexBits)
		age := client.TimeOf(res.Revision).Sub(modified)
		ttlMillis := w.expired.owner & maxTTL
		return age.Milliseconds() <= ttlMillis
	})
}

// findExpired returns writes that delete up to maxBatchWrites znodes. It returns none while the tree mirrors another
// cluster, whose nodes delete the expired znodes.
func (t *tree) findExpired(now time.Time) (writes []*writeRequest) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if t.isMirror {
		return nil
	}

	newWrite := func(op int32) *writeRequest {
		w := &writeRequest{op: op, size: callOverheadBytes, done: make(chan struct{})}
		writes = append(writes, w)
		return w
	}

	var ended []int64
	for id, s := range t.sessions {
		if s.hasEnded() && len(ended) < maxBatchWrites {
			ended = append(ended, id)
		}
	}
	if len(ended) > 0 {
		newWrite(opCloseSession).sessions = ended
	}

	for path := range t.expiringPaths {
		n := t.nodes[path]
		emptied := n.owner == containerOwner && n.childrenCreated > 0
		outlived := n.owner != containerOwner && now.UnixMilli()-n.mtime > n.owner&maxTTL
		expired := n.childCount == 0 && (emptied || outlived)
		if expired && len(writes) < maxBatchWrites {
			w := newWrite(opDelete)
			w.path = path
			w.version = n.version
			w.expired = new(*n)
		}
	}
	return writes
}
