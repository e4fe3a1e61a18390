package etcd

import (
	"context"
	"errors"
	"strconv"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// keyspaceRevisions is the state of the keyspace at a point in time.
type keyspaceRevisions struct {
	// revision covers all writes that were acknowledged before the read.
	revision uint64
	// compactedRevision is the revision of the last compaction, or 0 if there was none.
	compactedRevision uint64
	// compactedRecordRevision is the ModRevision of the record that stores compactedRevision, or 0 if it does not exist.
	compactedRecordRevision uint64
}

// keyspaceRevisions reads the current state of the keyspace. No client has received a later revision.
func (s *Server) keyspaceRevisions(ctx context.Context, c *client.Client) (keyspaceRevisions, error) {
	res, err := c.GetWithInfo(ctx, s.keyspace.compactedKey(), client.Instant())
	if err != nil {
		return keyspaceRevisions{}, toEtcdError(err)
	}

	revs := keyspaceRevisions{revision: res.Revision}
	if res.Found {
		revs.compactedRecordRevision = res.KV.ModRevision
		revs.compactedRevision, err = strconv.ParseUint(string(res.KV.Value), 10, 64)
		if err != nil {
			return keyspaceRevisions{}, toEtcdError(err)
		}
	}
	return revs, nil
}

// checkReadable returns an error if clients cannot read the keyspace at a revision.
func (revs keyspaceRevisions) checkReadable(revision int64) error {
	switch {
	case revision > int64(revs.revision):
		return errFutureRevision
	case revision > 0 && uint64(revision) < revs.compactedRevision:
		return errCompacted
	}
	return nil
}

// Compact makes the history before a revision unreadable for clients of the keyspace. The disk space is freed later,
// when the shard itself drops that history.
func (s *kvServer) Compact(ctx context.Context, req *etcdpb.CompactionRequest) (*etcdpb.CompactionResponse, error) {
	c, err := s.clientOf(ctx)
	if err != nil {
		return nil, err
	}

	for {
		revs, err := s.keyspaceRevisions(ctx, c)
		compactedBefore := revs.compactedRecordRevision > 0
		switch {
		case err != nil:
			return nil, err
		case req.Revision > int64(revs.revision):
			return nil, errFutureRevision
		case req.Revision < 0:
			return nil, errCompacted
		// As in etcd, the first compaction may be at revision 0.
		case compactedBefore && req.Revision <= int64(revs.compactedRevision):
			return nil, errCompacted
		}

		compacted := strconv.AppendInt(nil, req.Revision, 10)
		res, err := c.Put(ctx, s.keyspace.compactedKey(), compacted, client.IfRevision(revs.compactedRecordRevision), client.AllowReserved())
		if errors.Is(err, client.ErrConditionFailed) {
			continue // lost a race with another compaction
		}
		if err != nil {
			return nil, toEtcdError(err)
		}
		return &etcdpb.CompactionResponse{Header: s.header(res.Revision)}, nil
	}
}
