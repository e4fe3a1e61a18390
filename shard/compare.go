package shard

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/transport"
	"github.com/kvd-io/kvd/store"
)

const (
	// scrubsPerComparison is the time between two comparisons of a shard's replicas, in multiples of Config.ScrubInterval.
	scrubsPerComparison = 24
	// compareStepBytes is the size of the keys and values that one step compares.
	compareStepBytes = 1 << 20
	// compareStepTimeout limits one step. Replicas that are further behind are not compared.
	compareStepTimeout = 10 * time.Second
	// comparePauseFactor is the pause after a step, as a multiple of the time that reading its keys takes.
	comparePauseFactor = 64

	differManual = "docs/operations/troubleshooting.md#replicas-differ"
)

// comparer compares the replicas of the shards that this node leads. That finds what no checksum can: data that was wrong
// when it was written, for example because of faulty memory.
//
// Each step compares a small range of keys at the current revision, so a comparison of any length retains no history. A
// replica that differs from a majority of the voters twice in a row is corrupt.
type comparer struct {
	node *Node

	mu        sync.Mutex      // guards differing
	differing map[uint32]bool // shards whose replicas differed without a majority in their last comparison
}

// run compares replicas until ctx is done. The shards take turns by the time of day, so that neither restarts nor leader
// changes postpone a comparison.
func (c *comparer) run(ctx context.Context) {
	interval := c.node.cfg.ScrubInterval
	currentTurn := func() int64 { return time.Now().UnixNano() / int64(interval) }

	turn := currentTurn()
	for notify.Pause(ctx, interval-time.Duration(time.Now().UnixNano())%interval) == nil {
		// Catch up on the turns that a long comparison has taken.
		now := currentTurn()
		turn = min(max(turn, now-scrubsPerComparison), now)
		for turn < now {
			turn++
			c.takeTurn(ctx, turn%scrubsPerComparison)
		}
	}
}

func (c *comparer) takeTurn(ctx context.Context, turn int64) {
	hasTurn := func(shard uint32) bool { return int64(shard%scrubsPerComparison) == turn }
	previous := slices.DeleteFunc(c.differingShards(), func(shard uint32) bool { return !hasTurn(shard) })

	differing := make(map[uint32]bool)
	for _, r := range c.node.replicas.all() {
		if !hasTurn(r.ID()) || !r.IsLeader() || len(r.Group().Configuration().Members) < 2 {
			continue
		}

		unresolved, err := c.compare(ctx, r)
		if unresolved {
			differing[r.ID()] = true
			c.node.logger.Error("replicas differ, and no majority agrees; see "+differManual, "shard", r.ID())
		}
		if err != nil && ctx.Err() == nil {
			c.node.logger.Info("could not compare the replicas", "shard", r.ID(), "error", err)
		}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	for _, shard := range previous {
		delete(c.differing, shard)
	}
	maps.Copy(c.differing, differing)
}

// differingShards returns the shards whose replicas differ without a majority, in ascending order.
func (c *comparer) differingShards() []uint32 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Sorted(maps.Keys(c.differing))
}

// compare compares the replicas of a shard up to their first difference. unresolved is set if no majority agrees there.
func (c *comparer) compare(ctx context.Context, r *Replica) (unresolved bool, err error) {
	stateVote, err := c.confirmedVote(ctx, r, nil /* keys */)
	if err != nil || stateVote.differs {
		return c.settle(ctx, r, stateVote), err
	}

	for start, more := []byte(nil), true; more; {
		began := time.Now()
		page, err := r.Store().Range(ctx, store.RangeOptions{Start: start, MaxBytes: compareStepBytes})
		if err != nil {
			return false, err
		}
		pause := comparePauseFactor * time.Since(began)

		keys := &keyRange{start: start}
		if page.More {
			keys.end = page.Next
		}
		keysVote, err := c.confirmedVote(ctx, r, keys)
		if err != nil || keysVote.differs {
			return c.settle(ctx, r, keysVote), err
		}

		start, more = page.Next, page.More
		if err := notify.Pause(ctx, pause); err != nil {
			return false, err
		}
	}
	return false, nil
}

// keyRange is [start, end). An empty end is the end of the key space.
type keyRange struct{ start, end []byte }

// vote is the result of comparing one hash among the replicas.
type vote struct {
	differs  bool
	majority []string        // nodes of the voters that agree, if they are a majority
	outvoted []peerIntegrity // replicas that differ from that majority
}

// confirmedVote is takeVote, but reports a difference only if a second vote has the same result.
func (c *comparer) confirmedVote(ctx context.Context, r *Replica, keys *keyRange) (vote, error) {
	first, err := c.takeVote(ctx, r, keys)
	if err != nil || !first.differs {
		return vote{}, err
	}

	second, err := c.takeVote(ctx, r, keys)
	sameNode := func(a, b peerIntegrity) bool { return a.node == b.node }
	if err != nil || !slices.EqualFunc(first.outvoted, second.outvoted, sameNode) {
		return vote{}, err
	}
	return second, nil
}

// takeVote compares a range of keys at the current revision or, if keys is nil, the state without versions.
func (c *comparer) takeVote(ctx context.Context, r *Replica, keys *keyRange) (vote, error) {
	ctx, cancel := context.WithTimeout(ctx, compareStepTimeout)
	defer cancel()
	if err := r.Linearize(ctx); err != nil {
		return vote{}, err
	}

	req := new(peerpb.CompareRequest)
	if keys != nil {
		req = &peerpb.CompareRequest{Revision: r.Store().Revision(), Start: keys.start, End: keys.end}
	}
	voters := r.Group().Voters()
	var nodes []string
	for _, m := range r.Group().Configuration().Members {
		if c.node.alive(m.ID.Node) && !slices.Contains(nodes, m.ID.Node) {
			nodes = append(nodes, m.ID.Node)
		}
	}

	peers := c.node.integrity.callAll(ctx, nodes, &peerpb.IntegrityRequest{
		Shard: r.ID(),
		Op:    &peerpb.IntegrityRequest_Compare{Compare: req},
	})
	return countVotes(peers, voters), nil
}

// countVotes compares the hashes of the verified replicas. Only those with the same basis are comparable.
func countVotes(peers []peerIntegrity, voters []member.ID) (v vote) {
	peers = slices.DeleteFunc(peers, func(p peerIntegrity) bool { return !p.isVerified() })
	for _, peer := range peers {
		var agreeing []string
		var differing []peerIntegrity
		for _, other := range peers {
			switch {
			case other.Basis != peer.Basis:
			case other.Hash != peer.Hash:
				differing = append(differing, other)
			case slices.Contains(voters, member.ID{Node: other.node, Number: other.Number}):
				agreeing = append(agreeing, other.node)
			}
		}

		v.differs = v.differs || len(differing) > 0
		if 2*len(agreeing) > len(voters) {
			v.majority = agreeing
			v.outvoted = differing
		}
	}
	return v
}

// settle tells the outvoted replicas that they are corrupt. It returns true if replicas differ, but none is outvoted.
func (c *comparer) settle(ctx context.Context, r *Replica, v vote) (unresolved bool) {
	ctx, cancel := context.WithTimeout(ctx, compareStepTimeout)
	defer cancel()

	reason := fmt.Sprintf("it differs from the replicas on %s", strings.Join(v.majority, " and "))
	for _, peer := range v.outvoted {
		c.node.logger.Error("a replica differs from the majority, and will be repaired", "shard", r.ID(), "peer", peer.node)
		outvoted := &peerpb.Outvoted{Number: peer.Number, Reason: reason}
		req := &peerpb.IntegrityRequest{Shard: r.ID(), Op: &peerpb.IntegrityRequest_Outvoted{Outvoted: outvoted}}
		if _, err := c.node.integrity.call(ctx, (*transport.Transport).Call, peer.node, req); err != nil {
			c.node.logger.Warn("failed to stop a replica that differs", "shard", r.ID(), "peer", peer.node, "error", err)
		}
	}
	return v.differs && len(v.outvoted) == 0
}

// hashForComparison computes this replica's response to a request.
func hashForComparison(ctx context.Context, r *Replica, req *peerpb.CompareRequest) (basis, hash uint64, err error) {
	if req.Revision == 0 {
		index, hash := r.FSM().StateHash()
		return index, hash, nil
	}
	if err := r.AwaitRevision(ctx, req.Revision); err != nil {
		return 0, 0, err
	}
	return r.FSM().RangeHash(ctx, req.Revision, req.Start, req.End)
}
