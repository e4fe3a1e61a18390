package jsonapi

import (
	"context"
	"slices"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/revision/pointintime"
)

// WatchEnd returns the revision at which a watch with these options ends, so that it can be resumed with the same end. The options
// must not include a start. The cluster determines the present, because its revisions may be ahead of any clock.
func WatchEnd(ctx context.Context, c *client.Client, until pointintime.Point, opts []client.WatchOption) (revision uint64, err error) {
	if until.Form != pointintime.Now {
		return until.Last, nil
	}
	for update, err := range c.Watch(ctx, append(slices.Clip(opts), client.UntilRevision(0))...) {
		if err != nil {
			return 0, err
		}
		revision = update.Revision
	}
	return revision, nil
}
