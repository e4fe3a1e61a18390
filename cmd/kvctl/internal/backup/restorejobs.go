package backup

import (
	"context"
	"fmt"
	"iter"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/queue"
)

// This file has what a prefix restore does with the queues whose names begin with its prefix.

// oldQueueKeys yields the keys that these queues had at the restore point. Only timers have an expiry.
func (f *prefixFlags) oldQueueKeys() iter.Seq2[keyfile.Entry, error] {
	set := cli.QueueSet(f.prefix)
	return func(yield func(keyfile.Entry, error) bool) {
		if f.readQueues == nil {
			return
		}
		for _, prefix := range set.KeyPrefixes() {
			for version, err := range f.readQueues(prefix) {
				if err != nil {
					yield(keyfile.Entry{}, err)
					return
				}
				if _, ok := set.QueueOf(version.Key); ok && !yield(entryOf(version), nil) {
					return
				}
			}
		}
	}
}

func entryOf(version *line.KeyVersion) keyfile.Entry {
	entry := keyfile.Entry{Key: version.Key, Value: version.Value}
	if version.Expiry != nil {
		entry.Expires = version.Expiry.At
	}
	return entry
}

// isLoadedAsJob reports whether a key belongs to the loader of the jobs, even if the prefix and --internal select it too.
func (f *prefixFlags) isLoadedAsJob(key string) bool {
	if !f.queues.Include {
		return false
	}
	_, ok := cli.QueueSet(f.prefix).QueueOf(key)
	return ok
}

// countLeftOut counts the queues that the restore point has and the restore does not select, and says so.
func (f *prefixFlags) countLeftOut(a *cli.App) int {
	found := make(map[queue.Prefix]bool)
	var failure error
	for e, err := range f.oldQueueKeys() {
		failure = err
		isRestored := strings.HasPrefix(e.Key, f.prefix) && selects(f.prefix, e.Key, f.internal)
		if owner, ok := cli.QueueOf(e.Key); ok && !isRestored {
			found[owner] = true
		}
	}
	a.NoteLeftOut(cli.QueueSet(f.prefix), len(found), failure)
	return len(found)
}

// planJobs returns the loader for --queues. With --delete, it purges the queues, but only after it has read all saved jobs.
func (f *prefixFlags) planJobs(ctx context.Context, a *cli.App, c *client.Client, beforeWrite func()) (*jobLoader, error) {
	set := cli.QueueSet(f.prefix)
	if err := set.RequireAll(ctx, c); err != nil {
		return nil, err
	}
	jobs := &jobLoader{
		app:        a,
		client:     c,
		requeue:    f.requeue || f.withDeletes,
		dryRun:     f.dryRun,
		ignoreLive: f.dryRun && f.withDeletes,
	}
	for e, err := range f.oldQueueKeys() {
		if err != nil {
			return nil, err
		}
		owner, _ := cli.QueueOf(e.Key)
		if err := jobs.scan(owner, e); err != nil {
			return nil, err
		}
	}

	if f.withDeletes {
		beforeWrite()
		deleted, err := purgeQueues(ctx, c, set, f.dryRun)
		if err != nil {
			return nil, fmt.Errorf("purge the queues: %w", err)
		}
		jobs.result.Deleted = deleted
	}

	first, err := c.RangePage(ctx, client.Prefix(f.prefix), client.KeysOnly(), client.Limit(1))
	if err != nil {
		return nil, err
	}
	return jobs, jobs.plan(ctx, len(first.KVs) > 0)
}

// purgeQueues deletes queues, or only counts their jobs.
func purgeQueues(ctx context.Context, c *client.Client, set cli.QueueSet, dryRun bool) (jobs int, _ error) {
	if !dryRun {
		deleted, err := set.Delete(ctx, c)
		return deleted.Jobs, err
	}
	for kv, err := range set.Keys(ctx, c, client.KeysOnly()) {
		if err != nil {
			return 0, err
		}
		if isJob(kv.Key) {
			jobs++
		}
	}
	return jobs, nil
}
