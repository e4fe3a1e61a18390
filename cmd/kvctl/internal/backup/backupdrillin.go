package backup

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// drillCleanupTimeout bounds how long a drill may take to delete its keys.
const drillCleanupTimeout = 10 * time.Minute

// withEmptyCluster runs do with a client of the named context's cluster, and deletes the keys there afterwards. It rejects
// a cluster that has keys, and the cluster that the backup was taken from.
func withEmptyCluster(
	ctx context.Context, a *cli.App, name, sourceCluster string, do func(context.Context, *client.Client) error,
) error {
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

	existing, err := c.Count(ctx)
	if err != nil {
		return fmt.Errorf("%w; if a restore or a drill in %s was interrupted, "+
			"finish it with 'kvctl --context %s backup restore DIR --with-leased'", err, name, name)
	}
	if existing.Count > 0 {
		return fmt.Errorf("%w: %s has %s, but a drill requires an empty cluster",
			client.ErrRefused, name, cli.CountText(existing.Count, "key"))
	}

	err = do(ctx, c)
	if errors.Is(err, client.ErrRefused) {
		return err // the cluster was not changed
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), drillCleanupTimeout)
	defer cancel()
	cleanupErr := c.Admin().FinishRestore(ctx) // a failed restore leaves the cluster closed for other clients
	if cleanupErr == nil {
		_, cleanupErr = c.DeleteAll(ctx)
	}
	if cleanupErr != nil {
		return errors.Join(err, fmt.Errorf("failed to delete the restored keys from %s: %w", name, cleanupErr))
	}
	a.PrintNotice(name + " has been cleaned up")
	return err
}
