package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// ShardChange describes a change of a cluster's shards.
type ShardChange struct {
	Add       int      // number of new shards
	Remove    []uint32 // shards whose slots move to the others, and which are then removed
	Rebalance bool     // move slots away from busy shards; if none is busy, give each shard its share of the slots
}

// Reshard adds or removes shards, or rebalances the slots. It returns the ids of the new shards and the required
// changes. The cluster applies them online, and Members reports the progress. With dryRun, nothing is changed. It
// returns the same errors as SetNodeState.
//
// After ErrOutcomeUnknown, use ClusterMap to check whether shards were added.
func (a *Admin) Reshard(ctx context.Context, change ShardChange, dryRun bool) (added []uint32, work []Move, err error) {
	const op = "change shards"
	noChange := change.Add == 0 && len(change.Remove) == 0 && !change.Rebalance
	if change.Add < 0 || noChange {
		return nil, nil, &Error{Op: op, Err: &explainedError{
			Kind:    ErrInvalid,
			Message: "specify shards to add or remove, or request a rebalance",
		}}
	}

	req := &kvdpb.SetShardsRequest{
		Add:       uint32(min(change.Add, math.MaxInt32)),
		Remove:    change.Remove,
		Rebalance: change.Rebalance,
		DryRun:    dryRun,
		Request:   rand.Uint64() | 1,
	}

	var resp *kvdpb.SetShardsResponse
	sent := false // a node may have received the request
	err = a.changeCluster(ctx, op, func(ctx context.Context, cl kvdpb.ClusterClient, h *kvdpb.Header) (*kvdpb.ResponseHeader, error) {
		var err error
		req.Header = h
		sent = true
		resp, err = cl.SetShards(ctx, req)
		return resp.GetHeader(), err
	})

	// Adding shards is not idempotent, so the caller must not simply retry.
	mayHaveAdded := sent && change.Add > 0 && !dryRun
	if mayHaveAdded && errors.Is(err, ErrUnavailable) {
		err = &Error{Op: op, Err: fmt.Errorf("%w: %w", ErrOutcomeUnknown, errors.Unwrap(err))}
	}
	return resp.GetAdded(), newMoves(resp.GetWork()), err
}
