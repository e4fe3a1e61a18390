package client

import (
	"context"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Quota limits the keys below a prefix. Writes that would exceed it fail with ErrQuota.
type Quota struct {
	Prefix    string
	Keys      uint64 // maximum number of keys, or 0 for no limit
	Bytes     uint64 // maximum size of keys and values, or 0 for no limit
	UsedKeys  uint64 // as of a few seconds ago
	UsedBytes uint64
	Full      bool
	Counting  bool // some shards have not been counted yet, so actual usage may be higher
}

// QuotaChange changes or creates the quota of a prefix. Limits that are nil remain as they are, and 0 removes a
// limit.
type QuotaChange struct {
	Prefix      string
	Keys, Bytes *uint64
	// RawPrefix allows a prefix that ends in a letter, a digit or *; see RoleChange.RawPrefixes.
	RawPrefix bool
}

// SetQuota creates or changes the quota of a prefix. If authentication is enabled, it requires the operate permission.
// Like UpdateRole, it returns once all nodes have applied the change, and it returns the same errors.
func (a *Admin) SetQuota(ctx context.Context, change QuotaChange) (AccessChanged, error) {
	// The cluster rejects an empty prefix in any case.
	if err := kvdpb.CheckPrefix([]byte(change.Prefix)); err != nil && !change.RawPrefix && change.Prefix != "" {
		return AccessChanged{}, rawPrefixError("set quota", err, "RawPrefix")
	}
	return a.changeQuota(ctx, "set quota", &kvdpb.QuotaChange{Prefix: []byte(change.Prefix), Keys: change.Keys, Bytes: change.Bytes})
}

// RemoveQuota removes the quota of a prefix. It returns the same errors as SetQuota.
func (a *Admin) RemoveQuota(ctx context.Context, prefix string) (AccessChanged, error) {
	return a.changeQuota(ctx, "remove quota", &kvdpb.QuotaChange{Prefix: []byte(prefix), Remove: true})
}

func (a *Admin) changeQuota(ctx context.Context, op string, change *kvdpb.QuotaChange) (AccessChanged, error) {
	return a.changeAccess(ctx, op, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Quota{Quota: change}})
}

// Quotas returns all quotas, sorted by prefix. If authentication is enabled, it requires the view permission. It
// returns the same errors as WhoAmI.
func (a *Admin) Quotas(ctx context.Context) ([]Quota, error) {
	var resp *kvdpb.GetQuotasResponse
	err := a.callAccess(ctx, "read quotas", cluster.ReadOnly,
		func(ctx context.Context, cl kvdpb.AccessClient, h *kvdpb.Header) (_ *kvdpb.ResponseHeader, err error) {
			resp, err = cl.GetQuotas(ctx, &kvdpb.GetQuotasRequest{Header: h})
			return resp.GetHeader(), err
		})
	if err != nil {
		return nil, err
	}

	quotas := make([]Quota, len(resp.Quotas))
	for i, usage := range resp.Quotas {
		q := usage.GetQuota()
		quotas[i] = Quota{
			Prefix:    string(q.GetPrefix()),
			Keys:      q.GetKeys(),
			Bytes:     q.GetBytes(),
			UsedKeys:  usage.Keys,
			UsedBytes: usage.Bytes,
			Full:      usage.Full,
			Counting:  usage.Counting,
		}
	}
	return quotas, nil
}
