package check

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

var errReplicasMisplaced = errors.New("replicas are not where they should be")

// ReplicasPerShard is how many replicas a shard has in clusters of at least three nodes, with the default policy.
const ReplicasPerShard = 3

// membersPause is the pause between two requests for the state of the members.
const membersPause = 200 * time.Millisecond

// PendingMoves returns the moves of replicas and slots that a cluster has not finished. Other entries of m.Open only
// describe a shard: it may be hot, or it was removed and waits for late retries.
func PendingMoves(m client.Members) []client.Move {
	return slices.DeleteFunc(m.Open, func(w client.Move) bool { return w.From == "" && w.To == "" && w.ToShard == 0 })
}

// Placement returns nil if each shard has exactly the replicas that it should have. A dead node may keep its place in
// the meta shard, but no other shard may still want a replica there.
func Placement(ctx context.Context, cl *client.Client, dead ...string) error {
	m, err := cl.Admin().Members(ctx)
	if err != nil {
		return err
	}
	return checkPlacement(m, dead)
}

func checkPlacement(m client.Members, dead []string) error {
	if open := PendingMoves(m); len(open) > 0 {
		return fmt.Errorf("%w: %+v", errReplicasMisplaced, open)
	}
	for _, n := range m.Nodes {
		if gone := slices.Contains(dead, n.ID); (gone && n.Wanted > 1) || (!gone && n.Replicas != n.Wanted) {
			return fmt.Errorf("%w: %+v", errReplicasMisplaced, n)
		}
	}
	return nil
}

// AwaitMembers waits until the cluster consists of exactly these nodes and has no pending moves.
func AwaitMembers(ctx context.Context, cl *client.Client, nodes []string) error {
	var last error // preferably one that was not caused by the end of ctx
	for {
		err := checkMembers(ctx, cl, nodes)
		if err == nil {
			return nil
		}
		if !errors.Is(err, context.DeadlineExceeded) || last == nil {
			last = err
		}
		select {
		case <-time.After(membersPause):
		case <-ctx.Done():
			return fmt.Errorf("wait for %v to be the cluster: %w", nodes, last)
		}
	}
}

// checkMembers takes one snapshot. With two, nodes could join after the first had shown no pending moves.
func checkMembers(ctx context.Context, cl *client.Client, nodes []string) error {
	m, err := cl.Admin().Members(ctx)
	if err != nil {
		return err
	}
	if err := checkPlacement(m, nil /* dead */); err != nil {
		return err
	}
	var in []string
	for _, n := range m.Nodes {
		if n.State == "in" {
			in = append(in, n.ID)
		}
	}
	if len(m.Nodes) != len(nodes) || !slices.Equal(slices.Sorted(slices.Values(in)), nodes) {
		return fmt.Errorf("the nodes are %+v: %w", m.Nodes, errReplicasDiffer)
	}
	return nil
}

// AwaitDirectories waits until each shard has ReplicasPerShard replicas, and each node has the data of exactly the
// replicas that the cluster map gives it. dirs has the data directory of each node. No replicas may move meanwhile.
func AwaitDirectories(ctx context.Context, cl *client.Client, dirs map[string]string) error {
	for {
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			return err
		}

		for _, s := range m.Shards {
			if len(s.Replicas) != ReplicasPerShard {
				err = fmt.Errorf("shard %d is on %v alone: %w", s.ID, s.Replicas, errReplicasMisplaced)
			}
		}

		for node, dir := range dirs {
			want := []string{"shard-0"}
			for _, s := range m.Shards {
				if slices.Contains(s.Replicas, node) {
					want = append(want, fmt.Sprint("shard-", s.ID))
				}
			}
			slices.Sort(want)

			got, nodeErr := filepath.Glob(filepath.Join(dir, "shard-*"))
			for i := range got {
				got[i] = filepath.Base(got[i])
			}
			if !slices.Equal(got, want) {
				nodeErr = fmt.Errorf("%s has the replicas %v, and should have %v: %w", node, got, want, errReplicasMisplaced)
			}
			err = errors.Join(err, nodeErr)
		}
		if err == nil {
			return nil
		}

		select {
		case <-time.After(membersPause):
		case <-ctx.Done():
			return err
		}
	}
}

// AwaitShards waits until exactly these shards have slots and there are no pending moves. The cluster map may also have
// removed shards without slots. They stay there as long as late requests may need them.
func AwaitShards(ctx context.Context, cl *client.Client, want ...uint32) error {
	for {
		err := checkShards(ctx, cl, want)
		if err == nil {
			return nil
		}
		select {
		case <-time.After(membersPause):
		case <-ctx.Done():
			return fmt.Errorf("wait for the shards %v: %w", want, err)
		}
	}
}

// AwaitNoMoves waits until the cluster has no pending moves.
func AwaitNoMoves(ctx context.Context, cl *client.Client) error {
	for {
		state, err := cl.Admin().Members(ctx)
		if err == nil && len(PendingMoves(state)) == 0 {
			return nil
		}
		select {
		case <-time.After(membersPause):
		case <-ctx.Done():
			return fmt.Errorf("wait until no moves are pending: %+v, %w", state, err)
		}
	}
}

func checkShards(ctx context.Context, cl *client.Client, want []uint32) error {
	m, err := cl.Admin().ClusterMap(ctx)
	if err != nil {
		return err
	}

	var have []uint32
	for _, s := range m.Shards {
		if s.Slots > 0 {
			have = append(have, s.ID)
		}
	}
	slices.Sort(have)
	if !slices.Equal(have, want) {
		return fmt.Errorf("%w: slots are on the shards %v", errReplicasMisplaced, have)
	}

	state, err := cl.Admin().Members(ctx)
	if open := PendingMoves(state); err == nil && len(open) > 0 {
		err = fmt.Errorf("%w: %+v", errReplicasMisplaced, open)
	}
	return err
}
