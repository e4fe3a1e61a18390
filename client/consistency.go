package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// maxCatchUpTime is how long a replica may take to catch up with its leader.
	maxCatchUpTime = 10 * time.Second
	// maxCompareAttempts is how often a shard is compared if history is compacted or replicas move meanwhile. Each
	// comparison is at a newer revision.
	maxCompareAttempts = 3
)

// Verdict is the result of CheckConsistency for a replica. The verdict of a shard is the worst one of its replicas.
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

// verdictsBySeverity has the verdicts in order, the worst first.
var verdictsBySeverity = []Verdict{VerdictDifferent, VerdictUnreachable, VerdictCompacted, VerdictBehind, VerdictSame}

// ShardConsistency is the result of CheckConsistency for a shard.
type ShardConsistency struct {
	Shard uint32 // 0: the meta shard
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

// wasRemoved reports whether the shard was removed during the check. Requests that name no slot get errWrongShard for no
// other reason.
func (s *ShardConsistency) wasRemoved() bool {
	return errors.Is(s.Err, errWrongShard) ||
		slices.ContainsFunc(s.Replicas, func(r ReplicaConsistency) bool { return errors.Is(r.Err, errWrongShard) })
}

// checkShard compares the replicas of a shard, and tries again if history was compacted or replicas have moved
// meanwhile.
func (a *Admin) checkShard(ctx context.Context, id uint32, replicas []string, unreachable map[string]error) ShardConsistency {
	for attempt := 1; ; attempt++ {
		s := a.compareShard(ctx, id, replicas, unreachable)
		moved := false
		if s.Verdict == VerdictUnreachable {
			current := a.currentReplicas(ctx, id)
			moved, replicas = len(current) > 0 && !slices.Equal(current, replicas), current
		}
		worthRetrying := s.Verdict == VerdictCompacted || moved
		if !worthRetrying || attempt == maxCompareAttempts || ctx.Err() != nil {
			return s
		}
	}
}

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
	s := ShardConsistency{Shard: id, Replicas: make([]ReplicaConsistency, len(replicas))}
	for i, node := range replicas {
		s.Replicas[i] = ReplicaConsistency{Node: node, Verdict: VerdictUnreachable}
	}

	reachable := slices.DeleteFunc(slices.Clone(replicas), func(node string) bool { return unreachable[node] != nil })
	s.Revision, s.Err = a.fetchShardRevision(ctx, id, append(reachable, replicas...))
	if s.Err != nil {
		s.Verdict = VerdictUnreachable
		for i := range s.Replicas {
			s.Replicas[i].Err = errNotCompared
		}
		return s
	}

	errs := a.queryByName(replicas, func(i int, n *cluster.Node) error {
		r := &s.Replicas[i]
		if err := unreachable[r.Node]; err != nil {
			return err
		}
		r.fetchDigest(ctx, a.client, n, id, s.Revision, nil)
		return r.Err
	})
	for i, err := range errs {
		s.Replicas[i].Err = err
		if errors.Is(err, cluster.ErrNotSent) || errors.Is(err, cluster.ErrNoResponse) {
			unreachable[replicas[i]] = err
		}
	}

	s.setVerdicts()
	return s
}

// fetchShardRevision returns the revision that a shard's leader has applied. It queries the replicas in turn until the
// leader responds, because the cluster map does not name the leader of the meta shard.
func (a *Admin) fetchShardRevision(ctx context.Context, id uint32, replicas []string) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, a.client.cfg.Timeout)
	defer cancel()

	r := a.client.cluster.NewRetry(ctx)
	var next *cluster.Node
	for turn := 0; ; turn++ {
		n := next
		if t := a.client.cluster.RoutingTable(); n == nil && len(replicas) > 0 {
			n = t.Nodes[replicas[turn%len(replicas)]]
		}

		o := cluster.Outcome{Decision: cluster.RetryLater, Err: errNoAddress}
		if n != nil {
			var revision uint64
			revision, o = a.queryShardRevision(r, n, id)
			if o.Err == nil {
				return revision, nil
			}
		}

		if o.Decision == cluster.Final || o.Decision == cluster.MaybeExecutedFinal || errors.Is(o.Err, errWrongShard) {
			return 0, o.Err
		}
		r.LastErr, next = o.Err, a.client.cluster.LeaderFromError(o.NodeErr)
		if notify.Pause(ctx, r.NextPause()) != nil {
			return 0, r.TimeoutError()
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

// fetchDigest gets the digest of the replica at a revision, for the given slots, or for all if slots is nil.
func (r *ReplicaConsistency) fetchDigest(ctx context.Context, c *Client, n *cluster.Node, shard uint32, revision uint64, slots []byte) {
	wait := maxCatchUpTime
	if deadline, ok := ctx.Deadline(); ok { // the node needs time to say that it is behind
		wait = min(wait, time.Until(deadline)/2)
	}

	var resp *kvdpb.DigestResponse
	err := c.cluster.QueryWithoutTimeout(ctx, n, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		resp, err = kvdpb.NewClusterClient(conn).Digest(ctx, &kvdpb.DigestRequest{
			Header:   c.cluster.Header(0),
			Shard:    shard,
			Revision: revision,
			WaitMs:   uint32(max(wait, 0).Milliseconds()),
			Slots:    slots,
		})
		return err
	})

	switch {
	case errors.Is(err, ErrCompacted):
		r.Verdict, r.Err = VerdictCompacted, err
	case err != nil:
		r.Err = err
	case resp.Behind:
		r.Verdict, r.AppliedRevision = VerdictBehind, resp.AppliedRevision
		r.Err = fmt.Errorf("has applied revision %d, but its leader had applied %d", resp.AppliedRevision, revision)
	default:
		n.ObserveHeader(resp.Header)
		r.Verdict = VerdictSame // setVerdicts may change it
		r.Keys, r.DataHash = resp.Keys, resp.DataHash
		r.Applied = resp.Applied
		r.StateHash = resp.StateHash
		r.AppliedRevision = resp.AppliedRevision
	}
}

// setVerdicts compares the digests, and sets the verdicts of the replicas and of the shard.
func (s *ShardConsistency) setVerdicts() {
	type data struct{ keys, hash uint64 }
	markMinority(s.Replicas, func(*ReplicaConsistency) uint64 { return 0 },
		func(r *ReplicaConsistency) data { return data{r.Keys, r.DataHash} }, errDataDiffers)
	markMinority(s.Replicas, func(r *ReplicaConsistency) uint64 { return r.Applied },
		func(r *ReplicaConsistency) uint64 { return r.StateHash }, errStateDiffers)
	s.Verdict = VerdictSame
	for _, r := range s.Replicas {
		if slices.Index(verdictsBySeverity, r.Verdict) < slices.Index(verdictsBySeverity, s.Verdict) {
			s.Verdict = r.Verdict
		}
	}
}

// markMinority marks a replica as different unless it has the value of most replicas in its group. It ignores
// replicas that already have another verdict.
func markMinority[V comparable](replicas []ReplicaConsistency, group func(*ReplicaConsistency) uint64, value func(*ReplicaConsistency) V, reason error) {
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
		if r.Verdict == VerdictSame && 2*votes[vote{group(r), value(r)}] <= members[group(r)] {
			r.Verdict, r.Err = VerdictDifferent, reason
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
	r.fetchDigest(ctx, a.client, n, shard, revision, nil)
	if r.Err != nil {
		return r, &Error{Op: op, Err: r.Err}
	}
	return r, nil
}
