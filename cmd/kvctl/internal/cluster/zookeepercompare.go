package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/mirror"
)

// errZnodesDiffer rejects a copy that has neither --overwrite nor --create-only.
var errZnodesDiffer = errors.New("the copy would destroy data in the destination")

// znodeState is what a copy compares.
type znodeState struct {
	data []byte
	acl  []zk.ACL
	stat *zk.Stat
}

// checkOnlyAdds returns errZnodesDiffer if a copy would change the data or the ACL of a znode. It writes nothing.
func (c *treeCopy) checkOnlyAdds(ctx context.Context) error {
	var differing []string // guarded by c.mu
	err := c.forEachLevel(ctx, func() {}, func(path string) error {
		source, children, err := c.readSource(path)
		if err != nil || source.stat.EphemeralOwner != 0 {
			return err
		}
		_, differs, err := c.compareZnode(path, source)
		if errors.Is(err, zk.ErrNoNode) { // so are its descendants
			return nil
		}
		if err != nil {
			return targetError("compare", rootedPath(c.to, path), err)
		}

		c.mu.Lock()
		defer c.mu.Unlock()
		if differs {
			differing = append(differing, rootedPath(c.to, path))
		}
		c.nextLevel = append(c.nextLevel, children...)
		return nil
	})
	if err != nil || len(differing) == 0 {
		return err
	}
	return fmt.Errorf("nothing was written: %w: it would change the data or ACL of %s, such as %.100q",
		errZnodesDiffer, cli.CountText(len(differing), "znode"), slices.Min(differing))
}

// compareZnode reads a znode of the destination, and reports whether it has anything that source would replace.
func (c *treeCopy) compareZnode(path string, source znodeState) (target znodeState, differs bool, err error) {
	target.acl, _, err = c.to.GetACL(rootedPath(c.to, path))
	if err != nil {
		return target, false, err
	}
	target.data, target.stat, err = c.to.Get(rootedPath(c.to, path))
	if err != nil {
		return target, false, err
	}

	isEmpty := len(target.data) == 0 && target.stat.EphemeralOwner == 0
	isUnusedRoot := path == "" && isEmpty && target.stat.Version == 0 && slices.Equal(target.acl, zk.WorldACL(zk.PermAll))
	if isUnusedRoot {
		return target, false, nil
	}

	// replayVersions writes the data last.
	isBeingReplayed := isEmpty && target.stat.Version > 0 && target.stat.Version < source.stat.Version
	pair := mirror.Pair{
		Want: &client.KeyValue{Value: source.data},
		Have: &client.KeyValue{Value: target.data, Lease: uint64(target.stat.EphemeralOwner)},
	}
	if pair.Destroys() && !isBeingReplayed {
		return target, true, nil
	}

	sameACL, err := c.isCopyOfACL(source.acl, target.acl)
	return target, !sameACL, err
}

// isCopyOfACL reports whether copied is acl, or its workingACL as an interrupted copy has left it.
func (c *treeCopy) isCopyOfACL(acl, copied []zk.ACL) (bool, error) {
	if slices.ContainsFunc(acl, func(entry zk.ACL) bool { return !slices.Contains(copied, entry) }) {
		return false, nil
	}
	added := slices.DeleteFunc(slices.Clone(copied), func(entry zk.ACL) bool { return slices.Contains(acl, entry) })
	if len(added) == 0 {
		return true, nil
	}

	working, err := c.workingACL(acl)
	// The server replaces this entry with the logins of the copy.
	admitsLogins := slices.Contains(working, zk.AuthACL(zk.PermAll)[0])
	isForeign := func(entry zk.ACL) bool {
		isLogin := admitsLogins && entry.Perms == zk.PermAll && entry.Scheme != "world" && entry.Scheme != "ip"
		return !isLogin && !slices.Contains(working, entry)
	}
	return !slices.ContainsFunc(added, isForeign), err
}
