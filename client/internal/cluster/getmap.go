package cluster

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// hedgeDelay is how long GetMap waits for a node before it asks the next one, too.
const hedgeDelay = 50 * time.Millisecond

// errStaleMap: the node was removed from the cluster, or is cut off from the other nodes.
var errStaleMap = errors.New("the node has a stale cluster map")

// GetMap returns the whole map as a node has it. It tries nodes until one returns a map that is not older than the
// client's.
func (c *Cluster) GetMap(ctx context.Context) (*kvdpb.GetMapResponse, error) {
	return c.getMap(ctx, wholeMap)
}

// GetNewestMap is like GetMap, but the map includes all changes from before the call. The meta shard needs a majority.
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
		if err := r.awaitNextRound(); err != nil {
			return nil, err
		}
	}
}

// hedgedGetMap asks all nodes, one after another with hedgeDelay between them, and returns the first map. It returns
// nil if no node returned one. The error is that of a node that refused the request for good.
func (r *Retry) hedgedGetMap(query mapQuery) (*kvdpb.GetMapResponse, error) {
	c := r.cluster
	var asking sync.WaitGroup
	defer asking.Wait()
	ctx, cancel := r.AttemptContext()
	defer cancel()
	type response struct {
		resp *kvdpb.GetMapResponse
		err  error
	}
	nodes := c.AllNodes()
	answers := make(chan response, len(nodes))
	ask := func(n *Node) {
		l, err := n.openLink(ctx)
		var resp *kvdpb.GetMapResponse
		if err == nil {
			resp, err = l.getMap(ctx, query)
		}
		if t := c.table.Load(); err == nil && t != nil && resp.Map.GetClusterId() == t.clusterMap.ClusterId && resp.Map.Epoch < t.clusterMap.Epoch {
			err = errStaleMap
		}
		answers <- response{resp, err}
	}
	var refused error
	timedOut := false // a node has not answered in time
	for waiting := 0; len(nodes) > 0 || waiting > 0; {
		var next <-chan time.Time
		if len(nodes) > 0 {
			if n := nodes[0]; !n.avoided() {
				waiting++
				asking.Go(func() { ask(n) })
			}
			nodes = nodes[1:]
			if len(nodes) > 0 {
				next = time.After(hedgeDelay)
			}
		}
		if waiting == 0 {
			continue
		}
		select {
		case a := <-answers:
			waiting--
			if a.err == nil {
				return a.resp, nil
			}
			if r.Ctx.Err() == nil {
				o := c.RPCOutcome(a.err)
				r.LastErr = o.Err
				if o.Decision == Final && o.NodeErr != nil {
					refused = o.Err
				}
			}
			timedOut = timedOut || ctx.Err() != nil
		case <-next:
		}
	}
	if timedOut {
		r.attemptsWithoutResponse++ // doubles the next timeout
	}
	return nil, refused
}
