package client

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// lockCall is a long RPC to the leader of a lock's shard, at node n.
type lockCall func(ctx context.Context, n *cluster.Node, lock kvdpb.LockClient, h *kvdpb.Header) (done bool, err error)

// callLockLeader makes a long-running call to the leader of a lock's shard. If the leader changes or fails, it retries at
// the next one, until the call is done or fails permanently.
func (c *Client) callLockLeader(ctx context.Context, name string, call lockCall) error {
	if err := checkKeyValue(name, nil); err != nil {
		return err
	}
	if c.cluster.Closing() {
		return ErrClosed
	}

	ctx, cancel := context.WithCancel(c.cluster.WithUser(ctx))
	defer cancel()
	defer context.AfterFunc(c.cluster.Context(), cancel)()

	var r *cluster.Retry
	era := c.cluster.ReplacementCount()
	for began := (time.Time{}); ; {
		if time.Since(began) > cluster.WaitCheckInterval { // a call that lasted for a while gets new retries
			r = c.cluster.NewRetryUntil(ctx, time.Now().Add(MaxLeaseTTL)) // effectively until ctx is done
			r.ClusterEra, r.NoConnectTimeout = era, true
		}
		began = time.Now()
		sh, rep, err := r.Route(slot.Of([]byte(name)), nil)
		if err != nil {
			return err
		}

		done := false
		err = c.waits.Run(ctx, sh, rep, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			done, err = call(ctx, rep.Node, kvdpb.NewLockClient(conn), c.cluster.Header(sh.ID))
			return err
		})
		switch {
		case done:
			return nil
		case c.cluster.Closing():
			return ErrClosed
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case errors.Is(err, cluster.ErrWaitInterrupted):
			continue
		}

		o := c.cluster.RPCOutcome(err)
		if o.Decision == cluster.MaybeExecutedFinal || o.Decision == cluster.Final {
			return o.Err
		}
		if err := r.BackOff(sh, rep, o); err != nil {
			return err
		}
	}
}
