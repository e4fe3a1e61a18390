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

// lockCall is a long-running RPC to node n, the leader of a lock's shard.
type lockCall func(ctx context.Context, n *cluster.Node, lock kvdpb.LockClient, h *kvdpb.Header) (done bool, err error)

// callLockLeader is awaitOnLeader for a lock.
func (c *Client) callLockLeader(ctx context.Context, name string, call lockCall) error {
	if err := checkKeyValue(name, nil /* value */); err != nil {
		return err
	}
	return c.awaitOnLeader(ctx, slot.Of([]byte(name)), nil, /* pinned */
		func(ctx context.Context, n *cluster.Node, conn *grpc.ClientConn, h *kvdpb.Header) (bool, error) {
			return call(ctx, n, kvdpb.NewLockClient(conn), h)
		})
}

// longCall is a long-running RPC to node n, the leader of a shard.
type longCall func(ctx context.Context, n *cluster.Node, conn *grpc.ClientConn, h *kvdpb.Header) (done bool, err error)

// awaitOnLeader makes a long-running call to the leader of pinned or, if that is nil, of a slot's shard. If the leader changes or
// fails, it retries at the next one, until the call is done or fails permanently.
func (c *Client) awaitOnLeader(ctx context.Context, slotID uint16, pinned *cluster.Shard, call longCall) error {
	if c.cluster.Closing() {
		return ErrClosed
	}

	ctx, cancel := context.WithCancel(c.cluster.WithUser(ctx))
	defer cancel()
	detachFromClient := context.AfterFunc(c.cluster.Context(), cancel)
	defer detachFromClient()

	var retry *cluster.Retry
	era := c.cluster.Era()
	var attemptStart time.Time
	for {
		// Reset the backoff for the first attempt, and after a long-lived one.
		if time.Since(attemptStart) > cluster.WaitCheckInterval {
			retry = c.cluster.NewRetryUntil(ctx, time.Now().Add(MaxLeaseTTL)) // effectively until ctx is done
			retry.ClusterEra = era
			retry.NoConnectTimeout = true
		}
		attemptStart = time.Now()
		sh, rep, err := retry.Route(slotID, pinned)
		if err != nil {
			return err
		}

		done := false
		err = c.waits.Run(ctx, sh, rep, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			done, err = call(ctx, rep.Node, conn, c.cluster.Header(sh.ID))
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

		outcome := c.cluster.RPCOutcome(err)
		if outcome.Decision == cluster.MaybeExecutedFinal || outcome.Decision == cluster.Final {
			return outcome.Err
		}
		if err := retry.BackOff(sh, rep, outcome); err != nil {
			return err
		}
	}
}
