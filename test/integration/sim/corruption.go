package sim

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/replica"
	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

// corruptedReplica is a replica whose data file a fault has changed.
type corruptedReplica struct {
	node         string
	shard        uint32
	earlierFiles int // how many files of the shard the node had moved aside before
}

func (c *Cluster) dataFile(node string, id uint32) string {
	return replica.StorePath(c.dataDir(node), id)
}

// corruptFiles returns the data files of a shard that a node has moved aside.
func (c *Cluster) corruptFiles(node string, id uint32) []string {
	files, _ := filepath.Glob(filepath.Join(c.dataDir(node), fmt.Sprintf("corrupt-shard-%d-*.db", id))) // the pattern is valid
	return files
}

// countCorruptions returns how many faults have hit the files of a node.
func (c *Cluster) countCorruptions(node string) int {
	return len(slices.DeleteFunc(slices.Clone(c.corrupted), func(r corruptedReplica) bool { return r.node != node }))
}

// hasMap reports whether a node runs and has received the cluster map.
func (c *Cluster) hasMap(node string) bool { return c.nodes[node] != nil && c.nodes[node].Map() != nil }

// canRepair reports whether a running node could repair its replica of a shard: no earlier corruption of the shard is still
// undetected, and a majority would remain intact. A minority may be too far behind; see TestIntactReplicaTooFarBehind.
func (c *Cluster) canRepair(node string, id uint32) bool {
	if !c.hasMap(node) {
		return false
	}

	undetected := func(r corruptedReplica) bool {
		return r.shard == id && len(c.corruptFiles(r.node, id)) <= r.earlierFiles
	}
	voters := meta.NewMap(c.nodes[node].Map()).Replicas(id)
	intact := slices.DeleteFunc(slices.Clone(voters), func(voter string) bool { return voter == node || c.awaitsRepair(voter, id) })
	isRedundant := 2*len(intact) > len(voters) && slices.Contains(voters, node)
	return isRedundant && !slices.ContainsFunc(c.corrupted, undetected)
}

// awaitsRepair reports whether a node has moved its data file of a shard aside, and has no new one yet.
func (c *Cluster) awaitsRepair(node string, id uint32) bool {
	_, err := os.Stat(c.dataFile(node, id))
	return err != nil && len(c.corruptFiles(node, id)) > 0
}

// chooseReplica returns a random replica that its node could repair.
func (c *Cluster) chooseReplica(node string) (corruptedReplica, error) {
	if !c.hasMap(node) {
		return corruptedReplica{}, schedule.ErrNoEffect
	}

	ids := []uint32{shard.MetaShard}
	for _, s := range c.nodes[node].Map().Shards {
		ids = append(ids, s.Id)
	}
	ids = slices.DeleteFunc(ids, func(id uint32) bool { return !c.canRepair(node, id) })
	if len(ids) == 0 {
		return corruptedReplica{}, schedule.ErrNoEffect
	}
	return corruptedReplica{node: node, shard: ids[c.cfg.Rand.IntN(len(ids))]}, nil
}

// corruptFile applies a function of package corrupt to a replica's data file, which may have been deleted since it was chosen.
func (c *Cluster) corruptFile(r corruptedReplica, change func(path string) error) error {
	r.earlierFiles = len(c.corruptFiles(r.node, r.shard))
	err := change(c.dataFile(r.node, r.shard))
	if errors.Is(err, corrupt.ErrNoPage) || errors.Is(err, os.ErrNotExist) {
		return schedule.ErrNoEffect
	}
	c.corrupted = append(c.corrupted, r)
	return err
}

// loseWrite crashes a node at the end of the fault, and undoes one of the writes to a data file since its beginning.
func (c *Cluster) loseWrite(node string) (end func() error, err error) {
	r, err := c.chooseReplica(node)
	if err != nil {
		return nil, err
	}
	before, err := corrupt.Read(c.dataFile(node, r.shard))
	if err != nil {
		return nil, schedule.ErrNoEffect // the file is being replaced
	}

	return func() error {
		if !c.canRepair(node, r.shard) {
			return schedule.ErrNoEffect
		}
		c.Crash(node)
		defer c.StartNode(node)
		return c.corruptFile(r, func(path string) error { return corrupt.LoseWrite(path, before, c.cfg.Rand) })
	}, nil
}

// flipBit corrupts a data file of a running node in a way that only the scrub notices.
func (c *Cluster) flipBit(node string) error {
	r, err := c.chooseReplica(node)
	if err != nil {
		return err
	}
	return c.corruptFile(r, corrupt.FlipUnusedBit)
}
