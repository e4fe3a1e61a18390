package shard

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/queues"
	"github.com/kvd-io/kvd/store"
)

// quotas counts how much of each quota this node's replicas use. The reporter sends the counts to the leader of the
// meta shard, which returns the sums over all shards.
type quotas struct {
	replicas    *replicas
	permissions *permissions
	sums        atomic.Pointer[quotaSums]
}

// quotaSums are the last sums that this node has received.
type quotaSums struct {
	uses []*kvdpb.QuotaUse
	full []*kvdpb.QuotaUse // the subset of uses that are full
}

func newQuotas(n *Node) *quotas {
	q := &quotas{replicas: &n.replicas, permissions: &n.permissions}
	q.update(nil)
	return q
}

func (q *quotas) update(uses []*kvdpb.QuotaUse) {
	sums := &quotaSums{uses: uses}
	for _, use := range uses {
		if use.Full {
			sums.full = append(sums.full, use)
		}
	}
	q.sums.Store(sums)
}

// run periodically counts quota usage, queue messages, and the owned keys of shards whose slots have moved, until ctx is done.
func (q *quotas) run(ctx context.Context) {
	pause := meta.ReportInterval
	for {
		if notify.Pause(ctx, pause) != nil {
			return
		}

		var prefixes store.Prefixes
		for _, quota := range q.permissions.current().Quotas() {
			prefixes = append(prefixes, quota.Prefix)
		}

		start := time.Now()
		counting := false
		for _, r := range q.replicas.all() {
			if r.ID() == MetaShard {
				continue
			}
			owned, _ := r.CountOwnedKeys(ctx)
			usageIncomplete := r.CountUses(ctx, prefixes)
			messagesIncomplete := queues.CountMessages(ctx, r.Store())
			if usageIncomplete || messagesIncomplete || owned.Estimated {
				counting = true
			}
		}

		pause = meta.ReportInterval
		if counting {
			// Pause for as long as counting took, to leave half of the time for other work.
			pause = min(pause, time.Since(start))
		}
	}
}

// Quotas returns all quotas, sorted by prefix, with their usage as of a few seconds ago.
func (n *Node) Quotas() []*kvdpb.QuotaUse {
	configured := n.permissions.current().Quotas()
	uses := make([]*kvdpb.QuotaUse, len(configured))
	for i, quota := range configured {
		uses[i] = &kvdpb.QuotaUse{Quota: quota, Counting: true}
		for _, use := range n.quotas.sums.Load().uses {
			if proto.Equal(use.Quota, quota) {
				uses[i] = use
			}
		}
	}
	return uses
}

// FullQuota returns a full quota for which match returns true, or nil. A changed quota is not considered full until its
// usage is known again, so that raising it takes effect immediately.
func (n *Node) FullQuota(match func(*kvdpb.QuotaUse) bool) *kvdpb.QuotaUse {
	for _, use := range n.quotas.sums.Load().full {
		if !match(use) {
			continue
		}
		configured := n.permissions.current().Quotas()
		if i, ok := access.FindQuota(configured, use.Quota.Prefix); ok && proto.Equal(configured[i], use.Quota) {
			return use
		}
	}
	return nil
}
