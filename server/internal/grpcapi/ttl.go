package grpcapi

import (
	"context"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// shardTTLs implements keys.TTLs for a replica.
type shardTTLs struct {
	service *service
	replica *shard.Replica
}

func (s *service) ttlsOf(r *shard.Replica) shardTTLs { return shardTTLs{s, r} }

// Expiry implements keys.TTLs. Only backups and mirrors get the owner, because permission to read a key does not reveal
// who wrote it.
func (t shardTTLs) Expiry(ctx context.Context, v store.Version) *kvdpb.Expiry {
	ttl, ok := t.replica.Lessor().TTLOf(&v)
	if !ok {
		return nil
	}

	pb := &kvdpb.Expiry{TtlMs: ttl.TTLMs, LeftMs: ttl.LeftMs, Leased: ttl.Leased}
	if ttl.Owner != 0 && t.service.caller(ctx).HasClusterGrant(kvdpb.Grant_KIND_BACKUP) {
		pb.Owner = t.service.shardNode.KnownAccess().UserName(ttl.Owner)
	}
	return pb
}
