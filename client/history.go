package client

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// KeyVersion is one version of a key, or its deletion.
type KeyVersion struct {
	KeyValue
	// Deleted is true if the key was deleted at ModRevision, and there is no value.
	Deleted bool
	// Expired is true if the key was deleted because its TTL or lease expired.
	Expired bool
}

// Time returns when the version was written according to the cluster's clocks, with millisecond precision.
func (v KeyVersion) Time() time.Time { return revision.Time(v.ModRevision) }

// History returns the retained versions of a key, newest first (see Compact). It yields nothing for a key that never
// existed. An error ends the iteration. It returns the same errors as Get, except ErrNotFound.
func (c *Client) History(ctx context.Context, key string) iter.Seq2[KeyVersion, error] {
	return c.Internal().HistoryBefore(ctx, key, 0 /* before */)
}

// HistoryBefore is History for the versions with a ModRevision below before, or for all if before is 0.
func (in Internal) HistoryBefore(ctx context.Context, key string, before uint64) iter.Seq2[KeyVersion, error] {
	return func(yield func(KeyVersion, error) bool) {
		yieldVersion := func(v KeyVersion) bool { return yield(v, nil) }
		if err := in.client.forEachVersion(ctx, key, before, yieldVersion); err != nil {
			yield(KeyVersion{}, &Error{Op: "history", Key: key, Err: err})
		}
	}
}

func (c *Client) forEachVersion(ctx context.Context, key string, before uint64, yield func(KeyVersion) bool) error {
	if err := checkKeyValue(key, nil /* value */); err != nil {
		return err
	}
	if c.cluster.Closing() {
		return ErrClosed
	}

	era := c.cluster.Era()
	if before == 1 {
		return nil
	}
	rev := max(before, 1) - 1 // start of the next page; 0 for the newest version
	for {
		resp, err := c.historyPage(ctx, era, key, rev)
		if rev != 0 && errors.Is(err, ErrCompacted) {
			return nil // older versions were compacted
		}
		if err != nil {
			return err
		}

		for _, v := range resp.Versions {
			rev = v.Kv.GetModRevision() - 1
			if !yield(KeyVersion{KeyValue: newKeyValue(v.Kv, key), Deleted: v.Deleted, Expired: v.Expired}) {
				return nil
			}
		}
		if !resp.More || rev == 0 {
			return nil
		}
	}
}

// historyPage returns a page of versions, newest first, starting at rev or at the newest version if rev is 0.
func (c *Client) historyPage(ctx context.Context, era uint32, key string, rev uint64) (resp *kvdpb.HistoryResponse, err error) {
	query := func(ctx context.Context, leader cluster.ShardConn) (*kvdpb.ResponseHeader, error) {
		resp, err = leader.KV.History(ctx, &kvdpb.HistoryRequest{Header: leader.Header, Key: []byte(key), Revision: rev})
		return resp.GetHeader(), err
	}
	err = c.cluster.ReadOnLeader(ctx, "history", era, slot.Of([]byte(key)), query)
	return resp, err
}
