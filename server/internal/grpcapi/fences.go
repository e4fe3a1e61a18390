package grpcapi

import (
	"bytes"
	"context"
	"slices"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/twophase"
)

// A fenced put, delete or range delete is an ordinary command, in a group that has its fences. The state machine checks the locks on
// its own shard. For the others, the writes of a message share one twophase.Txns.ExecuteFenced.

// fenceSet holds the fences of some writes, divided by the shards of their locks. A nil *fenceSet has none.
type fenceSet struct {
	requested []*kvdpb.Fence
	local     *logpb.GroupFences
	remote    map[uint32][]*logpb.Fence
}

// checkFenceList rejects malformed fences.
func checkFenceList(list []*kvdpb.Fence) error {
	if len(list) > MaxTxnFences {
		e := apierr.Errorf(kvdpb.Reason_REASON_INVALID, "the request has %d fences: the limit is %d", len(list), MaxTxnFences)
		e.Proto.Limit = MaxTxnFences
		return e
	}
	for i, f := range list {
		if err := checkFence(f); err != nil {
			return apierr.AddContext(err, "fence %d", i+1)
		}
	}
	return nil
}

// newFenceSet checks and authorizes the fences of a write to the shard of r.
func (s *service) newFenceSet(c *authz.Caller, r *shard.Replica, h *kvdpb.Header, list []*kvdpb.Fence) (*fenceSet, error) {
	if len(list) == 0 {
		return nil, nil
	}
	if err := checkFenceList(list); err != nil {
		return nil, err
	}
	if err := s.requireLevel(h, level.WriteFences, "fences outside a transaction"); err != nil {
		return nil, err
	}

	set := &fenceSet{requested: list, local: new(logpb.GroupFences), remote: make(map[uint32][]*logpb.Fence)}
	owners := s.slotOwners(r)
	for _, f := range list {
		if err := c.RequireLock(f.Name).Err(); err != nil {
			return nil, err
		}
		fence := &logpb.Fence{Name: f.Name, Token: f.Token}
		if owner := owners.Owner(f.Name); owner == r.ID() {
			set.local.Local = append(set.local.Local, fence)
		} else {
			set.remote[owner] = append(set.remote[owner], fence)
		}
	}
	return set, nil
}

// fenceSetOf is newFenceSet for a write of the message. Writes with equal fences get the same set.
func (m *message) fenceSetOf(op *kvdpb.WriteOp) (*fenceSet, error) {
	list := op.Fences()
	if len(list) == 0 {
		return nil, nil
	}

	isSameFence := func(a, b *kvdpb.Fence) bool { return a.Token == b.Token && bytes.Equal(a.Name, b.Name) }
	if i := slices.IndexFunc(m.fenceSets, func(set *fenceSet) bool { return slices.EqualFunc(set.requested, list, isSameFence) }); i >= 0 {
		return m.fenceSets[i], nil
	}
	set, err := m.newFenceSet(m.caller, m.replica, m.header, list)
	if err == nil {
		m.fenceSets = append(m.fenceSets, set)
	}
	return set, err
}

// newGroup returns an empty group of an attempt, with the fences on its own shard.
func (f *fenceSet) newGroup(a attempt) *logpb.Group {
	g := a.newGroup()
	if f != nil {
		g.Fences = f.local
	}
	return g
}

// isRemote reports whether another shard has one of the locks.
func (f *fenceSet) isRemote() bool { return f != nil && len(f.remote) > 0 }

// proposeInTurn is shard.Replica.ProposeInTurn for a group from newGroup.
func (f *fenceSet) proposeInTurn(ctx context.Context, r *shard.Replica, g *logpb.Group) (*fsm.Outcome, error) {
	if !f.isRemote() {
		return r.ProposeInTurn(ctx, g, 0 /* ownLatch */)
	}
	res := r.Txns().ExecuteFencedInTurn(ctx, twophase.FencedGroup{Group: g, Remote: f.remote})
	if res.Err != nil {
		return nil, res.Err
	}
	return &res.Outcomes[0], nil
}

// bundleFenced moves the groups that need locks on other shards into one, so that they share the check.
func (m *message) bundleFenced(groups []writeGroup) []writeGroup {
	if len(m.fenceSets) == 0 || m.waitForTxns {
		return groups
	}

	var bundle []writeGroup
	groups = slices.DeleteFunc(groups, func(g writeGroup) bool {
		isBundled := g.fences.isRemote() && g.leaseToAttach == 0
		if isBundled {
			bundle = append(bundle, g)
		}
		return isBundled
	})
	if len(bundle) == 0 {
		return groups
	}
	return append(groups, writeGroup{bundle: bundle})
}

// proposeFenced executes groups that have fences on other shards, and sets their results.
func (m *message) proposeFenced(groups []writeGroup, layout uint64, ops []*kvdpb.WriteOp, results []*kvdpb.WriteResult) {
	fenced := make([]twophase.FencedGroup, len(groups))
	for i, g := range groups {
		fenced[i] = twophase.FencedGroup{Group: g.logGroup, Remote: g.fences.remote}
	}

	for i, res := range m.replica.Txns().ExecuteFenced(m.ctx, fenced) {
		if res.Err != nil {
			m.failGroup(groups[i], res.Err, results)
		} else {
			m.fillResults(groups[i], res.Outcomes, layout, ops, results)
		}
	}
}

// completeRecordedTxn completes the recorded outcome of a fenced put or delete. Below level.WriteFences, the first attempt of an
// idempotent request has run as a transaction, whose record lacks the version that the write has found.
func (m *message) completeRecordedTxn(op *kvdpb.WriteOp, out *fsm.Outcome) error {
	needsVersion := op.GetDelete() != nil || op.GetPut().GetPrev() || out.Code == fsm.ElseExecuted
	wasExecuted := out.Code == fsm.OK || out.Code == fsm.ElseExecuted
	ranAsTxn := out.Repeated && len(op.Fences()) > 0 && !out.HadFences
	if !ranAsTxn || out.PrevRevision != 0 || !needsVersion || !wasExecuted {
		return nil
	}

	v, found, err := m.replica.Store().Get(m.ctx, keyOfWrite(op), out.Revision-1)
	if err != nil {
		return apierr.Errorf(kvdpb.Reason_REASON_ANSWER_LOST, "the request was executed, but the key's previous version cannot be read: %v", err)
	}
	if found {
		out.PrevRevision = v.ModRevision
	}
	if out.Code == fsm.ElseExecuted {
		out.Code = fsm.ConditionFailed
	} else if found && op.GetDelete() != nil {
		out.DeletedCount = 1
	}
	return nil
}

// onlyFencesElsewhere reports whether a transaction has nothing but fences on the shards other than its anchor.
func (t *txn) onlyFencesElsewhere(anchor uint32) bool {
	for id, part := range t.partByShard {
		if id != anchor && len(part.Compares)+len(part.Reads)+len(part.Then)+len(part.Otherwise) > 0 {
			return false
		}
	}
	return true
}
