package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// maxConcurrentShards limits the fan-out of forEachShard.
const maxConcurrentShards = 8

var errNoOwner = &explainedError{Kind: ErrUnavailable, Message: "no shard owns the key: try again"}

// retryIfSlotsMoved calls work, which chooses shards by the cluster map, and calls it again if it fails because slots have
// moved.
func (c *Client) retryIfSlotsMoved(ctx context.Context, work func(r *cluster.Retry) error) error {
	r := c.cluster.NewRetry(ctx)
	for {
		err := work(r)
		if !cluster.IsErrSlotsMoved(err) || errors.Is(err, ErrOutcomeUnknown) {
			return err
		}
		if err := r.Restart(err); err != nil {
			return err
		}
	}
}

// withAllShards calls work with the shards that own slots, and calls it again if one of them is removed meanwhile.
func (c *Client) withAllShards(ctx context.Context, work func([]*cluster.Shard) error) error {
	if c.cluster.Closing() {
		return ErrClosed
	}

	return c.retryIfSlotsMoved(ctx, func(*cluster.Retry) error {
		t, err := c.cluster.WaitForTable(ctx, time.Until(c.cluster.Deadline(ctx)))
		if err != nil {
			return err
		}
		return work(t.ShardsWithSlots)
	})
}

// forEachShard calls work for all shards, several at a time. Once work has failed for one shard, stopped returns
// true, and the others should start nothing new. They finish what they have started, because a write that is
// cancelled has an unknown outcome. The error joins all unknown outcomes, or if there are none, it is the first
// error.
func forEachShard(shards []*cluster.Shard, work func(sh *cluster.Shard, stopped func() bool) error) error {
	var mu sync.Mutex // guards failure and unknown
	var failure error
	var unknown shardErrors
	stopped := func() bool {
		mu.Lock()
		defer mu.Unlock()
		return failure != nil
	}

	var wg sync.WaitGroup
	sem := make(chan struct{}, maxConcurrentShards)
	for _, sh := range shards {
		sem <- struct{}{}
		if stopped() {
			break
		}
		wg.Go(func() {
			defer func() { <-sem }()
			err := work(sh, stopped)
			if err == nil {
				return
			}

			mu.Lock()
			defer mu.Unlock()
			if failure == nil {
				failure = err
			}
			if errors.Is(err, ErrOutcomeUnknown) {
				unknown = append(unknown, err)
			}
		})
	}
	wg.Wait()

	if len(unknown) > 0 {
		return unknown
	}
	return failure
}

// shardErrors combines the errors of several shards. Its message omits duplicates.
type shardErrors []error

func (e shardErrors) Error() string {
	var texts []string
	for _, err := range e {
		if text := err.Error(); !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return strings.Join(texts, "\n")
}

func (e shardErrors) Unwrap() []error { return e }

// queryAllLeaders queries the leaders of all shards concurrently, so that an unreachable one does not delay the others.
// The error joins all failures. Each shard responds once, even if another one is removed meanwhile.
func (c *Client) queryAllLeaders(
	ctx context.Context, query func(context.Context, *cluster.Shard, cluster.ShardConn) (*kvdpb.ResponseHeader, error),
) error {
	responded := make(map[uint32]bool)
	return c.withAllShards(ctx, func(shards []*cluster.Shard) error {
		shards = slices.DeleteFunc(slices.Clone(shards), func(sh *cluster.Shard) bool { return responded[sh.ID] })

		var wg sync.WaitGroup
		failures := make([]error, len(shards))
		for i, sh := range shards {
			wg.Go(func() {
				err := c.cluster.QueryLeader(ctx, sh, func(ctx context.Context, conn cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
					return query(ctx, sh, conn)
				})
				if err != nil {
					failures[i] = fmt.Errorf("shard %d: %w", sh.ID, err)
				}
			})
		}
		wg.Wait()

		for i, sh := range shards {
			responded[sh.ID] = failures[i] == nil
		}
		return errors.Join(failures...)
	})
}

// pageFunc requests the next page of a list from a shard's leader.
type pageFunc func(context.Context, cluster.ShardConn) (h *kvdpb.ResponseHeader, more bool, err error)

// listOnLeaders fetches a paginated list from the leaders of all shards, or only from the owner of slotID if that is not
// nil. newPager returns the pageFunc for a shard. If slots move meanwhile, listOnLeaders restarts. It calls begin at each
// start. op names the Trace.
func (c *Client) listOnLeaders(ctx context.Context, op string, slotID *uint16, begin func(), newPager func() pageFunc) (err error) {
	if c.cluster.Closing() {
		return ErrClosed
	}
	ctx, finish := c.cluster.StartTrace(ctx, op, slotID != nil /* oneShard */)
	defer func() { finish(err) }()

	return c.retryIfSlotsMoved(ctx, func(*cluster.Retry) error {
		begin()
		return c.listPages(ctx, slotID, newPager)
	})
}

func (c *Client) listPages(ctx context.Context, slotID *uint16, newPager func() pageFunc) error {
	t, err := c.cluster.WaitForTable(ctx, time.Until(c.cluster.Deadline(ctx)))
	if err != nil {
		return err
	}

	shards := t.ShardsWithSlots
	if slotID != nil {
		if t.Owner(*slotID) == nil {
			return errNoOwner
		}
		shards = []*cluster.Shard{t.Owner(*slotID)}
	}

	return forEachShard(shards, func(sh *cluster.Shard, stopped func() bool) error {
		nextPage := newPager()
		more := true
		for more && !stopped() {
			err := c.cluster.QueryLeader(ctx, sh, func(ctx context.Context, leader cluster.ShardConn) (h *kvdpb.ResponseHeader, err error) {
				h, more, err = nextPage(ctx, leader)
				return h, err
			})
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// shardsFor returns the shards that have keys of the span, for the next attempt at an operation.
func (c *Client) shardsFor(ctx context.Context, r *cluster.Retry, s span) ([]*cluster.Shard, error) {
	t, err := c.tableFor(ctx, r)
	if err != nil {
		return nil, err
	}
	return shardsOfSpan(t, r, s), nil
}

// tableFor returns the routing table for the next attempt at an operation.
func (c *Client) tableFor(ctx context.Context, r *cluster.Retry) (*cluster.RoutingTable, error) {
	t, err := c.cluster.WaitForTable(ctx, time.Until(c.cluster.Deadline(ctx)))
	switch {
	case err != nil:
		return nil, err
	case t.ClusterEra != r.ClusterEra:
		return nil, ErrClusterReplaced
	}
	return t, nil
}

func shardsOfSpan(t *cluster.RoutingTable, r *cluster.Retry, s span) []*cluster.Shard {
	if s.oneSlot {
		if sh := r.ShardFor(t, s.slot); sh != nil {
			return []*cluster.Shard{sh.ForSlot()}
		}
	}
	return t.ShardsWithSlots
}

// byID orders shards by their ids. Clients wait for latches in this order, so that they cannot deadlock.
func byID(a, b *cluster.Shard) int { return cmp.Compare(a.ID, b.ID) }
