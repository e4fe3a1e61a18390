package follow

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// errRolledBack means that the cluster lacks changes that it had before.
var errRolledBack = errors.New("the cluster was rolled back to an earlier state, for example by restoring VM or disk snapshots")

// IsRollback reports whether an error means that the cluster has lost changes, and not just their history.
func IsRollback(err error) bool {
	return errors.Is(err, errRolledBack) || errors.Is(err, client.ErrClusterReplaced)
}

const maxLastChanges = 16

// LastChanges are the last changes of a cluster, the newest at the end, with one change for each key. If the cluster no
// longer has them, it was rolled back.
type LastChanges []LastChange

// LastChange is the last change of a key.
type LastChange struct {
	Key      string
	Revision uint64 // 0: the key was deleted
}

// NewLastChange returns a change of a key.
func NewLastChange(key string, revision uint64, deleted bool) LastChange {
	if deleted {
		revision = 0
	}
	return LastChange{key, revision}
}

// Add appends a change, in place of an earlier one of the same key. If there are too many, it drops the oldest.
func (l *LastChanges) Add(next LastChange) {
	changes := slices.DeleteFunc(*l, func(o LastChange) bool { return o.Key == next.Key })
	for len(changes) >= maxLastChanges {
		// Drop deletions first. They prove little: a cluster that was rolled back may lack the key, too.
		i := max(slices.IndexFunc(changes, func(o LastChange) bool { return o.Revision == 0 }), 0)
		changes = slices.Delete(changes, i, i+1)
	}
	*l = append(changes, next)
}

// FollowedBy returns l with later changes appended. It leaves out the keys of l that were changed again in between.
func (l LastChanges) FollowedBy(later LastChanges, changedAgain map[string]bool) LastChanges {
	l = slices.DeleteFunc(l, func(o LastChange) bool { return changedAgain[o.Key] })
	for _, o := range later {
		l.Add(o)
	}
	return l
}

// checkPresent returns errRolledBack if the cluster lacks one of the changes at a revision. Each must be the last
// change of its key up to that revision.
func (l LastChanges) checkPresent(ctx context.Context, c *client.Client, rev uint64) error {
	if len(l) == 0 {
		return nil
	}

	keys := make([]string, len(l))
	for i, o := range l {
		keys[i] = o.Key
	}
	found, err := c.GetMany(ctx, keys, client.AtRevision(rev))
	if errors.Is(err, client.ErrCompacted) {
		return nil // the check is no longer possible
	}
	if err != nil {
		return err
	}

	for _, o := range l {
		if found.KVs[o.Key].ModRevision != o.Revision {
			return errRolledBack
		}
	}
	return nil
}

func (l LastChanges) clone() LastChanges { return slices.Clone(l) }

// checkRollback returns errRolledBack if the cluster lacks changes that the sink has stored, or has received up to a
// revision. New changes may have pushed all stored ones out of lastReceived, so it checks both.
func (f *Follower) checkRollback(ctx context.Context, to uint64) error {
	return cmp.Or(f.lastStored.checkPresent(ctx, f.client, f.storedUpTo), f.lastReceived.checkPresent(ctx, f.client, to))
}
