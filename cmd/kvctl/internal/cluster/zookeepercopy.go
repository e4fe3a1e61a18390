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
// No progress is stored. A rerun visits the whole tree again, and overwrites the znodes that exist.
type treeCopy struct {
	from, to   *zkTree
	ownACL     copierACL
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
	Ephemeral    int               `json:"ephemeral"` // skipped
	NotPreserved []counterMismatch `json:"not_preserved,omitempty"`
}

// followUp is the work that remains for a znode once its children exist.
type followUp struct {
	path     string
	counters znodeCounters
	acl      []zk.ACL
	hasACL   bool // the destination znode already has acl
}

// run copies the tree breadth-first, calling progress periodically.
func (c *treeCopy) run(ctx context.Context, progress func()) error {
	level := []string{""} // the root
	for len(level) > 0 {
		if err := forEachConcurrently(ctx, level, progress, c.copyZnode); err != nil {
			return err
		}
		level = c.nextLevel
		c.nextLevel = nil
	}

	err := forEachConcurrently(ctx, c.followUps, progress, c.finishZnode)
	slices.SortStableFunc(c.result.NotPreserved, func(a, b counterMismatch) int { return strings.Compare(a.Path, b.Path) })
	return err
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
	source := rootedPath(c.from, path)
	target := rootedPath(c.to, path)
	data, stat, err := c.from.Get(source)
	if err != nil {
		return fmt.Errorf("read %s: %w", source, err)
	}
	if stat.EphemeralOwner != 0 {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.result.Ephemeral++
		return nil
	}

	acl, err := c.readSourceACL(source)
	if err != nil {
		return err
	}
	children, stat, err := c.from.Children(source)
	if err != nil {
		return fmt.Errorf("list %s: %w", source, err)
	}

	working, err := c.workingACL(acl)
	if err != nil {
		return fmt.Errorf("write %s: %w", target, err)
	}
	pending := followUp{
		path:     target,
		counters: countersOf(stat),
		acl:      acl,
		hasACL:   slices.Equal(acl, working),
	}
	_, err = c.to.Create(target, data, zk.FlagPersistent, working)
	existed := errors.Is(err, zk.ErrNodeExists)
	if existed {
		pending.hasACL, err = c.overwrite(target, data, acl, working)
	}
	if errors.Is(err, zk.ErrInvalidACL) && slices.Contains(working, zk.AuthACL(zk.PermAll)[0]) {
		err = fmt.Errorf("%w: its scheme is not supported, or %w", err, errNoCopyIdentity)
	}
	if errors.Is(err, zk.ErrNoAuth) {
		return fmt.Errorf("write %s: %w: if an earlier run has completed it or its parent, --to-logins needs credentials that its ACL admits",
			target, err)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", target, err)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.result.Znodes++
	needsFollowUp := existed || !pending.hasACL || pending.counters != (znodeCounters{})
	if needsFollowUp {
		c.followUps = append(c.followUps, pending)
	}
	for _, name := range children {
		if child := path + "/" + name; rootedPath(c.from, child) != "/zookeeper" { // skip the servers' internal subtree
			c.nextLevel = append(c.nextLevel, child)
		}
	}
	return nil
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

// overwrite sets the data of an existing znode. Before that, it changes the ACL, because an earlier copy may have set one that
// forbids writes and new children. It skips writes that change nothing, because they would raise the versions above those
// of the source. It reports whether the znode has acl afterwards.
func (c *treeCopy) overwrite(path string, data []byte, acl, working []zk.ACL) (hasACL bool, err error) {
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
		_, err = c.to.Set(path, data, anyZnodeVersion)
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
