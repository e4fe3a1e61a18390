package follow

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// errRolledBack means that the cluster has lost changes that it previously reported.
var errRolledBack = errors.New("the cluster was rolled back to an earlier state, for example by restoring VM or disk snapshots")

// IsRollback reports whether an error means that the cluster has lost changes, and not just their history.
func IsRollback(err error) bool {
	return errors.Is(err, errRolledBack) || errors.Is(err, client.ErrClusterReplaced)
}

const maxLastChanges = 16

// LastChanges holds a cluster's most recent changes, oldest first and at most one per key. If any of them disappears from
// the cluster, it was rolled back.
type LastChanges []LastChange

// LastChange is the last change of a key.
type LastChange struct {
	Key      string
	Revision uint64 // 0 if the key was deleted
}

// NewLastChange returns a change of a key.
func NewLastChange(key string, revision uint64, deleted bool) LastChange {
	if deleted {
		revision = 0
	}
	return LastChange{key, revision}
}

// Add appends a change, replacing any earlier change to the same key. A full list evicts an old entry.
func (l *LastChanges) Add(next LastChange) {
	changes := slices.DeleteFunc(*l, func(c LastChange) bool { return c.Key == next.Key })
	for len(changes) >= maxLastChanges {
		// Drop deletions first. They prove little: a cluster that was rolled back may lack the key, too.
		firstDeletion := slices.IndexFunc(changes, func(c LastChange) bool { return c.Revision == 0 })
		i := max(firstDeletion, 0)
		changes = slices.Delete(changes, i, i+1)
	}
	*l = append(changes, next)
}

// FollowedBy returns l with later appended, omitting the keys in l that were modified in between.
func (l LastChanges) FollowedBy(later LastChanges, changedAgain map[string]bool) LastChanges {
	l = slices.DeleteFunc(l, func(c LastChange) bool { return changedAgain[c.Key] })
	for _, change := range later {
		l.Add(change)
	}
	return l
}

// CheckPresent fails if the cluster lacks one of the changes at a revision (see IsRollback). Each must be the last
// change of its key up to that revision.
func (l LastChanges) CheckPresent(ctx context.Context, c *client.Client, rev uint64) error {
	if len(l) == 0 {
		return nil
	}

	keys := make([]string, len(l))
	for i, change := range l {
		keys[i] = change.Key
	}
	found, err := c.GetMany(ctx, keys, client.AtRevision(rev))
	if errors.Is(err, client.ErrCompacted) {
		return nil // the check is no longer possible
	}
	if err != nil {
		return err
	}

	for _, change := range l {
		if found.KVs[change.Key].ModRevision != change.Revision {
			return errRolledBack
		}
	}
	return nil
}

// CheckKeyCount fails if the cluster has another number of keys at a revision than it once had (see IsRollback). Unlike
// CheckPresent, it detects undone deletions without knowing their keys.
func CheckKeyCount(ctx context.Context, c *client.Client, rev, want uint64) error {
	counted, err := c.Count(ctx, client.IncludeReserved(), client.AtRevision(rev))
	switch {
	case errors.Is(err, client.ErrCompacted):
		return nil // the check is no longer possible
	case err != nil:
		return err
	case counted.Count != want:
		return errRolledBack
	}
	return nil
}

func (l LastChanges) clone() LastChanges { return slices.Clone(l) }

// checkRollback returns errRolledBack if the cluster lacks changes that the sink has stored, or has received up to a
// revision. New changes may have pushed all stored ones out of lastReceived, so it checks both.
func (f *Follower) checkRollback(ctx context.Context, to uint64) error {
	storedErr := f.lastStored.CheckPresent(ctx, f.client, f.storedUpTo)
	receivedErr := f.lastReceived.CheckPresent(ctx, f.client, to)
	return cmp.Or(storedErr, receivedErr)
}
