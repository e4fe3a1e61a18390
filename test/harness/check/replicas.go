package check

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

var (
	errReplicasDiffer = errors.New("replicas differ, or could not be compared")
	errRecordsCorrupt = errors.New("records are damaged")
)

// applyPause gives the followers time to apply a write.
const applyPause = 100 * time.Millisecond

// awaitSameApplied waits until all replicas of each shard have applied the same entries, and returns their comparison.
// Only replicas with the same entries must be equal in everything, including records other than keys. No other client may
// write meanwhile.
//
// Replicas of an idle shard can differ forever: Raft's own entries at the end of the log count as applied only on
// replicas that have installed a snapshot since. So awaitSameApplied writes to each shard if the replicas differ. All
// of them then report the entry of this write as applied.
func awaitSameApplied(ctx context.Context, cl *client.Client) ([]client.ShardConsistency, error) {
	for {
		shards, err := cl.Admin().CheckConsistency(ctx)
		if err != nil {
			return shards, err
		}
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			return shards, err
		}

		written := KeyPerShard(m, "")
		lagging := slices.ContainsFunc(shards, func(s client.ShardConsistency) bool {
			return slices.ContainsFunc(s.Replicas, func(r client.ReplicaConsistency) bool {
				if written[s.Shard] == "" { // clients cannot write to the meta shard and to shards without slots
					return r.Err == nil && r.AppliedRevision != s.Replicas[0].AppliedRevision
				}
				return r.Err == nil && r.Applied != s.Replicas[0].Applied
			})
		})
		if !lagging {
			return shards, nil
		}

		if err := writeToEachShard(ctx, cl); err != nil {
			return shards, fmt.Errorf("replicas have not applied as much: %+v: %w", shards, err)
		}
		select {
		case <-time.After(applyPause):
		case <-ctx.Done():
			return shards, fmt.Errorf("replicas do not come to have applied as much: %+v: %w", shards, errReplicasDiffer)
		}
	}
}

// writeToEachShard writes one key in each shard that has slots.
func writeToEachShard(ctx context.Context, cl *client.Client) error {
	m, err := cl.Admin().ClusterMap(ctx)
	if err != nil {
		return err
	}
	for _, key := range KeyPerShard(m, "level/") { // the order does not matter, because the keys are on different shards
		if _, err := cl.Put(ctx, key, nil); err != nil {
			return err
		}
	}
	return nil
}

// Replicas checks that all replicas of each shard have the same data, and that all records on disk have valid checksums.
// All nodes must be running, and no other client may write.
func Replicas(ctx context.Context, cl *client.Client) error {
	shards, err := awaitSameApplied(ctx, cl)
	errs := []error{err}
	if len(shards) == 0 {
		errs = append(errs, errors.New("no shard was compared"))
	}
	for _, s := range shards {
		if s.Verdict != client.VerdictSame {
			errs = append(errs, fmt.Errorf("shard %d at revision %d: %s: %+v: %w", s.Shard, s.Revision, s.Verdict, s.Replicas, cmp.Or(s.Err, errReplicasDiffer)))
		}
	}

	disks, err := cl.Admin().CheckDisk(ctx)
	errs = append(errs, err)
	if len(disks) == 0 {
		errs = append(errs, errors.New("no disk was checked"))
	}
	for _, d := range disks {
		if !d.OK() {
			errs = append(errs, fmt.Errorf("the disk of %s: %+v: %w", d.Node, d.Replicas, cmp.Or(d.Err, errRecordsCorrupt)))
		}
	}

	return errors.Join(errs...)
}
