package cluster

import (
	"bytes"
	"context"
	"errors"
	"strconv"

	"github.com/kvd-io/kvd/internal/invariant"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// UnsettledWrite is a write with an unknown outcome: an attempt may have reached the cluster, but no response arrived. Its
// sequence number remains outstanding, so that the cluster retains the write's result.
type UnsettledWrite struct {
	Key             []byte // any key in the write's slot; empty if the write targets a whole shard
	LockHasOwnLease bool   // the write acquires a lock together with a lease of its own

	cluster    *Cluster
	seqSpace   *seqSpace
	seq        uint64
	firstRev   uint64
	slot       uint16
	clusterEra uint32
	shard      *Shard // target shard, or nil for the owner of slot
	returnPrev bool   // a put or delete requested the previous value
}

// unsettled converts the call to an UnsettledWrite.
func (cl *call) unsettled(c *Cluster) *UnsettledWrite {
	if invariant.Enabled {
		invariant.Check(cl.identity().Acked < cl.seq, "C2: a write with an unknown outcome is not acknowledged")
	}
	cl.seqSpace.noteUnsettled(cl.seq)

	key := bytes.Clone(cl.key())
	if len(key) == 0 && cl.shard == nil { // the cluster keeps the record by slot, so any key of the slot will do
		key = slot.KeyIn(cl.slot)
	}

	putReturnsPrev := cl.kind == opPut && cl.put.Prev
	deleteReturnsPrev := cl.kind == opDelete && cl.del.Prev
	return &UnsettledWrite{
		Key:             key,
		LockHasOwnLease: cl.lockOp.Lock.GetAcquire().GetTtlMs() != 0,
		cluster:         c,
		seqSpace:        cl.seqSpace,
		seq:             cl.seq,
		firstRev:        cl.firstRev,
		slot:            cl.slot,
		clusterEra:      cl.clusterEra,
		shard:           cl.shard,
		returnPrev:      putReturnsPrev || deleteReturnsPrev,
	}
}

// Settle returns the write's outcome. If the write has not been executed, Settle ensures that it never will be.
func (u *UnsettledWrite) Settle(ctx context.Context) (resp *kvdpb.SettleResponse, err error) {
	key := u.Key
	if len(key) == 0 {
		key = u.cluster.keyOnShard(u.shard)
	}

	rpc := func(ctx context.Context, conn ShardConn) (_ *kvdpb.ResponseHeader, err error) {
		resp, err = conn.KV.Settle(ctx, &kvdpb.SettleRequest{
			Header:   conn.Header,
			ClientId: u.seqSpace.clientID,
			Seq:      u.seq,
			FirstRev: u.firstRev,
			Key:      key,
		})
		return resp.GetHeader(), err
	}
	err = u.cluster.RunOnLeader(ctx, u.clusterEra, u.slot, u.shard, rpc)

	switch {
	case errors.Is(err, errShardGone):
		_, err = u.cluster.errs.ClassifyNodeError(&kvdpb.Error{
			Reason:  kvdpb.Reason_REASON_REQUEST_EXPIRED,
			Message: "the write was sent to a shard that has since been removed",
		})
	case IsErrSlotsMoved(err):
		// The shard has no record of the write. It has since given up the key's slot, so it will reject the write if it still
		// arrives.
		resp, err = &kvdpb.SettleResponse{Void: true}, nil
	case err == nil && u.returnPrev && lacksPrev(resp):
		resp.Result.Error = &kvdpb.Error{
			Reason:  kvdpb.Reason_REASON_ANSWER_LOST,
			Message: "the previous value can no longer be read",
		}
	}

	if err == nil {
		u.seqSpace.lockAndFinish(u.seq)
	}
	return resp, err
}

// lacksPrev reports whether a put or delete has replaced a version that the response omits. For these writes, Token is the
// revision of that version.
func lacksPrev(resp *kvdpb.SettleResponse) bool {
	succeeded := resp.Result != nil && resp.Result.Error == nil
	return succeeded && resp.Token != 0 && resp.Result.Prev == nil
}

// keyOnShard returns a key in one of the shard's slots, because the cluster keeps the record of a write to a whole
// shard in one of these slots.
func (c *Cluster) keyOnShard(sh *Shard) []byte {
	t := c.table.Load()
	for i := range slot.Count {
		key := strconv.AppendInt(nil, int64(i), 10)
		if owner := t.Owner(slot.Of(key)); owner != nil && owner.ID == sh.ID {
			return key
		}
	}
	return []byte{'0'} // the shard owns no slot, so it rejects the request; see Settle
}
