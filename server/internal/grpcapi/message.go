package grpcapi

import (
	"context"
	"errors"
	"sync"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/stack"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
)

// message has what is common to all operations that a client has sent together.
type message struct {
	*service
	ctx     context.Context //nolint:containedctx // scoped to the request
	caller  *authz.Caller
	replica *shard.Replica
	header  *kvdpb.Header
	attempt attempt // shared by all writes in the message
	// waitForTxns makes operations wait for a conflicting prepared transaction, instead of failing with "locked".
	waitForTxns   bool
	responseLimit *responseLimit
	linearized    bool // see linearizeIfUnknown
}

// writeGroup has those writes of a message that become one group in one log entry.
type writeGroup struct {
	logGroup      *logpb.Group
	writeIndexes  []int        // each command's index among the message's writes
	txns          map[int]*txn // transactions among the writes, by index; nil: none
	ownTxn        *txn         // a transaction that makes its own commands; nil: none
	leaseToAttach uint64       // a put attaches its key to this lease first; 0: none
	batch         *txnBatch    // cross-shard transactions that are coordinated together; nil: none
}

// isClosed reports whether the group takes no further writes.
func (g *writeGroup) isClosed() bool { return g.ownTxn != nil || g.leaseToAttach != 0 }

// executeWrites proposes writes, and sets a result for each. If it returns an error, that applies to all of them, and
// results is undefined.
func (m *message) executeWrites(ops []*kvdpb.WriteOp, results []*kvdpb.WriteResult) error {
	if len(ops) > 0 && ops[0].GetTxn() != nil {
		stack.Grow()
	}
	m.longReads.countSmallOps(len(ops))

	groups := m.groupWrites(ops, results)
	switch len(groups) {
	case 0:
		return nil
	case 1:
		return m.proposeGroup(groups[0], ops, results)
	}

	// Propose all groups concurrently. Otherwise each would wait until the previous one is committed.
	propose := func(g writeGroup) {
		if err := m.proposeGroup(g, ops, results); err != nil {
			for _, i := range g.writeIndexes {
				results[i] = &kvdpb.WriteResult{Error: m.apiErrorOf(err, m.replica.ID())}
			}
		}
	}

	var wg sync.WaitGroup
	for _, g := range groups[1:] {
		wg.Go(func() {
			if g.batch != nil { // a message has few batches, but may have a thousand other groups
				stack.Grow()
			}
			propose(g)
		})
	}
	propose(groups[0])
	wg.Wait()
	return nil
}

// groupWrites divides the writes that are admitted into groups, and sets the results of the others.
func (m *message) groupWrites(ops []*kvdpb.WriteOp, results []*kvdpb.WriteResult) []writeGroup {
	r, slab := m.replica, newCommandSlab(len(ops))
	var groups, batches []writeGroup
	var deadline slotHandOverDeadline
	groupBytes := 0 // size of the last group

	for i, op := range ops {
		// Check the attachment before admission: admitWrite checks the lease's owner if the attachment already exists, and
		// proposeGroup otherwise.
		unattached := m.unattachedLease(op)
		t, size, err := m.admitWrite(op, &deadline)
		switch {
		case err != nil:
			results[i] = &kvdpb.WriteResult{Error: m.apiErrorOf(err, r.ID())}
			continue
		case t != nil && t.roundParticipant != 0 && len(ops) > 1:
			batches = m.addToTxnBatch(batches, i, t)
			continue
		case t != nil && t.needsOwnEntry():
			groups = append(groups, writeGroup{logGroup: m.attempt.newGroup(), writeIndexes: []int{i}, ownTxn: t})
			continue
		case len(groups) == 0 || groups[len(groups)-1].isClosed() || groupBytes+size > maxGroupBytes || unattached != 0:
			groups = append(groups, writeGroup{logGroup: m.attempt.newGroup(), writeIndexes: make([]int, 0, len(ops)-i), leaseToAttach: unattached})
			groups[len(groups)-1].logGroup.Commands = make([]*logpb.Command, 0, len(ops)-i)
			groupBytes = 0
		}

		g := &groups[len(groups)-1]
		cmd := slab.add(op)
		m.setKeyLeaseOwner(m.ctx, cmd.GetPut().GetTtl())
		if op.GetLock().GetAcquire().GetTtlMs() != 0 {
			cmd.GetLock().GetAcquire().LeaseOwner = m.ownerOfNewLease(m.ctx)
		}
		if t != nil {
			cmd.Op = &logpb.Command_Txn{Txn: t.command}
			if g.txns == nil {
				g.txns = make(map[int]*txn)
			}
			g.txns[i] = t
		}

		g.logGroup.Commands = append(g.logGroup.Commands, cmd)
		g.writeIndexes = append(g.writeIndexes, i)
		groupBytes += size
	}
	return append(groups, batches...)
}

// unattachedLease returns the lease of a put if the key's slot does not know that lease yet, so that it has to be
// attached before the put. Otherwise it returns 0.
func (m *message) unattachedLease(op *kvdpb.WriteOp) uint64 {
	put := op.GetPut()
	if put.GetLease() == 0 || m.replica.Leases().HasAttachment(put.Lease, slot.Of(put.Key)) {
		return 0
	}
	return put.Lease
}

// proposeGroup executes a group of writes, and sets their results.
func (m *message) proposeGroup(g writeGroup, ops []*kvdpb.WriteOp, results []*kvdpb.WriteResult) error {
	ctx, r := m.ctx, m.replica
	if g.batch != nil {
		m.executeTxnBatch(g, ops, results)
		return nil
	}
	if t := g.ownTxn; t != nil {
		i := g.writeIndexes[0]
		out, err := m.executeTxn(ctx, m.caller, r, g.logGroup, ops[i].Seq, t)
		if err != nil {
			return err
		}
		results[i] = new(kvdpb.WriteResult)
		m.fillTxnResult(ctx, r, t, out, results[i], m.responseLimit)
		return nil
	}

	layout := r.Store().LayoutRevision()
	if g.leaseToAttach != 0 {
		put := g.logGroup.Commands[0].GetPut()
		var err error
		put.Lease, err = m.authorizeRemoteLease(ctx, m.caller, r, put.Lease, authz.KeepLeaseRule)
		if err != nil {
			return err
		}
		if err := r.Lessor().EnsureAttachment(ctx, put.Lease, slot.Of(put.Key)); err != nil {
			return err
		}
	}

	outcomes, err := r.Propose(ctx, g.logGroup)
	if err != nil {
		return err
	}

	// Retry the writes that a prepared transaction has blocked, one at a time.
	for i := range outcomes {
		if !m.waitForTxns || outcomes[i].Code != fsm.Blocked {
			continue
		}
		alone := &logpb.Group{ClientId: g.logGroup.ClientId, Acked: g.logGroup.Acked, FirstRev: g.logGroup.FirstRev, Commands: g.logGroup.Commands[i : i+1]}
		out, err := r.ProposeInTurn(ctx, alone, 0)
		if err != nil {
			results[g.writeIndexes[i]] = &kvdpb.WriteResult{Error: m.apiErrorOf(err, r.ID())}
			continue
		}
		outcomes[i] = *out
	}

	filled := make([]kvdpb.WriteResult, len(outcomes))
	currentLayout := r.Store().LayoutRevision()
	for k, i := range g.writeIndexes {
		outcomes[k].CorrectForLayout(layout, currentLayout)
		if results[i] != nil {
			continue // the retry above has failed
		}
		if t := g.txns[i]; t != nil {
			m.fillTxnResult(ctx, r, t, &outcomes[k], &filled[k], m.responseLimit)
		} else {
			m.fillResult(ops[i], &outcomes[k], &filled[k])
		}
		results[i] = &filled[k]
	}
	return nil
}

// fillResult sets the result of a write by its outcome.
func (m *message) fillResult(op *kvdpb.WriteOp, out *fsm.Outcome, res *kvdpb.WriteResult) {
	if lock := op.GetLock(); lock != nil {
		m.fillLockResult(m.ctx, m.replica, lock, out, res)
		return
	}
	if out.Code != fsm.OK {
		res.Error = m.outcomeError(m.replica, m.caller.HideRevision(out, keyOfWrite(op)))
		return
	}

	res.Revision = out.Revision
	res.Deleted = uint64(out.DeletedCount)
	res.Sum = out.Sum

	var key []byte
	switch w := op.Op.(type) {
	case *kvdpb.WriteOp_Put:
		if w.Put.Prev {
			key = w.Put.Key
		}
	case *kvdpb.WriteOp_Delete:
		if w.Delete.Prev {
			key = w.Delete.Key
		}
	}
	if key == nil || out.PrevRevision == 0 {
		return
	}

	if m.responseLimit.reached() {
		res.Error = errResponseFull.Proto
		return
	}
	prev, err := addResult(m.ctx, m.responseLimit, func() (*kvdpb.KeyValue, int, error) {
		prev, err := previousVersion(m.ctx, m.replica.Store(), key, out)
		return prev, keyValueBytes(prev), err
	})
	switch {
	case errors.Is(err, memory.ErrOverloaded):
		// "Overloaded" would claim that the write was not executed.
		res.Error = errResponseFull.Proto
	case err != nil:
		res.Error = m.apiErrorOf(err, m.replica.ID())
	default:
		res.Prev = prev
	}
}
