package meta

import (
	"bytes"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// reopenPercent is the usage in percent down to which a full quota keeps rejecting puts. Without this margin, an
// application that deletes and puts at the limit would fail every other second.
const reopenPercent = 95

// quotaUsage is how much of each quota is used, by the reports of the shards' leaders.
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
	if q := &s.quotas; q.totals == nil || time.Since(q.totalsAt) >= ReportInterval/2 {
		q.totals, q.totalsAt = q.computeTotals(m.ClusterMap, quotas), time.Now()
	}
	return s.quotas.totals
}

func (u *quotaUsage) computeTotals(m *kvdpb.ClusterMap, quotas []*kvdpb.Quota) *peerpb.QuotaUsage {
	sums := new(peerpb.QuotaUsage)
	for _, quota := range quotas {
		use := &kvdpb.QuotaUse{Quota: quota}
		for _, shard := range m.Shards {
			uses := u.byShard[shard.Id]
			i, counted := slices.BinarySearchFunc(uses, quota.Prefix, func(p *peerpb.PrefixUsage, prefix []byte) int { return bytes.Compare(p.Prefix, prefix) })
			if !counted {
				use.Counting = true
				continue
			}
			use.Keys += uses[i].Keys
			use.Bytes += uses[i].Bytes
		}

		percent := 100.0
		if slices.ContainsFunc(u.totals.GetQuotas(), func(prev *kvdpb.QuotaUse) bool { return prev.Full && proto.Equal(prev.Quota, quota) }) {
			percent = reopenPercent
		}
		reaches := func(n, limit uint64) bool { return limit > 0 && float64(n)*100 >= float64(limit)*percent }
		use.Full = reaches(use.Keys, quota.Keys) || reaches(use.Bytes, quota.Bytes)
		sums.Quotas = append(sums.Quotas, use)
	}
	return sums
}
