package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/schedule"
)

const (
	// callTimeout is short, because no fault begins during a call.
	callTimeout = 2 * time.Second
	// HealAfter is the shortest time after which a cluster replaces unreachable nodes.
	HealAfter = 10 * time.Second
)

// Operator changes the members of a cluster. It must not be used concurrently.
type Operator struct {
	client           *client.Client
	wipedNodes       []string // nodes that have lost their disks, and perhaps still lack data
	deadNodes        []string // nodes that never come back, and are still members
	removalsToCancel []string // nodes whose removal still has to be cancelled
}

// New returns an operator that uses the given client.
func New(c *client.Client) *Operator { return &Operator{client: c} }

// AllowWipe returns nil if the cluster can afford that a node loses its disk now: every shard has all its voters, with
// complete data. ready returns nil if a node is ready.
func (o *Operator) AllowWipe(node string, ready func(ctx context.Context, node string) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for _, earlier := range o.wipedNodes {
		if err := ready(ctx, earlier); err != nil {
			return fmt.Errorf("%w: %s has not restored its replicas: %w", schedule.ErrNoEffect, earlier, err)
		}
	}
	if err := check.Placement(ctx, o.client, o.deadNodes...); err != nil {
		return fmt.Errorf("%w: %w", schedule.ErrNoEffect, err)
	}
	o.wipedNodes = []string{node}
	return nil
}

// SetHealAfter makes the cluster replace nodes that are unreachable for HealAfter.
func (o *Operator) SetHealAfter(ctx context.Context) error {
	_, _, err := o.client.Admin().SetPolicy(ctx, client.PolicyChange{HealAfter: new(HealAfter)}, false)
	return err
}

// AllowDeath is like AllowWipe, for a node that never comes back. The remaining nodes must suffice for all replicas.
func (o *Operator) AllowDeath(node string, ready func(ctx context.Context, node string) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	m, err := o.client.Admin().Members(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", schedule.ErrNoEffect, err)
	}
	if left := len(m.Nodes) - len(o.deadNodes) - 1; left < check.ReplicasPerShard {
		return fmt.Errorf("%w: %d nodes would be left", schedule.ErrNoEffect, left)
	}
	if err := o.AllowWipe(node, ready); err != nil {
		return err
	}
	o.wipedNodes, o.deadNodes = nil, append(o.deadNodes, node)
	return nil
}

// AwaitHealed waits until the cluster has replaced the replicas of the dead nodes by itself.
func (o *Operator) AwaitHealed(ctx context.Context) error {
	for {
		err := check.Placement(ctx, o.client, o.deadNodes...)
		if err == nil {
			return nil
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return err
		}
	}
}

// RemoveDead removes the dead nodes after their replicas have been replaced.
func (o *Operator) RemoveDead(ctx context.Context) error {
	if len(o.deadNodes) == 0 {
		return nil
	}
	if err := o.AwaitHealed(ctx); err != nil {
		return err
	}
	_, err := o.client.Admin().SetNodeState(ctx, client.NodeDecommissioned, false, o.deadNodes...)
	return err
}

// Remove starts to remove a node. It returns schedule.ErrNoEffect if the cluster rejects the request.
func (o *Operator) Remove(node string) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	if _, err := o.client.Admin().SetNodeState(ctx, client.NodeDecommissioned, false, node); errors.Is(err, client.ErrRefused) {
		return fmt.Errorf("%w: %w", schedule.ErrNoEffect, err)
	}
	return nil // after any other error, the change may have started
}

// IsRemoved reports whether a node is no longer a member. If no node responds, it returns false.
func (o *Operator) IsRemoved(node string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	m, err := o.client.Admin().Members(ctx)
	return err == nil && !slices.ContainsFunc(m.Nodes, func(n client.Member) bool { return n.ID == node })
}

// CancelRemoval cancels the removal of a node, or brings it back. If that fails, RetryCancellations tries again.
func (o *Operator) CancelRemoval(node string) {
	o.removalsToCancel = append(o.removalsToCancel, node)
	o.RetryCancellations()
}

// RetryCancellations repeats the calls of CancelRemoval that have failed, and reports whether all have succeeded now.
func (o *Operator) RetryCancellations() bool {
	o.removalsToCancel = slices.DeleteFunc(o.removalsToCancel, func(node string) bool {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		_, err := o.client.Admin().SetNodeState(ctx, client.NodeActive, false, node)
		return err == nil
	})
	return len(o.removalsToCancel) == 0
}

// maxShards limits the number of shards: AddShard has no effect in a cluster that has so many.
const maxShards = 6

// AddShard adds two shards, so that slots move to both concurrently. It adds fewer if there would be more than maxShards.
func (o *Operator) AddShard() error {
	return o.setShards(func(shards []uint32) (change client.ShardChange) {
		change.Add = max(min(2, maxShards-len(shards)), 0)
		return change
	})
}

// RemoveShard removes the second-oldest shard, if there are at least three.
func (o *Operator) RemoveShard() error {
	return o.setShards(func(shards []uint32) (change client.ShardChange) {
		if len(shards) > 2 {
			change.Remove = shards[1:2]
		}
		return change
	})
}

// setShards makes the change that the function `choose` returns for the current shards. It returns schedule.ErrNoEffect if
// there is none.
func (o *Operator) setShards(choose func(shards []uint32) client.ShardChange) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	m, err := o.client.Admin().ClusterMap(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", schedule.ErrNoEffect, err)
	}

	var shards []uint32
	for _, s := range m.Shards {
		if !s.Leaving {
			shards = append(shards, s.ID)
		}
	}
	change := choose(shards)
	if change.Add == 0 && change.Remove == nil {
		return schedule.ErrNoEffect
	}

	if _, _, err := o.client.Admin().Reshard(ctx, change, false); errors.Is(err, client.ErrRefused) {
		return fmt.Errorf("%w: %w", schedule.ErrNoEffect, err)
	}
	return nil // after any other error, the change may have started
}
