package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/follow"
)

// drillCleanupKeys is how many keys a drill deletes in one transaction.
const drillCleanupKeys = 1000

// withEmptyCluster runs restore with a client of the named context's cluster, and undoes it afterwards. It rejects a cluster
// that has keys, and the cluster that the backup was taken from.
func withEmptyCluster(ctx context.Context, a *cli.App, name, sourceCluster string, restore restoreFunc) error {
	cfg, err := a.ContextConfig(name)
	if err != nil {
		return err
	}
	c, err := client.New(cfg)
	if err != nil {
		return &cli.TargetError{Err: err}
	}
	defer func() { _ = c.Close() }()

	clusterMap, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return err
	}
	if strings.HasPrefix(sourceCluster, clusterMap.ClusterID) {
		return fmt.Errorf("%w: the backup was taken from %s: specify a different cluster", client.ErrRefused, name)
	}

	existing, err := c.Count(ctx, client.IncludeReserved())
	if err != nil {
		return fmt.Errorf("%w; if a restore or a drill in %s was interrupted, "+
			"finish it with 'kvctl --context %s backup restore DIR --keys-only'", err, name, name)
	}
	if existing.Count > 0 {
		return fmt.Errorf("%w: %s has %s, but a drill requires an empty cluster",
			client.ErrRefused, name, cli.CountText(existing.Count, "key"))
	}

	var leases []uint64
	result, err := restore(ctx, c, func(lease uint64) { leases = append(leases, lease) })
	if errors.Is(err, client.ErrRefused) || errors.Is(err, archive.ErrUnprotected) || result.Unchanged {
		return err // the cluster was not changed
	}

	// Each request has the client's timeout.
	if undoErr := undoRestore(context.WithoutCancel(ctx), c, result, leases); undoErr != nil {
		return errors.Join(err, fmt.Errorf("failed to delete the restored keys from %s: %w", name, undoErr))
	}
	a.PrintNotice(name + " has been cleaned up")
	return err
}

// undoRestore opens the cluster, and deletes what a restore has added, even if it failed. It keeps the keys that other clients
// have written, whose revisions are above the restored one.
func undoRestore(ctx context.Context, c *client.Client, result archive.RestoreResult, leases []uint64) error {
	importBegan := result.Revision != 0
	if !importBegan {
		// Any keys belong to another client, which may have closed the cluster for a restore of its own.
		if hasKeys, err := archive.HasKeys(ctx, c); err != nil || hasKeys {
			return err
		}
		return c.Admin().FinishRestore(ctx)
	}
	if err := c.Admin().FinishRestore(ctx); err != nil {
		return err
	}

	// Keys that were attached to leases have new revisions, and are deleted with them.
	err := follow.ForEach(leases, func(_ int, lease uint64) error {
		if err := c.Revoke(ctx, lease); !errors.Is(err, client.ErrLeaseNotFound) {
			return err
		}
		return nil
	})
	if err != nil {
		return err
	}

	for start := ""; ; {
		page, err := c.RangePage(ctx, client.From(start), client.IncludeReserved(), client.KeysOnly(), client.Limit(drillCleanupKeys))
		if err != nil {
			return err
		}
		if len(page.KVs) == 0 {
			// The next drill would take the history of this one for newer data.
			_, err := c.Admin().Compact(ctx, client.Compaction{Before: page.Revision})
			return err
		}
		start = page.KVs[len(page.KVs)-1].Key + "\x00"

		restored := slices.DeleteFunc(page.KVs, func(kv client.KeyValue) bool { return kv.ModRevision > result.Revision })
		if err := deleteUnchanged(ctx, c, restored); err != nil {
			return err
		}
	}
}

// deleteUnchanged deletes the keys that still have the given revisions. If one transaction cannot delete them all, because a key
// has changed or they belong to different APIs, it splits them in half.
func deleteUnchanged(ctx context.Context, c *client.Client, kvs []client.KeyValue) error {
	if len(kvs) == 0 {
		return nil
	}

	var txn client.Txn
	for _, kv := range kvs {
		txn.If = append(txn.If, client.IfModRevision(kv.Key, client.Equal, kv.ModRevision))
		txn.Then = append(txn.Then, client.OpDelete(kv.Key))
	}
	res, err := c.Txn(ctx, txn)
	needsSplit := (err == nil && !res.Succeeded) || errors.Is(err, client.ErrInvalid)
	if !needsSplit || len(kvs) == 1 {
		return err
	}

	half := len(kvs) / 2
	if err := deleteUnchanged(ctx, c, kvs[:half]); err != nil {
		return err
	}
	return deleteUnchanged(ctx, c, kvs[half:])
}
