package archive

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/client"
)

// ErrNewerHistory rejects a restore into a cluster whose keys were all deleted, because its history may have the only copy of
// writes after the restore point. The error also matches client.ErrRefused.
var ErrNewerHistory = errors.New("the restore would discard the cluster's history, which has newer writes")

// checkHistory returns an error that matches client.ErrRefused if the cluster has data, or its history has a write after a
// revision. Closing a shard discards its history, so this has to come first.
func checkHistory(ctx context.Context, c *client.Client, revision uint64, o RestoreOptions) error {
	if o.DiscardHistory || o.Initial { // a cluster that awaits a restore has never accepted a write
		return nil
	}
	if closed, err := c.Admin().CheckRestore(ctx); closed || err != nil {
		return err
	}

	kv, err := findWriteAfter(ctx, c, revision)
	if err != nil {
		return fmt.Errorf("check the cluster's history for newer writes: %w", err)
	}
	if kv.Key == "" {
		return nil
	}
	return fmt.Errorf("%w: %w, such as %.100q at %s", client.ErrRefused, ErrNewerHistory, kv.Key, formatMillis(kv.ModRevision))
}

// findWriteAfter returns a version in the cluster's history that was written after a revision, or the zero KeyValue.
func findWriteAfter(ctx context.Context, c *client.Client, revision uint64) (client.KeyValue, error) {
	// Each attempt starts at a later revision than the previous one, so it ends at the present.
	for oldest := revision; ; {
		kv, err := searchHistory(ctx, c, oldest, revision)
		var compacted *client.CompactedError
		if !errors.As(err, &compacted) || compacted.Oldest <= oldest {
			return kv, err
		}
		oldest = compacted.Oldest
	}
}

// searchHistory is findWriteAfter for the history since the revision oldest.
func searchHistory(ctx context.Context, c *client.Client, oldest, revision uint64) (client.KeyValue, error) {
	now, err := c.Internal().CurrentRevision(ctx)
	if err != nil || now <= oldest {
		return client.KeyValue{}, err
	}

	// Compaction keeps the versions that were current at the oldest revision, however long ago they were written.
	if oldest > revision {
		for kv, err := range c.Range(ctx, client.IncludeReserved(), client.AtRevision(oldest), client.KeysOnly()) {
			if err != nil || kv.ModRevision > revision {
				return kv, err
			}
		}
	}

	var progress client.ProgressRequester
	progress.UpTo(now)
	puts := c.Watch(ctx, client.IncludeReserved(), client.FromRevision(oldest+1), client.PutsOnly(), client.WithProgressRequester(&progress))
	for update, err := range puts {
		if len(update.Events) > 0 {
			return update.Events[0].KV, nil
		}
		if err != nil || update.Revision >= now {
			return client.KeyValue{}, err
		}
	}
	return client.KeyValue{}, ctx.Err()
}
