package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/go-zookeeper/zk"
	"golang.org/x/sync/errgroup"
)

// maxConcurrentCopies is how many znodes are copied at a time.
const maxConcurrentCopies = 64

// anyZnodeVersion makes a ZooKeeper write unconditional.
const anyZnodeVersion = -1

// treeCopy copies a tree of znodes through the ZooKeeper protocol, in two passes:
//
//  1. copyZnode creates the znodes level by level, so that parents exist before their children. Each gets its ACL and
//     an entry for the copy: see workingACL.
//  2. finishZnode sets the real ACLs, versions and sequence counters. The counters have to wait for this pass, because
//     creating a child advances its parent's sequence counter.
//
// Unless a flag says what to do with znodes that differ, checkOnlyAdds comes first. No progress is stored: a rerun visits the
// whole tree again.
type treeCopy struct {
	from, to   *zkTree
	ownACL     copierACL
	overwrites bool        // znodes that differ are replaced
	createOnly bool        // znodes that differ are kept
	maxReplay  uint32      // see replayCounters
	mustReplay atomic.Bool // the target has rejected countersScheme

	mu        sync.Mutex // guards the fields below
	result    copyResult
	nextLevel []string // children of the znodes that were copied last
	followUps []followUp
}

// copyResult is the result of a copy in JSON output.
type copyResult struct {
	Znodes       int               `json:"znodes"`
	Ephemeral    int               `json:"ephemeral"`     // skipped
	Kept         int               `json:"kept,omitzero"` // differ, and were not written because of --create-only
	NotPreserved []counterMismatch `json:"not_preserved,omitempty"`
}

// followUp is the work that remains for a znode once its children exist.
type followUp struct {
	path     string
	counters znodeCounters
	acl      []zk.ACL
	hasACL   bool // the destination znode already has acl
}

// run copies the tree, calling progress periodically.
func (c *treeCopy) run(ctx context.Context, progress func()) error {
	if !c.overwrites && !c.createOnly {
		if err := c.checkOnlyAdds(ctx); err != nil {
			return err
		}
	}
	if err := c.forEachLevel(ctx, progress, c.copyZnode); err != nil {
		return err
	}

	err := forEachConcurrently(ctx, c.followUps, progress, c.finishZnode)
	slices.SortStableFunc(c.result.NotPreserved, func(a, b counterMismatch) int { return strings.Compare(a.Path, b.Path) })
	return err
}

// forEachLevel walks a tree breadth-first. visit adds the children to be visited to c.nextLevel.
func (c *treeCopy) forEachLevel(ctx context.Context, progress func(), visit func(path string) error) error {
	level := []string{""} // the root
	for len(level) > 0 {
		if err := forEachConcurrently(ctx, level, progress, visit); err != nil {
			return err
		}
		level = c.nextLevel
		c.nextLevel = nil
	}
	return nil
}

// copiedZnodes returns how many znodes were copied so far.
func (c *treeCopy) copiedZnodes() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.result.Znodes
}

// forEachConcurrently calls do for all elements, up to maxConcurrentCopies at a time, and stops after an error.
func forEachConcurrently[T any](ctx context.Context, items []T, progress func(), do func(T) error) error {
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentCopies)
	for i, item := range items {
		if groupCtx.Err() != nil {
			break
		}
		group.Go(func() error { return do(item) })
		if (i+1)%maxConcurrentCopies == 0 {
			progress()
		}
	}

	if err := cmp.Or(group.Wait(), ctx.Err()); err != nil {
		return err
	}
	progress()
	return nil
}

// copyZnode copies a znode without its children. The path is relative to the roots of the trees.
func (c *treeCopy) copyZnode(path string) error {
	source, children, err := c.readSource(path)
	if err != nil {
		return err
	}
	if source.stat.EphemeralOwner != 0 {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.result.Ephemeral++
		return nil
	}

	pending, kept, err := c.writeZnode(path, source)
	if err != nil {
		return targetError("write", rootedPath(c.to, path), err)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if kept {
		c.result.Kept++
	} else {
		c.result.Znodes++
	}
	if pending != nil {
		c.followUps = append(c.followUps, *pending)
	}
	c.nextLevel = append(c.nextLevel, children...)
	return nil
}

// readSource returns a znode of the source, and the relative paths of its children. For an ephemeral one, it omits the ACL.
func (c *treeCopy) readSource(path string) (znode znodeState, children []string, err error) {
	source := rootedPath(c.from, path)
	znode.data, znode.stat, err = c.from.Get(source)
	if err != nil {
		return znode, nil, fmt.Errorf("read %s: %w", source, err)
	}
	if znode.stat.EphemeralOwner != 0 {
		return znode, nil, nil
	}

	znode.acl, err = c.readSourceACL(source)
	if err != nil {
		return znode, nil, err
	}
	names, stat, err := c.from.Children(source)
	if err != nil {
		return znode, nil, fmt.Errorf("list %s: %w", source, err)
	}

	znode.stat = stat
	for _, name := range names {
		if child := path + "/" + name; rootedPath(c.from, child) != "/zookeeper" { // skip the servers' internal subtree
			children = append(children, child)
		}
	}
	return znode, children, nil
}

// writeZnode creates or updates a znode, unless it is kept because of --create-only. pending is nil if no work remains.
func (c *treeCopy) writeZnode(path string, source znodeState) (pending *followUp, kept bool, err error) {
	working, err := c.workingACL(source.acl)
	if err != nil {
		return nil, false, err
	}
	pending = &followUp{
		path:     rootedPath(c.to, path),
		counters: countersOf(source.stat),
		acl:      source.acl,
		hasACL:   slices.Equal(source.acl, working),
	}

	_, err = c.to.Create(pending.path, source.data, zk.FlagPersistent, working)
	switch {
	case errors.Is(err, zk.ErrInvalidACL) && slices.Contains(working, zk.AuthACL(zk.PermAll)[0]):
		return nil, false, fmt.Errorf("%w: its scheme is not supported, or %w", err, errNoCopyIdentity)
	case err == nil && pending.hasACL && pending.counters == (znodeCounters{}):
		return nil, false, nil
	case !errors.Is(err, zk.ErrNodeExists):
		return pending, false, err
	}

	// Compare again, because a client may have written the znode since checkOnlyAdds.
	version := int32(anyZnodeVersion)
	if !c.overwrites {
		target, differs, err := c.compareZnode(path, source)
		switch {
		case err != nil:
			return nil, false, err
		case differs && c.createOnly:
			return raiseSequence(pending, target), true, nil
		case differs:
			return nil, false, errZnodesDiffer
		}
		version = target.stat.Version
	}
	pending.hasACL, err = c.overwrite(pending.path, source.data, version, source.acl, working)
	return pending, false, err
}

// raiseSequence returns what remains of a followUp for a znode that is kept, or nil. The znode must not reissue the names of the
// sequential children that are copied.
func raiseSequence(f *followUp, target znodeState) *followUp {
	counters := countersOf(target.stat)
	if counters.sequence >= f.counters.sequence {
		return nil
	}
	counters.sequence = f.counters.sequence
	return &followUp{path: f.path, counters: counters, acl: target.acl, hasACL: true}
}

// targetError describes a failed operation on a znode of the destination.
func targetError(verb, path string, err error) error {
	if errors.Is(err, zk.ErrNoAuth) {
		return fmt.Errorf("%s %s: %w: if an earlier run has completed it or its parent, --to-logins needs credentials that its ACL admits",
			verb, path, err)
	}
	return fmt.Errorf("%s %s: %w", verb, path, err)
}

// readSourceACL returns the ACL of a source znode. It fails if the server has redacted it.
func (c *treeCopy) readSourceACL(path string) ([]zk.ACL, error) {
	acl, _, err := c.from.GetACL(path)
	if err != nil {
		return nil, fmt.Errorf("read the ACL of %s: %w", path, err)
	}

	// Servers replace digest hashes with "x" for clients that lack the ADMIN permission.
	isRedacted := func(a zk.ACL) bool { return a.Scheme == "digest" && strings.HasSuffix(a.ID, ":x") }
	if slices.ContainsFunc(acl, isRedacted) {
		return nil, fmt.Errorf("read the ACL of %s: %w: reading digest hashes requires the ADMIN permission", path, zk.ErrNoAuth)
	}
	return acl, nil
}

// workingACL returns the ACL that a znode has until the copy has finished it. It gives other clients exactly what acl does.
func (c *treeCopy) workingACL(acl []zk.ACL) ([]zk.ACL, error) {
	if slices.Contains(acl, zk.WorldACL(zk.PermAll)[0]) {
		return acl, nil
	}
	own, err := c.ownACL()
	return slices.Concat(acl, own), err
}

// overwrite sets the data of an existing znode if it has the given version. Before that, it changes the ACL, because an earlier
// copy may have set one that forbids writes and new children. It skips writes that change nothing, because they would raise the
// versions above those of the source. It reports whether the znode has acl afterwards.
func (c *treeCopy) overwrite(path string, data []byte, version int32, acl, working []zk.ACL) (hasACL bool, err error) {
	current, _, err := c.to.GetACL(path)
	if err != nil {
		return false, err
	}
	old, _, readErr := c.to.Get(path)
	differs := readErr != nil || !bytes.Equal(old, data)

	if !slices.Equal(current, working) {
		// The old ACL must not apply to the new data, nor the new ACL to the old data.
		next := working
		if differs {
			next, err = c.ownACL()
			if err != nil {
				return false, err
			}
		}
		_, err := c.to.SetACL(path, next, anyZnodeVersion)
		lacksAdmin := errors.Is(err, zk.ErrNoAuth) && slices.Equal(current, acl) // an earlier copy has set acl
		if err != nil && !lacksAdmin {
			return false, err
		}
		if err == nil {
			current = next
		}
	}

	if readErr != nil {
		old, _, err = c.to.Get(path)
	}
	if err == nil && !bytes.Equal(old, data) {
		_, err = c.to.Set(path, data, version)
	}
	return slices.Equal(current, acl), err
}

// rootedPath returns the full path of a znode in a tree.
func rootedPath(t *zkTree, path string) string {
	if t.root+path == "" {
		return "/"
	}
	return t.root + path
}
