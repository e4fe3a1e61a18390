package meta

import (
	"context"
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/planner"
)

// The record at additionsKey lists the latest requests that added shards, newest first, so that their retries add none. An
// entry is the request ID (8 bytes) and the ID of its first shard (4 bytes), both big-endian. The record is written only
// together with the map, whose compare-and-swap protects it.
const (
	additionsKey  = "shard-additions"
	additionBytes = 8 + 4
	maxAdditions  = 256
)

// setShards adds, removes or rebalances shards. It implements Node.SetShards of package shard.
func (c *Controller) setShards(ctx context.Context, req request, reply *peerpb.MetaReply) error {
	change := req.GetShards()
	return c.records.changeMapAndRecords(ctx, func(m *kvdpb.ClusterMap, r Replica, txn *logpb.Txn) error {
		additions, _, err := r.Store().Get(ctx, []byte(additionsKey), 0 /* rev */)
		if err != nil {
			return err
		}

		// Check for a retry before waiting for reports, so that a new leader can respond immediately.
		reply.Shards = addedByRequest(additions.Value, change)
		if len(reply.Shards) > 0 {
			facts := c.reports.facts(proto.CloneOf(m))
			reply.State = &kvdpb.ClusterState{Open: planner.AllOpenWork(facts)}
			return nil
		}

		if err := c.reports.awaitComplete(ctx, m); err != nil {
			return err
		}
		facts := c.reports.facts(proto.CloneOf(m))
		next, added, err := planner.SetShards(facts, planner.ShardChange{
			Add:       int(change.Add),
			Remove:    change.Remove,
			Rebalance: change.Rebalance,
		})
		if err != nil {
			return Reject(err.Error())
		}

		facts.Map = next
		reply.Shards = added
		if !change.DryRun {
			overwrite(m, next)
			if len(added) > 0 {
				record := withAddition(additions.Value, change.Request, added[0])
				txn.Then = append(txn.Then, toLogWrite(access.RecordWrite{Key: additionsKey, Value: record}))
			}
		}
		reply.State = &kvdpb.ClusterState{Open: planner.AllOpenWork(facts)}
		return nil
	})
}

// addedByRequest returns the shards that a request has added already, if it is a retry after a lost reply.
func addedByRequest(additions []byte, change *peerpb.ShardChange) []uint32 {
	if change.Request == 0 || change.Add > planner.MaxShards {
		return nil
	}
	for entry := range slices.Chunk(additions, additionBytes) {
		if binary.BigEndian.Uint64(entry) == change.Request {
			return consecutiveIDs(binary.BigEndian.Uint32(entry[8:]), change.Add)
		}
	}
	return nil
}

// withAddition returns the record of additions with a new entry. If it is full, the oldest entry is dropped.
func withAddition(additions []byte, request uint64, firstShard uint32) []byte {
	record := binary.BigEndian.AppendUint64(nil, request)
	record = binary.BigEndian.AppendUint32(record, firstShard)
	record = append(record, additions...)
	return record[:min(len(record), maxAdditions*additionBytes)]
}

func consecutiveIDs(first, count uint32) (ids []uint32) {
	for i := range count {
		ids = append(ids, first+i)
	}
	return ids
}
