package cluster

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// hedgeDelay is how long GetMap waits for a node before it also queries the next one.
const hedgeDelay = 50 * time.Millisecond

// errStaleMap means that the node was removed from the cluster, or is partitioned from the other nodes.
var errStaleMap = errors.New("the node has a stale cluster map")

// GetMap fetches the full cluster map. It tries nodes until one returns a map at least as recent as the client's.
func (c *Cluster) GetMap(ctx context.Context) (*kvdpb.GetMapResponse, error) {
	return c.getMap(ctx, wholeMap)
}

// GetNewestMap is like GetMap, but linearizable. It requires a quorum of the meta shard.
func (c *Cluster) GetNewestMap(ctx context.Context) (*kvdpb.GetMapResponse, error) {
	return c.getMap(ctx, newestMap)
}

func (c *Cluster) getMap(ctx context.Context, query mapQuery) (*kvdpb.GetMapResponse, error) {
	if c.closing.Load() {
		return nil, ErrClosed
	}
	r := c.NewRetry(ctx)
	if _, err := c.WaitForTable(ctx, r.TimeLeft()); err != nil {
		return nil, err
	}

	for {
		if resp, err := r.hedgedGetMap(query); resp != nil || err != nil {
			return resp, err
		}
		if err := r.awaitNextPass(); err != nil {
			return nil, err
		}
	}
}

// hedgedGetMap queries all nodes, staggered by hedgeDelay, and returns the first map. If no node returns one, it returns
// nil, along with a node's non-retryable error if there was one.
func (r *Retry) hedgedGetMap(query mapQuery) (*kvdpb.GetMapResponse, error) {
	c := r.cluster
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := r.AttemptContext()
	defer cancel()

	type response struct {
		resp *kvdpb.GetMapResponse
		err  error
	}
	nodes := c.AllNodes()
	responses := make(chan response, len(nodes))
	queryNode := func(n *Node) {
		resp, err := n.getCurrentMap(ctx, query)
		responses <- response{resp, err}
	}

	var rejection error
	timedOut := false // a node did not respond in time
	inFlight := 0
	for len(nodes) > 0 || inFlight > 0 {
		var hedge <-chan time.Time
		if len(nodes) > 0 {
			if n := nodes[0]; !n.avoided() {
				inFlight++
				wg.Go(func() { queryNode(n) })
			}
			nodes = nodes[1:]
			if len(nodes) > 0 {
				hedge = time.After(hedgeDelay)
			}
		}
		if inFlight == 0 {
			continue
		}

		select {
		case result := <-responses:
			inFlight--
			if result.err == nil {
				return result.resp, nil
			}
			if r.Ctx.Err() == nil {
				outcome := c.RPCOutcome(result.err)
				r.LastErr = outcome.Err
				if outcome.Decision == Final && outcome.NodeErr != nil {
					rejection = outcome.Err
				}
			}
			timedOut = timedOut || ctx.Err() != nil
		case <-hedge:
		}
	}

	if timedOut {
		r.attemptsWithoutResponse++ // doubles the next timeout
	}
	return nil, rejection
}

// getCurrentMap fetches and applies the node's map. It fails with errStaleMap if that is older than the client's.
func (n *Node) getCurrentMap(ctx context.Context, query mapQuery) (*kvdpb.GetMapResponse, error) {
	l, err := n.openLink(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := l.getMap(ctx, query)
	if err != nil {
		return nil, err
	}

	t := n.cluster.table.Load()
	sameCluster := t != nil && resp.Map.GetClusterId() == t.clusterMap.ClusterId
	if sameCluster && resp.Map.Epoch < t.clusterMap.Epoch {
		return nil, errStaleMap
	}
	return resp, nil
}
