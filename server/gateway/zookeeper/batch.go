package zookeeper

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/server/gateway"
)

// ZooKeeper writes use group commit with optimistic concurrency control. The tree, this node's in-memory copy of the znodes,
// follows the cluster through a watch. Unless runWrites forwards the queued writes to another node, a batch takes these steps:
//
//  1. prepareBatch executes the writes on an overlay of the tree, and records the revisions of all records that they read.
//  2. commit sends one transaction, which writes the changes only if those revisions are still current.
//  3. After a success, runBatch waits until the tree has applied the transaction, and only then completes the requests.
//     Reads are served from the tree, so a client could otherwise miss its own write.
//  4. After a conflict, runBatch lets the tree catch up, and starts again at step 1.
//
// A turn is a latch with which contending nodes commit one after another: see awaitTurn. It only reduces conflicts, and may
// be nil. Correctness rests on the comparisons of step 2.

const (
	// maxQueuedWrites bounds the write queue. When it is full, the node stops reading from connections that write.
	maxQueuedWrites = 10_000
	maxBatchWrites  = 500 // must stay below maxZxidBatchIndex
	maxBatchBytes   = 1 << 20
	maxBatchReads   = 4 * maxBatchWrites
	// After a batch of at least minRequestsForDelay requests, the next one waits up to maxCommitDelay: see delayCommit.
	minRequestsForDelay = 4
	maxCommitDelay      = 3 * time.Millisecond
	// maxUnexplainedConflicts bounds the consecutive conflicts of a batch whose read set has not changed. Reaching it means
	// that the in-memory tree has diverged and must be reloaded from the cluster.
	maxUnexplainedConflicts = 100
)

// runWrites executes the writes of all connections in order, in batches.
func (t *tree) runWrites() {
	var queue []*writeRequest
	oneByOne := 0 // number of writes that are executed in batches of their own
	for t.ctx.Err() == nil {
		if len(queue) == 0 {
			select {
			case w := <-t.writes:
				queue = append(queue, w)
			case <-t.ctx.Done():
				return
			}
		}
		queue = t.refill(queue)
		if len(queue) == 0 {
			continue
		}

		var turn client.LatchHandle
		executed := t.forward(queue)
		rejected := 0
		if executed == 0 {
			turn = t.awaitTurn(nil /* lastRead */)
			queue = t.refill(queue)
			limit := len(queue)
			if oneByOne > 0 {
				limit = 1
			}
			executed, rejected = t.runBatch(queue[:limit], turn)
			t.mixedBatch.Store(nil)
		}

		completed := countClientRequests(queue[:executed])
		clear(queue[:executed])
		queue = queue[executed:]
		// In a rejected batch, some write exceeds a limit or lacks a permission. Retry the writes individually so that only that
		// write fails.
		oneByOne = max(oneByOne-executed, rejected)

		// Waiting for a turn already delays the commit, and a batch that was cut short cannot grow.
		delayHelps := turn == "" && len(queue) == 0
		if delayHelps && completed >= minRequestsForDelay {
			queue = t.delayCommit(queue, completed)
		}
	}
}

// executeAll queues writes and waits for their results. It returns an error if the tree fails first.
func (t *tree) executeAll(writes []*writeRequest) error {
	for _, w := range writes {
		if !admission.Send(t.ctx, t.server.meter, admission.ZooKeeperWrites, t.writes, w) {
			return context.Cause(t.ctx)
		}
	}

	for _, w := range writes {
		select {
		case <-w.done:
		case <-t.ctx.Done():
			return context.Cause(t.ctx)
		}
	}
	return nil
}

// countClientRequests returns the number of requests after which a client may send another.
func countClientRequests(batch []*writeRequest) (n int) {
	for _, w := range batch {
		if w.conn != nil && w.op != opCloseSession {
			n++
		}
	}
	return n
}

// delayCommit fills an empty queue until as many new requests have arrived as were just completed, for at most half the
// duration of the last commit. Otherwise clients that wait for each write split into two groups, each of which waits for
// the other's commit. With 64 such clients, it saves 40% of the log entries.
func (t *tree) delayCommit(queue []*writeRequest, completed int) []*writeRequest {
	want := min(len(t.writes)+completed, maxBatchWrites)
	timeout := time.NewTimer(min(t.lastCommitTime/2, maxCommitDelay))
	defer timeout.Stop()
	for len(queue) < want {
		select {
		case w := <-t.writes:
			queue = append(queue, w)
		case <-timeout.C:
			return queue
		}
	}
	return queue
}

// refill adds the requests that have arrived to a queue. The result does not begin with a read.
func (t *tree) refill(queue []*writeRequest) []*writeRequest {
	for len(queue) < maxBatchWrites && len(t.writes) > 0 {
		queue = append(queue, <-t.writes)
	}
	return t.executeLeadingReads(queue)
}

// runBatch executes the first writes of a queue in one transaction, and returns how many. If the cluster rejects a
// transaction with several writes, none is executed, and rejected is their number.
func (t *tree) runBatch(queue []*writeRequest, turn client.LatchHandle) (executed, rejected int) {
	var lastRead map[string]uint64
	// Every retry first waits for a new turn. stuck counts consecutive conflicts with an unchanged read set.
	for stuck := 0; stuck < maxUnexplainedConflicts; turn = t.awaitTurn(lastRead) {
		batch, o, txn := t.prepareBatch(queue)
		res, err := t.commit(batch, o, txn, turn)

		// For a user who may create keys but not change them, the cluster adds the condition that the keys are new. If
		// only that one fails, the batch can never succeed.
		conflicted := err == nil && !res.Succeeded
		if conflicted && maps.Equal(o.readRevisions, lastRead) {
			probe, checkErr := t.executeTxn(o.login, client.Txn{If: txn.If}, "" /* turn */)
			if checkErr == nil && probe.Succeeded {
				err = client.ErrDenied
			}
		}
		if t.filledDisks(o, err) {
			continue
		}

		code := rejectionCode(err)
		switch {
		case code != 0 && len(batch) > 1:
			return 0, len(batch)
		case code != 0:
			batch[0].code = code
			close(batch[0].done)
			return 1, 0
		case err != nil:
			t.failBatch(batch, err)
			return len(batch), 0
		}

		switch {
		case !res.Succeeded:
			err = t.catchUp(t.ctx, res.Revision)
		case len(txn.Then) > 0:
			err = t.awaitRevision(t.ctx, res.Revision)
		}
		if err != nil {
			return len(batch), 0 // the connections are closed
		}

		// Another writer has changed a record that the batch read, so retry.
		if !res.Succeeded {
			t.server.conflictCount.Add(1)
			t.lastConflict = time.Now()
			if len(batch) >= minWritesToForward {
				t.forwardUntil = time.Now().Add(forwardPeriod)
			}
			stuck++
			if !maps.Equal(o.readRevisions, lastRead) {
				stuck = 0
			}
			lastRead = o.readRevisions
			continue
		}

		for _, w := range batch {
			w.revision = res.Revision
			close(w.done)
		}
		return len(batch), 0
	}

	t.endTurn(turn)
	t.fail(errTreeDiverged)
	return 0, 0
}

// commit executes the transaction of a batch, and ends the node's turn, which may be empty.
func (t *tree) commit(batch []*writeRequest, o *overlay, txn client.Txn, turn client.LatchHandle) (client.TxnResult, error) {
	mixed := &mixedBatch{key: o.changedKey, value: o.changedValue, decided: make(chan struct{})}
	defer close(mixed.decided)
	if slices.ContainsFunc(batch, (*writeRequest).isRead) {
		mixed.requests = slices.Clone(batch) // runWrites reuses the queue
		t.mixedBatch.Store(mixed)
	}

	start := time.Now()
	res, err := t.executeTxn(o.login, txn, turn)
	t.lastCommitTime = time.Since(start)
	if err == nil && res.Succeeded {
		mixed.revision = res.Revision
	}
	return res, err
}

// filledDisks reports whether a batch was rejected because the disks have become full since it was prepared. If it is prepared
// again, only its writes that add data fail.
func (t *tree) filledDisks(o *overlay, err error) bool {
	rejected := errors.Is(err, client.ErrOverloaded) && !errors.Is(err, client.ErrOutcomeUnknown)
	return rejected && !o.disksFull && t.server.cfg.Node.DisksFull(t.server.prefix)
}

// executeTxn executes a transaction with the writers' credentials.
func (t *tree) executeTxn(login gateway.Login, txn client.Txn, turn client.LatchHandle) (client.TxnResult, error) {
	userClient, release, err := t.server.clients.Acquire(login)
	if err != nil {
		t.endTurn(turn)
		return client.TxnResult{}, err
	}

	ctx, cancel := context.WithTimeout(t.ctx, callTimeout)
	defer cancel()
	res, err := userClient.Internal().TxnWithLatch(ctx, txn, turn)
	release(errors.Is(err, client.ErrUnauthenticated))
	return res, err
}

// rejectionCode returns the ZooKeeper error code for a write that the cluster has permanently rejected, and otherwise 0.
func rejectionCode(err error) int32 {
	switch {
	case errors.Is(err, client.ErrOutcomeUnknown):
		// Only the last attempt was rejected. An earlier one may have been applied.
		return 0
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrTooManyKeys):
		return codeBadArguments
	case errors.Is(err, client.ErrDenied), errors.Is(err, client.ErrUnauthenticated):
		return codeNoAuth
	case errors.Is(err, client.ErrQuota), errors.Is(err, client.ErrLeaseLimit):
		return codeQuotaExceeded
	}
	return 0
}

// loginOf returns the identity with which a write is executed. While authentication is disabled, all connections use the
// gateway's identity and so share batches, unless the audit log needs their addresses.
func (t *tree) loginOf(w *writeRequest) gateway.Login {
	isInternal := w.conn == nil || w.op == opCloseSession
	if isInternal || !t.server.identifiesWriters() {
		return t.server.nodeLogin()
	}
	return w.login
}

// prepareBatch executes the longest prefix of queue that fits in one batch on an overlay. It returns that prefix, the
// overlay and the transaction to commit.
func (t *tree) prepareBatch(queue []*writeRequest) ([]*writeRequest, *overlay, client.Txn) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.prepareLocked(queue)
}

func (t *tree) prepareLocked(queue []*writeRequest) ([]*writeRequest, *overlay, client.Txn) {
	o := newOverlay(t)
	o.login = t.loginOf(queue[0])

	firstRead := slices.IndexFunc(queue, (*writeRequest).isRead)
	n, size := 0, 0
	for _, w := range queue {
		if w.isRead() {
			n++
			continue
		}
		size += w.size
		if n > 0 {
			isFull := size > maxBatchBytes || len(o.readRevisions) > maxBatchReads
			if t.loginOf(w) != o.login || isFull || o.needsNewBatch(w) {
				break
			}
		}

		n++
		o.pendingZxid = int64(n)
		w.node = nil
		if firstRead < 0 {
			w.code = w.execute(o)
			continue
		}

		// Reads in the batch must see the state between writes, so keep each write's changes.
		layer := o.newLayer()
		w.code = w.execute(layer)
		w.written = layer.nodes
		layer.commitLayer()
	}

	o.recordOrder()
	txn := o.toTxn()
	includesRead := firstRead >= 0 && firstRead < n
	if includesRead && o.changedKey == "" {
		// Nothing is written, so there will be no revision at which to execute the reads.
		return t.prepareLocked(queue[:firstRead])
	}
	return queue[:n], o, txn
}

// failBatch fails a batch that was not executed or whose outcome is unknown. Its connections are closed, which clients see
// as a connection loss. Their later writes are dropped, because a client's writes must not be reordered.
func (t *tree) failBatch(batch []*writeRequest, err error) {
	if t.ctx.Err() == nil {
		t.server.warn("a batch of ZooKeeper writes failed", "error", err)
	}
	if unknown, ok := errors.AsType[*client.OutcomeUnknownError](err); ok {
		ctx, cancel := context.WithTimeout(t.ctx, callTimeout)
		// The outcome does not matter, but the write must not be executed after later ones.
		_, _ = unknown.Settle(ctx)
		cancel()
	}

	for _, w := range batch {
		w.connectionLoss = true
		if w.conn != nil {
			w.conn.writeWasLost = true
		}
		close(w.done)
	}
}
