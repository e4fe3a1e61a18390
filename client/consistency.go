package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// The consistency check compares replicas while they keep applying writes. For each shard:
//
//  1. Get the revision that the leader has applied (fetchShardRevision).
//  2. Have each voting replica wait for that revision and hash its keys as of it (fetchDigest). Later writes do not affect
//     the hash, so healthy replicas agree even if some are further ahead.
//  3. Let the replicas vote (setVerdicts). With the hashes A, A and B, the third replica is different. With A, B and an
//     unreachable replica, there is no majority, and the first two are both different.

const (
	// maxCatchUpTime is how long a replica may take to catch up with its leader.
	maxCatchUpTime = 10 * time.Second
	// maxCompareAttempts limits the attempts to compare a shard when compaction or replica moves interfere. Each attempt uses
	// a newer revision.
	maxCompareAttempts = 3
)

// Verdict is the result of CheckConsistency for a replica. A shard gets the worst verdict among its replicas.
type Verdict string

const (
	// VerdictDifferent means that the data differs from the data of most replicas. Without a majority, all replicas are
	// different.
	VerdictDifferent Verdict = "different"
	// VerdictUnreachable means that the node has not returned a digest of the replica.
	VerdictUnreachable Verdict = "unreachable"
	// VerdictCompacted means that history was compacted faster than the data could be read.
	VerdictCompacted Verdict = "compacted"
	// VerdictBehind means that the replica has not caught up with its leader in time. Its data may be correct.
	VerdictBehind Verdict = "behind"
	// VerdictSame means that most replicas have this data.
	VerdictSame Verdict = "same"
)

// verdictsBySeverity lists the verdicts from worst to best.
var verdictsBySeverity = []Verdict{VerdictDifferent, VerdictUnreachable, VerdictCompacted, VerdictBehind, VerdictSame}

// ShardConsistency is the result of CheckConsistency for a shard.
type ShardConsistency struct {
	Shard uint32 // 0 for the meta shard
	// Revision is the revision at which the replicas were compared, or 0 if they were not.
	Revision uint64
	Verdict  Verdict
	// Err is the error if the leader did not return a revision to compare at.
	Err      error
	Replicas []ReplicaConsistency
	// Copies lists the nodes with non-voting replicas, which are not compared. It is empty for the meta shard.
	Copies []string
}

// ReplicaConsistency is the result of CheckConsistency for a replica.
type ReplicaConsistency struct {
	Node    string
	Verdict Verdict
	// Err explains any verdict other than VerdictSame.
	Err error
	// Keys is the number of keys at the revision, and DataHash the hash of their versions.
	Keys     uint64
	DataHash uint64
	// StateHash is the hash of the replica's other state at log index Applied: owned slots, records of executed
	// writes, and low-water marks. Compare it only between replicas with the same Applied.
	StateHash uint64
	Applied   uint64
	// AppliedRevision is the newest revision that the replica has applied.
	AppliedRevision uint64
}

// CheckConsistency compares the replicas of each shard in turn, at a revision that the leader has applied. It reads all
// data while the cluster stays online, so there is no default timeout. Diverged and unreachable replicas are reported
// in the result, not as errors. If ctx ends midway, the remaining replicas count as unreachable. Errors, if no node returns
// the cluster map: ErrUnavailable, ErrClosed and ctx.Err().
func (a *Admin) CheckConsistency(ctx context.Context) ([]ShardConsistency, error) {
	resp, err := a.client.cluster.GetMap(ctx)
	if err != nil {
		return nil, &Error{Op: "check consistency", Err: err}
	}

	unreachable := make(map[string]error) // by node ID
	results := []ShardConsistency{a.checkShard(ctx, 0, resp.Map.MetaReplicas, unreachable)}
	if err := results[0].Err; isAccessError(err) {
		return nil, &Error{Op: "check consistency", Err: err}
	}

	for _, s := range resp.Map.Shards {
		result := a.checkShard(ctx, s.Id, s.Replicas, unreachable)
		if result.Verdict == VerdictUnreachable && result.wasRemoved() {
			continue
		}
		result.Copies = nonVotingNodes(s)
		results = append(results, result)
	}
	return results, nil
}

// wasRemoved reports whether the shard was removed during the check. That is the only cause of errWrongShard for a request
// without a slot.
func (s *ShardConsistency) wasRemoved() bool {
	return errors.Is(s.Err, errWrongShard) ||
		slices.ContainsFunc(s.Replicas, func(r ReplicaConsistency) bool { return errors.Is(r.Err, errWrongShard) })
}

// checkShard compares the replicas of a shard. It tries again if history was compacted, replicas have moved, or a
// connection broke meanwhile. That also happens with healthy nodes, as when the client stops using a relay.
func (a *Admin) checkShard(ctx context.Context, id uint32, replicas []string, unreachable map[string]error) ShardConsistency {
	for attempt := 1; ; attempt++ {
		s := a.compareShard(ctx, id, replicas, unreachable)

		worthRetrying := s.Verdict == VerdictCompacted
		if s.Verdict == VerdictUnreachable {
			current := a.currentReplicas(ctx, id)
			moved := !slices.Equal(current, replicas)
			worthRetrying = len(current) > 0 && (moved || slices.ContainsFunc(s.Replicas, lostConnection))
			replicas = current
		}
		if !worthRetrying || attempt == maxCompareAttempts || ctx.Err() != nil {
			return s
		}
	}
}

func lostConnection(r ReplicaConsistency) bool { return errors.Is(r.Err, cluster.ErrConnBroken) }

// currentReplicas fetches the list of nodes that have replicas of a shard. It returns nil on failure.
func (a *Admin) currentReplicas(ctx context.Context, id uint32) []string {
	resp, err := a.client.cluster.GetMap(ctx)
	if err != nil {
		return nil
	}
	if id == 0 {
		return resp.Map.MetaReplicas
	}
	for _, s := range resp.Map.Shards {
		if s.Id == id {
			return s.Replicas
		}
	}
	return nil
}

// compareShard compares the replicas of a shard at one revision. It adds nodes that do not respond to unreachable, with
// their errors, so that later shards do not wait for them again.
func (a *Admin) compareShard(ctx context.Context, id uint32, replicas []string, unreachable map[string]error) ShardConsistency {
	result := ShardConsistency{Shard: id, Replicas: make([]ReplicaConsistency, len(replicas))}
	for i, node := range replicas {
		result.Replicas[i] = ReplicaConsistency{Node: node, Verdict: VerdictUnreachable}
	}

	// Try the reachable replicas first.
	reachable := slices.DeleteFunc(slices.Clone(replicas), func(node string) bool { return unreachable[node] != nil })
	result.Revision, result.Err = a.fetchShardRevision(ctx, id, append(reachable, replicas...))
	if result.Err != nil {
		result.Verdict = VerdictUnreachable
		for i := range result.Replicas {
			result.Replicas[i].Err = errNotCompared
		}
		return result
	}

	errs := a.queryByName(replicas, func(i int, n *cluster.Node) error {
		r := &result.Replicas[i]
		if err := unreachable[r.Node]; err != nil {
			return err
		}
		r.fetchDigest(ctx, a.client, n, id, result.Revision, nil /* slots */)
		return r.Err
	})
	for i, err := range errs {
		result.Replicas[i].Err = err
		if errors.Is(err, cluster.ErrNotSent) || errors.Is(err, cluster.ErrNoResponse) {
			unreachable[replicas[i]] = err
		}
	}

	result.setVerdicts()
	return result
}

// fetchShardRevision returns the revision that a shard's leader has applied. It queries the replicas in turn until the
// leader responds, because the cluster map does not name the leader of the meta shard.
func (a *Admin) fetchShardRevision(ctx context.Context, id uint32, replicas []string) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, a.client.cfg.Timeout)
	defer cancel()

	retry := a.client.cluster.NewRetry(ctx)
	var leaderHint *cluster.Node
	for turn := 0; ; turn++ {
		n := leaderHint
		if t := a.client.cluster.RoutingTable(); n == nil && len(replicas) > 0 {
			n = t.Nodes[replicas[turn%len(replicas)]]
		}

		outcome := cluster.Outcome{Decision: cluster.RetryLater, Err: errNoAddress}
		if n != nil {
			var revision uint64
			revision, outcome = a.queryShardRevision(retry, n, id)
			if outcome.Err == nil {
				return revision, nil
			}
		}

		isFinal := outcome.Decision == cluster.Final || outcome.Decision == cluster.MaybeExecutedFinal
		if isFinal || errors.Is(outcome.Err, errWrongShard) {
			return 0, outcome.Err
		}
		retry.LastErr = outcome.Err
		leaderHint = a.client.cluster.LeaderFromError(outcome.NodeErr)
		if notify.Pause(ctx, retry.NextPause()) != nil {
			return 0, retry.TimeoutError()
		}
	}
}

// queryShardRevision makes one attempt to get the revision from a node.
func (a *Admin) queryShardRevision(r *cluster.Retry, n *cluster.Node, id uint32) (uint64, cluster.Outcome) {
	ctx, cancel := r.AttemptContext()
	defer cancel()
	conn, err := n.Conn(ctx)
	if err != nil {
		return 0, a.client.cluster.RPCOutcome(err)
	}

	resp, err := kvdpb.NewClusterClient(conn).ShardRevision(ctx,
		&kvdpb.ShardRevisionRequest{Header: a.client.cluster.Header(0), Shard: id})
	if err != nil {
		return 0, a.client.cluster.RPCOutcome(err)
	}
	n.ObserveHeader(resp.Header)
	return resp.Revision, cluster.Outcome{}
}

var errNoDigests = errors.New("not a kvd node, or an incompatible version: it cannot compute digests")

// fetchDigest gets the digest of the replica at a revision, for the given slots, or for all if slots is nil.
func (r *ReplicaConsistency) fetchDigest(
	ctx context.Context, c *Client, n *cluster.Node, shard uint32, revision uint64, slots []byte,
) {
	wait := maxCatchUpTime
	if deadline, ok := ctx.Deadline(); ok { // leave the node time to report that it is behind
		wait = min(wait, time.Until(deadline)/2)
	}

	var resp *kvdpb.DigestResponse
	unimplemented := false
	err := c.cluster.QueryWithoutTimeout(ctx, n, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		resp, err = kvdpb.NewClusterClient(conn).Digest(ctx, &kvdpb.DigestRequest{
			Header:   c.cluster.Header(0),
			Shard:    shard,
			Revision: revision,
			WaitMs:   uint32(max(wait, 0).Milliseconds()),
			Slots:    slots,
		})
		unimplemented = status.Code(err) == codes.Unimplemented
		return err
	})

	switch {
	case errors.Is(err, ErrCompacted):
		r.Verdict = VerdictCompacted
		r.Err = err
	case unimplemented:
		r.Err = errNoDigests
	case err != nil:
		r.Err = err
	case resp.Behind:
		r.Verdict = VerdictBehind
		r.AppliedRevision = resp.AppliedRevision
		r.Err = fmt.Errorf("has applied revision %d, but its leader had applied %d", resp.AppliedRevision, revision)
	default:
		n.ObserveHeader(resp.Header)
		r.Verdict = VerdictSame // setVerdicts may change it
		r.Keys = resp.Keys
		r.DataHash = resp.DataHash
		r.Applied = resp.Applied
		r.StateHash = resp.StateHash
		r.AppliedRevision = resp.AppliedRevision
	}
}

// setVerdicts compares the digests, and sets the verdicts of the replicas and of the shard.
func (s *ShardConsistency) setVerdicts() {
	// The data was hashed at a common revision, so it is comparable across all replicas.
	type data struct{ keys, hash uint64 }
	singleGroup := func(*ReplicaConsistency) uint64 { return 0 }
	dataOf := func(r *ReplicaConsistency) data { return data{r.Keys, r.DataHash} }
	markMinority(s.Replicas, singleGroup, dataOf, errDataDiffers)

	// The remaining state is comparable only between replicas at the same log index.
	appliedIndexOf := func(r *ReplicaConsistency) uint64 { return r.Applied }
	stateHashOf := func(r *ReplicaConsistency) uint64 { return r.StateHash }
	markMinority(s.Replicas, appliedIndexOf, stateHashOf, errStateDiffers)

	s.Verdict = VerdictSame
	for _, r := range s.Replicas {
		if slices.Index(verdictsBySeverity, r.Verdict) < slices.Index(verdictsBySeverity, s.Verdict) {
			s.Verdict = r.Verdict
		}
	}
}

// markMinority marks a replica as different unless its value matches the majority of its group. It ignores replicas that
// already have another verdict.
func markMinority[V comparable](
	replicas []ReplicaConsistency, group func(*ReplicaConsistency) uint64, value func(*ReplicaConsistency) V, reason error,
) {
	members := map[uint64]int{}
	type vote struct {
		group uint64
		value V
	}
	votes := map[vote]int{}
	for i := range replicas {
		if r := &replicas[i]; r.Verdict == VerdictSame {
			members[group(r)]++
			votes[vote{group(r), value(r)}]++
		}
	}

	for i := range replicas {
		r := &replicas[i]
		if r.Verdict != VerdictSame {
			continue
		}
		agreeing := votes[vote{group(r), value(r)}]
		if 2*agreeing <= members[group(r)] {
			r.Verdict = VerdictDifferent
			r.Err = reason
		}
	}
}

// ReplicaDigest returns the hash of a shard's data on one node at a revision, waiting a few seconds for the node to apply it.
// The hash should be the same on all nodes, which CheckConsistency verifies.
//
// It requires the operate or backup permission. Errors: ErrCompacted and ErrUnavailable.
func (a *Admin) ReplicaDigest(ctx context.Context, node string, shard uint32, revision uint64) (ReplicaConsistency, error) {
	const op = "digest"
	r := ReplicaConsistency{Node: node}
	if _, err := a.client.cluster.WaitForTable(ctx, a.client.cfg.Timeout); err != nil {
		return r, &Error{Op: op, Err: err}
	}
	n := a.client.cluster.RoutingTable().Nodes[node]
	if n == nil {
		return r, &Error{Op: op, Err: &explainedError{Kind: ErrUnavailable, Message: "the cluster has no node " + node}}
	}

	r.fetchDigest(ctx, a.client, n, shard, revision, nil /* slots */)
	if r.Err != nil {
		return r, &Error{Op: op, Err: r.Err}
	}
	return r, nil
}
