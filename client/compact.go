package client

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Compaction selects the history to drop. The zero value drops all of it.
type Compaction struct {
	// Before is the oldest revision that can still be read afterwards.
	Before uint64
	// Keep is the age up to which history is kept, if Before is 0.
	Keep time.Duration
}

// Compact discards the MVCC history of all shards on all replicas, keeping the current version of each key. It returns
// the oldest revision that can still be read. Nodes also compact automatically after the retention period, which is ten
// minutes by default.
//
// Errors: ErrInvalid if both fields are set, ErrUnavailable, ErrClusterReplaced and ErrClosed. After an
// error, some shards may have been compacted. It is safe to retry.
func (a *Admin) Compact(ctx context.Context, compaction Compaction) (oldest uint64, err error) {
	oldest, err = a.compact(ctx, compaction)
	if err != nil {
		return 0, &Error{Op: "compact", Err: err}
	}
	return oldest, nil
}

func (a *Admin) compact(ctx context.Context, compaction Compaction) (oldest uint64, err error) {
	bothSet := compaction.Before != 0 && compaction.Keep != 0
	if compaction.Keep < 0 || bothSet {
		return 0, &explainedError{Kind: ErrInvalid, Message: "specify a revision or a non-negative retention period"}
	}

	err = a.client.withAllShards(ctx, func(shards []*cluster.Shard) (err error) {
		oldest, err = a.compactShards(ctx, shards, compaction)
		return err
	})
	return oldest, err
}

func (a *Admin) compactShards(ctx context.Context, shards []*cluster.Shard, compaction Compaction) (oldest uint64, err error) {
	var mu sync.Mutex // guards oldest
	err = forEachShard(shards, func(sh *cluster.Shard, _ func() bool) error {
		return a.client.cluster.QueryLeader(ctx, sh, func(ctx context.Context, conn cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
			resp, err := conn.KV.Compact(ctx, &kvdpb.CompactRequest{
				Header:   conn.Header,
				Revision: compaction.Before,
				KeepMs:   uint64(compaction.Keep.Milliseconds()),
			})

			mu.Lock()
			defer mu.Unlock()
			oldest = max(oldest, resp.GetOldest())
			return resp.GetHeader(), err
		})
	})
	return oldest, err
}

// clusterWideError adjusts the error of a cross-shard read. A *CompactedError comes from a single shard, but the caller
// needs the oldest revision that is readable on all of them.
func (c *Client) clusterWideError(ctx context.Context, sp span, err error) error {
	var compacted *CompactedError
	err = c.withOldestRevision(err)
	if errors.Is(err, ErrClusterReplaced) || !errors.As(err, &compacted) {
		return err
	}

	shards, mapErr := c.shardsFor(ctx, c.cluster.NewRetry(ctx), sp)
	if mapErr != nil || len(shards) == 1 {
		return err
	}

	// Compacting before revision 1 is a no-op that returns the oldest revision.
	oldest, _ := c.Admin().compactShards(ctx, shards, Compaction{Before: 1})
	return &CompactedError{Oldest: max(compacted.Oldest, oldest)}
}
