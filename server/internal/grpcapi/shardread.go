package grpcapi

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/fsm/conflict"
	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// A read that is validated against a revision older than recentChangesAge searches at most maxSearchedChanges. Beyond that,
// another attempt is cheaper.
const (
	recentChangesAge   = time.Second
	maxSearchedChanges = 1024
)

// executeReads executes the shard reads of a message. Shards run concurrently, so that their waits for a quorum overlap.
func (b *batchStream) executeReads(ctx context.Context, req *kvdpb.BatchRequest, limit *responseLimit) *kvdpb.BatchResponse {
	caller := b.caller(ctx)
	if err := caller.RequireLoginUnlessObserving().Err(); err != nil {
		return b.errorResponse(err, 0 /* shardID */)
	}

	results := make([]*kvdpb.ShardReadResult, len(req.Reads))
	readsByReplica := make(map[*shard.Replica][]int)
	for i, op := range req.Reads {
		results[i] = new(kvdpb.ShardReadResult)
		r, err := b.route(caller.AuthorizeConfirm(scopeOfRead(op)), op.Header, nil /* key */)
		if err != nil {
			results[i].Error = b.apiErrorOf(err, op.Header.GetShard())
			continue
		}
		readsByReplica[r] = append(readsByReplica[r], i)
	}

	var wg sync.WaitGroup
	remaining := len(readsByReplica)
	wg.Add(remaining)
	for r, indexes := range readsByReplica {
		run := func() {
			defer wg.Done()
			reader := shardReader{
				service:       b.service,
				authorized:    caller,
				replica:       r,
				waitForTxns:   req.Wait,
				responseLimit: limit,
			}
			for _, i := range indexes {
				if err := reader.execute(ctx, req.Reads[i], results[i]); err != nil {
					results[i] = &kvdpb.ShardReadResult{Error: b.apiErrorOf(err, r.ID())}
				}
			}
		}

		// The last shard runs on this goroutine.
		remaining--
		if remaining > 0 {
			b.workers.Start(run)
		} else {
			run()
		}
	}
	wg.Wait()

	// Confirming leadership may have delivered newer permissions.
	if current := b.caller(ctx); current != caller {
		for i, op := range req.Reads {
			perm := current.AuthorizeConfirm(scopeOfRead(op))
			if len(op.Keys) == 0 && perm.Err() == nil {
				perm = current.RequireSameScan(caller, op.Start, op.End)
			}
			if err := perm.Err(); err != nil {
				results[i] = &kvdpb.ShardReadResult{Error: b.apiErrorOf(err, 0 /* shardID */)}
			}
		}
	}
	return &kvdpb.BatchResponse{Header: b.responseHeader(req.Header.GetShard()), Reads: results}
}

// scopeOfRead returns the keys or the range of a read, for the checks that it shares with Confirm.
func scopeOfRead(op *kvdpb.ShardRead) *kvdpb.ConfirmRequest {
	return &kvdpb.ConfirmRequest{
		Header: op.Header,
		Keys:   op.Keys,
		Start:  op.Start,
		End:    op.End,
	}
}

// targetOfRead returns the keys or the range that a shard read acts on.
func targetOfRead(op *kvdpb.ShardRead) callTarget {
	t := targetOfRequest(scopeOfRead(op))
	switch {
	case op.CheckOnly:
		t.op = "confirm"
	case len(op.Keys) > 0:
		t.op = "get"
	default:
		t.op = "range"
	}
	return t
}

// shardReader executes the reads of one message on one shard. They share a proof of leadership.
//
// A shard read is one shard's part of a read that the client coordinates. execute takes these steps:
//
//  1. Prove leadership, if the read needs the latest state: it has no revision yet, or it requests validation with Since.
//  2. Choose the revision, and check for intents, which are the writes of prepared cross-shard transactions. Such a write
//     may already be acknowledged although it is not in the store yet, so the read has to wait for it or fail.
//  3. If Since is set, report whether the keys have changed above that revision.
//  4. Read the keys, unless CheckOnly is set, or step 3 reported a change without locating the first changed key.
//  5. Check that the shard has owned the keys throughout. A failure here overrides any error from steps 3 and 4, because
//     their results are meaningless for keys that have moved.
type shardReader struct {
	*service
	authorized    *authz.Caller
	replica       *shard.Replica
	waitForTxns   bool
	responseLimit *responseLimit
	triedProof    bool
	proofErr      error
}

// execute fills the result of a read. test/model/reads.pml models its steps.
func (s *shardReader) execute(ctx context.Context, op *kvdpb.ShardRead, res *kvdpb.ShardReadResult) error {
	r := s.replica
	scope := scopeOfRead(op)
	if len(op.Keys) > limits.MaxShardReadKeys {
		return apierr.Errorf(kvdpb.Reason_REASON_INVALID,
			"the read has %d keys: the limit is %d", len(op.Keys), limits.MaxShardReadKeys)
	}
	if err := checkScope(scope); err != nil {
		return err
	}
	slots, err := parseSlots(op.Slots)
	if err != nil {
		return err
	}

	if op.Revision == 0 || op.Since != nil {
		if !s.triedProof {
			s.triedProof = true
			s.proofErr = r.Linearize(ctx)
		}
		if s.proofErr != nil {
			return s.proofErr
		}
	}

	// Read the layout before choosing the revision: see pager.layoutRevision.
	layout := r.Store().LayoutRevision()
	if err := s.chooseRevisions(ctx, op, res); err != nil {
		return err
	}
	if op.Since != nil {
		err = s.validate(ctx, op, res)
	}
	unlocatedChange := res.Changed && len(res.FirstChange) == 0
	needsKeys := !op.CheckOnly && !unlocatedChange
	if err == nil && needsKeys {
		err = s.read(ctx, op, slots, res)
	}
	if movedErr := s.checkScopeOwner(r, scope, slots, layout); movedErr != nil {
		return movedErr
	}

	switch {
	case errors.Is(err, errResponseFull):
		return errGetDoesNotFit
	case errors.Is(err, store.ErrCompacted) && op.Since != nil:
		res.Changed = true
		res.FirstChange = nil
		return nil
	case errors.Is(err, store.ErrCompacted) && op.Revision == 0:
		return errCompactedAtStart
	}
	return err
}

// chooseRevisions sets res.Revision, at which the keys are read, and res.Resolved, up to which they have no intents. Reads
// at both revisions are repeatable afterwards.
func (s *shardReader) chooseRevisions(ctx context.Context, op *kvdpb.ShardRead, res *kvdpb.ShardReadResult) (err error) {
	r := s.replica
	keys := accessesOfConfirm(scopeOfRead(op))
	if op.Revision == 0 {
		var resolved bool
		res.Revision, resolved = r.FSM().ResolvedRevision(keys)
		if !resolved && !s.waitForTxns {
			return apierr.ErrLocked()
		}
		if !resolved {
			res.Revision, err = currentRevision(ctx, r, keys, time.Now())
		}
		res.Resolved = res.Revision
		return err
	}

	res.Revision = op.Revision
	if err := s.closeRevisionsUpTo(ctx, r, op.Revision, keys); err != nil {
		return err
	}
	if op.Since == nil {
		return s.awaitIntents(ctx, keys, op.Revision)
	}

	// Any prepared transaction may be acknowledged already. Waiting twice makes Resolved include their writes, which saves a retry.
	if err := s.awaitIntents(ctx, keys, 0 /* upTo */); err != nil {
		return err
	}
	res.Resolved = r.Store().Revision()
	return s.awaitIntents(ctx, keys, res.Resolved)
}

// awaitIntents is Replica.AwaitIntents, but fails instead of delaying the other reads of the message.
func (s *shardReader) awaitIntents(ctx context.Context, keys []conflict.Access, upTo uint64) error {
	switch {
	case s.waitForTxns:
		return s.replica.AwaitIntents(ctx, keys, upTo)
	case s.replica.HasConflict(upTo, keys...):
		return apierr.ErrLocked()
	}
	return nil
}

// validate reports in res whether the keys have changed above op.Since.
func (s *shardReader) validate(ctx context.Context, op *kvdpb.ShardRead, res *kvdpb.ShardReadResult) error {
	r := s.replica
	data := s.replica.Store()
	since := op.GetSince()
	leadership := r.Leadership()
	if leadership == nil {
		return r.NotLeader()
	}

	// The search below finds only applied writes, and the client uses Resolved or Complete as its next mark.
	invariant.Check(s.triedProof && s.proofErr == nil, "R2: a read is validated only after a proof of leadership")
	if invariant.Enabled {
		hasIntent := r.FSM().Intents().HasConflict(accessesOfConfirm(scopeOfRead(op)), res.Resolved)
		invariant.Check(!hasIntent, "R3: the keys have no intent at or below the resolved revision")
	}
	res.Tenure = leadership.Nonce + data.LayoutRevision()
	res.Complete, _ = r.CompleteRevision(res.Resolved)
	invariant.Ordered(res.Complete, res.Resolved) // R4

	// Skip the search if the store can rule out a change.
	var mayHaveChanged bool
	if len(op.Keys) > 0 {
		mayHaveChanged = slices.ContainsFunc(op.Keys, func(key []byte) bool {
			end := append(slices.Clip(key), 0)
			return data.MayHaveChanged(since, key, end)
		})
	} else {
		mayHaveChanged = data.MayHaveChanged(since, op.Start, op.End)
	}
	if !mayHaveChanged {
		return nil
	}

	// first is the first changed key in the order of the read.
	var first []byte
	precedesFirst := func(key []byte) bool {
		less := bytes.Compare(key, first) < 0
		return first == nil || less != op.Reverse
	}
	inScope, mayRead := readKeyFilter(scopeOfRead(op)), s.scanFilter(op)
	wasRead := func(key []byte) bool { return inScope(key) && (mayRead == nil || mayRead(key)) }
	searched := 0
	mayGiveUp := !op.CheckOnly && since+revision.FromDuration(recentChangesAge) < res.Resolved
	stopped, err := data.AnyChanged(ctx, since, func(key []byte) (stop bool) {
		searched++
		switch {
		case mayGiveUp && searched > maxSearchedChanges:
			return true
		case !op.LocateChange:
			return wasRead(key)
		case wasRead(key) && precedesFirst(key) && data.OwnsSlot(slot.Of(key)):
			first = append(first[:0], key...)
		}
		return false
	})

	res.Changed = stopped || first != nil
	if !stopped {
		res.FirstChange = first
	}
	return err
}

// scanFilter returns the authz.Caller.ScanFilter of a range, and nil for other reads.
func (s *shardReader) scanFilter(op *kvdpb.ShardRead) func(key []byte) bool {
	if len(op.Keys) > 0 {
		return nil
	}
	return s.authorized.ScanFilter(op.Start, op.End)
}

// read adds the keys to the result, and charges them to the response.
func (s *shardReader) read(ctx context.Context, op *kvdpb.ShardRead, slots *slot.Set, res *kvdpb.ShardReadResult) error {
	if s.responseLimit.reached() {
		return errResponseFull
	}

	opts := store.RangeOptions{
		Start:    op.Start,
		End:      op.End,
		Revision: res.Revision,
		Limit:    maxFirstPageKeys,
		MaxBytes: maxFirstPageBytes,
		Reverse:  op.Reverse,
		KeysOnly: op.KeysOnly,
		Slots:    slots,
		Filter:   s.scanFilter(op),
	}
	if len(op.Keys) == 0 {
		var err error
		opts.SkipReserved, err = readSkips(ctx, op.Start, op.End, op.Scope)
		if err != nil {
			return err
		}
		opts.AfterGroup, err = parseGrouping(op.Grouping, op.Reverse)
		if err != nil {
			return err
		}
	}
	if op.Limit > 0 {
		opts.Limit = int(min(op.Limit, maxFirstPageKeys))
	}

	page, err := addResult(ctx, s.responseLimit, func() (page store.RangePage, size int, err error) {
		if len(op.Keys) > 0 {
			page, err = s.getKeys(ctx, op, res.Revision)
		} else {
			page, err = firstPageReader{s.service, s.replica.Store()}.Range(ctx, opts)
		}
		if bytes := memoryOfVersions(page.Versions); exceedsGrant(bytes, op.Header.GetGrant()) {
			res.NeededBytes = uint32(bytes)
			page.Versions = nil
		}
		return page, pageBytes(page) + len(res.FirstChange), err
	})
	res.Kvs = keyValues(ctx, s.ttlsOf(s.replica), page.Versions)
	res.More = page.More

	// A longer range is counted when its stream begins.
	complete := !page.More || uint64(page.Count) == op.Limit
	if err == nil && len(op.Keys) == 0 && complete && res.NeededBytes == 0 {
		s.allShards.count(s.replica, "range", op.Start, op.End)
	}
	return err
}

// getKeys reads keys until they fill a first page.
func (s *shardReader) getKeys(ctx context.Context, op *kvdpb.ShardRead, rev uint64) (page store.RangePage, err error) {
	s.longReads.countSmallOps(len(op.Keys))
	size := 0
	for _, key := range op.Keys {
		if size >= maxFirstPageBytes {
			page.More = true
			break
		}
		s.replica.CountGets([]*kvdpb.GetOp{{Key: key}})
		v, found, err := s.replica.Store().Get(ctx, key, rev)
		if err != nil {
			return page, err
		}
		if op.KeysOnly {
			v.Value = nil
		}
		if found {
			page.Versions = append(page.Versions, v)
			size += len(key) + len(v.Value)
		}
	}
	return page, nil
}
