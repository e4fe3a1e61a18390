package meta

import (
	"bytes"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// A full quota keeps rejecting puts until its usage drops below reopenPercent. Without this hysteresis, an application
// that deletes and puts at the limit would fail every other second.
const reopenPercent = 95

// quotaUsage tracks the usage of each quota, as reported by the shard leaders.
type quotaUsage struct {
	byShard  map[uint32][]*peerpb.PrefixUsage
	totals   *peerpb.QuotaUsage // over all shards; nil until first computed
	totalsAt time.Time          // time at which the totals were computed
}

// quotaTotals returns the usage of each quota over all shards. It returns nil until all nodes have reported.
func (c *Controller) quotaTotals() *peerpb.QuotaUsage {
	quotas := c.cfg.Quotas()
	m, _ := c.cfg.CurrentMap()
	if len(quotas) == 0 || !c.reports.complete(m.ClusterMap) {
		return nil
	}

	s := &c.reports
	s.mu.Lock()
	defer s.mu.Unlock()
	// Every node gets the totals with every report, so do not add up thousands of shards each time.
	usage := &s.quotas
	if usage.totals == nil || time.Since(usage.totalsAt) >= ReportInterval/2 {
		usage.totals = usage.computeTotals(m.ClusterMap, quotas)
		usage.totalsAt = time.Now()
	}
	return s.quotas.totals
}

func (u *quotaUsage) computeTotals(m *kvdpb.ClusterMap, quotas []*kvdpb.Quota) *peerpb.QuotaUsage {
	sums := new(peerpb.QuotaUsage)
	for _, quota := range quotas {
		use := &kvdpb.QuotaUse{Quota: quota}
		for _, shard := range m.Shards {
			uses := u.byShard[shard.Id]
			i, counted := slices.BinarySearchFunc(uses, quota.Prefix, func(p *peerpb.PrefixUsage, prefix []byte) int {
				return bytes.Compare(p.Prefix, prefix)
			})
			if !counted {
				use.Counting = true
				continue
			}
			use.Keys += uses[i].Keys
			use.Bytes += uses[i].Bytes
		}

		percent := 100.0
		wasFull := slices.ContainsFunc(u.totals.GetQuotas(), func(prev *kvdpb.QuotaUse) bool {
			return prev.Full && proto.Equal(prev.Quota, quota)
		})
		if wasFull {
			percent = reopenPercent
		}
		reaches := func(n, limit uint64) bool { return limit > 0 && float64(n)*100 >= float64(limit)*percent }
		use.Full = reaches(use.Keys, quota.Keys) || reaches(use.Bytes, quota.Bytes)
		sums.Quotas = append(sums.Quotas, use)
	}
	return sums
}
