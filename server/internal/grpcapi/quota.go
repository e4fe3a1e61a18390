package grpcapi

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/internal/bytesize"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard"
)

// checkQuota returns an error if a put or a transaction would add to a full quota. Either put or t is nil.
func (s *service) checkQuota(ctx context.Context, r *shard.Replica, put *kvdpb.PutOp, t *txn) error {
	if t != nil && t.fromMirror {
		return nil // the source has enforced its quotas
	}

	var failed error
	full := s.shardNode.FullQuota(func(use *kvdpb.QuotaUse) bool {
		var branches [][]*logpb.Write
		if t != nil {
			branches = [][]*logpb.Write{t.command.Then, t.command.Otherwise}
		} else if bytes.HasPrefix(put.Key, use.Quota.Prefix) {
			branches = [][]*logpb.Write{{newPutWrite(put)}}
		}
		return slices.ContainsFunc(branches, func(branch []*logpb.Write) bool {
			adds, err := s.addsToQuota(ctx, r, branch, use)
			failed = cmp.Or(failed, err)
			return adds && failed == nil
		})
	})
	if full == nil || failed != nil {
		return failed
	}
	return apierr.Errorf(kvdpb.Reason_REASON_QUOTA, "%s", quotaFullText(full))
}

// quotaFullText describes a full quota, and what to do about it.
func quotaFullText(use *kvdpb.QuotaUse) string {
	q := use.Quota
	usage := fmt.Sprintf("%d of %d keys", use.Keys, q.Keys)
	raise := "kvctl quota set --keys=" + shell.Quote(strconv.FormatUint(2*max(q.Keys, use.Keys), 10))
	if q.Keys == 0 || (q.Bytes > 0 && float64(use.Bytes)/float64(q.Bytes) > float64(use.Keys)/float64(q.Keys)) {
		size := func(n uint64) string { return strings.Replace(bytesize.Format(n), ".0 ", " ", 1) }
		usage = size(use.Bytes) + " of " + size(q.Bytes)
		raise = "kvctl quota set --bytes=" + shell.Quote(strings.ReplaceAll(size(2*max(q.Bytes, use.Bytes)), " ", ""))
	}

	return fmt.Sprintf("%s is full (%s): delete keys until 5%% of the quota is free, or raise it with `%s`",
		kvdpb.KeyText(q.Prefix), usage, shell.Command(raise, string(q.Prefix)))
}

// GetQuotas implements kvdpb.AccessServer.
func (s *accessService) GetQuotas(ctx context.Context, req *kvdpb.GetQuotasRequest) (*kvdpb.GetQuotasResponse, error) {
	if err := s.admitRequest(s.caller(ctx).RequireView(), req.Header); err != nil {
		return nil, s.statusError(err, nil)
	}
	return &kvdpb.GetQuotasResponse{Header: s.responseHeader(0), Quotas: s.shardNode.Quotas()}, nil
}

// checkQuotaLevel returns an error if a change has quotas, and the cluster's feature level is so low that some nodes may
// ignore them.
func checkQuotaLevel(change *kvdpb.AccessChange, featureLevel uint32) error {
	if featureLevel >= level.Quotas || (change.GetQuota() == nil && len(change.GetRestore().GetState().GetQuotas()) == 0) {
		return nil
	}
	return apierr.Errorf(kvdpb.Reason_REASON_REFUSED, "the cluster's feature level does not support quotas: run `kvctl upgrade finish` first")
}

// describeQuotaChange returns a change of a quota in words.
func describeQuotaChange(c *kvdpb.QuotaChange) string {
	words := "quota of " + kvdpb.KeyText(c.GetPrefix())
	if c.GetRemove() {
		return "remove " + words
	}
	if c != nil && c.Keys != nil {
		words += fmt.Sprintf(", keys %d", *c.Keys)
	}
	if c != nil && c.Bytes != nil {
		words += fmt.Sprintf(", bytes %d", *c.Bytes)
	}
	return words
}
