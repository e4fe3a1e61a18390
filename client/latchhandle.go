package client

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// LatchHandle names a latch (see Latch) on any number of shards. It is text, so another process can use and release the latch.
//
// Experimental: intended for the kvd gateways. It may change or be removed in any release.
type LatchHandle string

// A handle is the base64 encoding of the latch's ID, followed by the IDs of its shards.
const latchIDBytes, shardIDBytes = 8, 4

func newLatchHandle(id uint64, shards []uint32) LatchHandle {
	data := binary.BigEndian.AppendUint64(nil, id)
	for _, shard := range shards {
		data = binary.BigEndian.AppendUint32(data, shard)
	}
	return LatchHandle(base64.RawURLEncoding.EncodeToString(data))
}

func (h LatchHandle) parse() (id uint64, shards map[uint32]bool, err error) {
	data, err := base64.RawURLEncoding.DecodeString(string(h))
	if err != nil || len(data) < latchIDBytes || len(data)%shardIDBytes != 0 {
		return 0, nil, &explainedError{Kind: ErrInvalid, Message: "malformed latch: pass the value that was returned when it was acquired"}
	}

	shards = make(map[uint32]bool)
	for rest := data[latchIDBytes:]; len(rest) > 0; rest = rest[shardIDBytes:] {
		shards[binary.BigEndian.Uint32(rest)] = true
	}
	return binary.BigEndian.Uint64(data), shards, nil
}

// LatchTxn is Latch for all keys and ranges of a transaction that has lost to other writers. It does not execute t.
//
// Experimental: see [LatchHandle].
func (c *Client) LatchTxn(ctx context.Context, t Txn, expected time.Duration) (LatchHandle, error) {
	if _, err := t.fillRequest(new(kvdpb.TxnRequest)); err != nil {
		return "", &Error{Op: "latch", Err: err}
	}
	held, err := c.awaitLatch(ctx, t.spans(), latchOptions{duration: timing.TransactLatch(min(expected, timing.LockedKeyWait)), exclusive: t.mayWrite()})
	if err != nil {
		return "", &Error{Op: "latch", Err: err}
	}

	var shards []uint32
	for target := range held.requested {
		shards = append(shards, target.shard.ID)
	}
	return newLatchHandle(held.id, shards), nil
}

// TxnWithHandle is Txn for the holder of a latch, and releases it. The latch may have expired.
//
// Experimental: see [LatchHandle].
func (c *Client) TxnWithHandle(ctx context.Context, t Txn, h LatchHandle) (TxnResult, error) {
	id, shards, err := h.parse()
	if err != nil {
		return TxnResult{}, &Error{Op: "txn", Err: err}
	}

	res, err := c.tryTxn(ctx, c.cluster.Era(), t, &kvdpb.TxnRequest{Impatient: true, Hold: id})
	c.releaseOnLeaders(ctx, id, shards) // the transaction may not have reached all of them
	switch {
	case blockedWithoutEffect(err):
		return c.Txn(ctx, t)
	case err != nil:
		return TxnResult{}, &Error{Op: "txn", Err: err}
	}
	return res, nil
}

// ReleaseHandle releases a latch that no transaction is going to use.
//
// Experimental: see [LatchHandle].
func (c *Client) ReleaseHandle(ctx context.Context, h LatchHandle) error {
	id, shards, err := h.parse()
	if err == nil {
		_, err = c.cluster.WaitForTable(ctx, c.cfg.Timeout)
	}
	if err != nil {
		return &Error{Op: "release latch", Err: err}
	}
	c.releaseOnLeaders(ctx, id, shards)
	return nil
}

// releaseOnLeaders ignores errors, because the latch expires anyway.
func (c *Client) releaseOnLeaders(ctx context.Context, id uint64, shards map[uint32]bool) {
	t := c.cluster.RoutingTable()
	if t == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()

	release := func(ctx context.Context, leader cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
		resp, err := leader.KV.Hold(ctx, &kvdpb.HoldRequest{Header: leader.Header, Hold: id})
		return resp.GetHeader(), err
	}
	var releases sync.WaitGroup
	for _, sh := range t.ShardsWithSlots {
		if shards[sh.ID] {
			releases.Go(func() { _ = c.cluster.QueryLeader(ctx, sh, release) })
		}
	}
	releases.Wait()
}
