package cluster

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/go-zookeeper/zk"
)

// Applications derive IDs from a znode's version and from the numbers of its sequential children, so a copy must not reset
// these counters. The ZooKeeper protocol has no request that sets them. To give a new, childless znode version 3, ACL
// version 0 and sequence counter 7:
//
//   - kvd accepts a SetACL request with the extra entry kvd-counters:3,0,7.
//   - ZooKeeper rejects that entry, so the increments are replayed: the znode is written three times, and a child is created
//     and deleted seven times. The ACL version is not replayed.

const (
	// countersScheme is the ACL scheme by which kvd sets the counters of a znode in one write: see docs/internals/formats.md.
	countersScheme = "kvd-counters"
	// defaultMaxReplay is the default of --max-replay.
	defaultMaxReplay = 1_000_000
	// maxReplayRequestBytes bounds a multi that raises a counter, and its response. Servers accept 1 MiB.
	maxReplayRequestBytes = 512 << 10
	// replayOverheadBytes is the size of one step of such a multi without its paths, in the request or in the response.
	replayOverheadBytes = 100
)

// Values of counterMismatch.Counter.
const (
	counterVersion    = "version"
	counterACLVersion = "acl_version"
	counterSequence   = "sequence"
)

// errCountersTooLow is the result of a copy after which applications could reuse versions or sequence numbers.
var errCountersTooLow = errors.New("versions or sequence counters at the destination are too low, so applications may reuse IDs")

// znodeCounters holds the znode counters that applications rely on. They are unsigned because they wrap around.
type znodeCounters struct {
	version, aclVersion uint32
	sequence            uint32 // number of the next sequential child
}

func countersOf(stat *zk.Stat) znodeCounters {
	// Servers report Cversion as 2*sequence - NumChildren, which overflows int32 once sequence reaches 2^30.
	sequence := uint32(stat.Cversion+stat.NumChildren) / 2
	return znodeCounters{version: uint32(stat.Version), aclVersion: uint32(stat.Aversion), sequence: sequence}
}

// counterMismatch is a counter that differs between a znode and its copy.
type counterMismatch struct {
	Path    string `json:"path"` // the path of the copied znode
	Counter string `json:"counter"`
	Source  uint32 `json:"source"`
	Copy    uint32 `json:"copy"`
}

// allowsReuse reports whether the destination would reissue a number that the source has already used.
func (m counterMismatch) allowsReuse() bool {
	return m.Counter != counterACLVersion && m.Copy < m.Source
}

func compareCounters(path string, source, copied znodeCounters) []counterMismatch {
	counters := []counterMismatch{
		{path, counterVersion, source.version, copied.version},
		{path, counterSequence, source.sequence, copied.sequence},
		{path, counterACLVersion, source.aclVersion, copied.aclVersion},
	}
	return slices.DeleteFunc(counters, func(m counterMismatch) bool { return m.Source == m.Copy })
}

// finishZnode sets a znode's counters and ACL, and records any counters that still differ from the source.
func (c *treeCopy) finishZnode(f followUp) error {
	stat, err := c.setCounters(f)
	if errors.Is(err, errors.ErrUnsupported) {
		stat, err = c.replayCounters(f)
	}
	if err != nil {
		return fmt.Errorf("set the ACL and the counters of %s: %w", f.path, err)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.result.NotPreserved = append(c.result.NotPreserved, compareCounters(f.path, f.counters, countersOf(stat))...)
	return nil
}

// setCounters sets a znode's counters and ACL in a single write. It returns errors.ErrUnsupported if the target is
// ZooKeeper, or if the znode's ACL cannot be changed.
func (c *treeCopy) setCounters(f followUp) (*zk.Stat, error) {
	if c.mustReplay.Load() {
		return nil, errors.ErrUnsupported
	}

	counters := zk.ACL{
		Scheme: countersScheme,
		ID:     fmt.Sprintf("%d,%d,%d", f.counters.version, f.counters.aclVersion, f.counters.sequence),
	}
	stat, err := c.to.SetACL(f.path, append(slices.Clip(f.acl), counters), anyZnodeVersion)
	switch {
	case errors.Is(err, zk.ErrInvalidACL): // if f.acl itself is invalid, replayCounters reports that
		c.mustReplay.Store(true)
		return nil, errors.ErrUnsupported
	case errors.Is(err, zk.ErrNoAuth):
		return nil, errors.ErrUnsupported
	}
	return stat, err
}

// replayCounters is the fallback for setCounters, and issues one write per counter increment. It skips a counter that
// needs more than maxReplay increments, or whose writes are denied by an ACL from an earlier copy.
func (c *treeCopy) replayCounters(f followUp) (*zk.Stat, error) {
	data, stat, err := c.to.Get(f.path)
	if err != nil {
		return nil, err
	}

	current := countersOf(stat)
	err = c.replayVersions(f.path, data, c.replaySteps(current.version, f.counters.version))
	if err != nil && !errors.Is(err, zk.ErrNoAuth) {
		return nil, err
	}

	// Creating and deleting a child advances the sequence counter by one.
	child := strings.TrimSuffix(f.path, "/") + "/kvctl-sequence"
	create := &zk.CreateRequest{Path: child, Acl: zk.WorldACL(zk.PermAll)}
	remove := &zk.DeleteRequest{Path: child, Version: anyZnodeVersion}
	err = c.replay(c.replaySteps(current.sequence, f.counters.sequence), 2*len(child), create, remove)
	if err != nil && !errors.Is(err, zk.ErrNoAuth) {
		return nil, err
	}

	if !f.hasACL {
		return c.to.SetACL(f.path, f.acl, anyZnodeVersion)
	}
	_, stat, err = c.to.Exists(f.path)
	return stat, err
}

// replaySteps returns the number of increments from current to want, or 0 if want is out of reach.
func (c *treeCopy) replaySteps(current, want uint32) uint32 {
	if want < current || want-current > c.maxReplay {
		return 0
	}
	return want - current
}

// replayVersions raises a znode's version by steps. Only the last write carries the data, which may be large.
func (c *treeCopy) replayVersions(path string, data []byte, steps uint32) error {
	if steps == 0 {
		return nil
	}
	if err := c.replay(steps-1, len(path), &zk.SetDataRequest{Path: path, Version: anyZnodeVersion}); err != nil {
		return err
	}
	_, err := c.to.Set(path, data, anyZnodeVersion)
	return err
}

// replay repeats the operations in step the given number of times. pathBytes is the combined length of their paths.
func (c *treeCopy) replay(steps uint32, pathBytes int, step ...any) error {
	perRequest := uint32(max(1, maxReplayRequestBytes/(pathBytes+replayOverheadBytes)))
	for steps > 0 {
		n := min(steps, perRequest)
		if _, err := c.to.Multi(slices.Repeat(step, int(n))...); err != nil {
			return err
		}
		steps -= n
	}
	return nil
}
