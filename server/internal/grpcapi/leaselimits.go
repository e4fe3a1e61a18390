package grpcapi

import (
	"fmt"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/bytesize"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/lock"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
	"github.com/kvd-io/kvd/shard"
)

// leaseLimit names a limit on leases. It is a metric label.
type leaseLimit string

const (
	limitMemory       leaseLimit = "memory"
	limitUserMemory   leaseLimit = "user_memory"
	limitShardLeases  leaseLimit = "shard_leases"
	limitUserLeases   leaseLimit = "user_leases"
	limitAttachedKeys leaseLimit = "attached_keys"
	limitLockTickets  leaseLimit = "lock_tickets"
)

var allLeaseLimits = []leaseLimit{
	limitMemory, limitUserMemory, limitShardLeases, limitUserLeases, limitAttachedKeys, limitLockTickets,
}

const (
	// newLeaseEighths is the part of the lease memory up to which new leases are admitted. The rest is for the keys and locks
	// of existing leases, so that sessions keep working. It exceeds one user's fair share of the whole, which is six eighths.
	newLeaseEighths = 7
	// A limit is near from nearLimit of it, as in the alert KvdLeaseLimit, and reached from atLimit.
	nearLimit = 0.8
	atLimit   = 0.99
)

// leaseUsage is how much of a limit is in use.
type leaseUsage struct {
	limit       leaseLimit
	used, bound int
	shard       uint32 // for the limits of a shard
	user        string // for the limits of a user
}

func (u leaseUsage) ratio() float64 {
	if u.used >= u.bound {
		return 1
	}
	return float64(u.used) / float64(u.bound)
}

// describe names the limit and the next step.
func (u leaseUsage) describe() string {
	size := bytesize.Format(uint64(max(u.bound, 0)))
	owner := "a user"
	if u.user != "" {
		owner = "user " + u.user
	}

	switch u.limit {
	case limitMemory:
		return fmt.Sprintf("the node's %s of memory for leases: revoke unused leases, or raise --max-memory", size)
	case limitUserMemory:
		return fmt.Sprintf("%s's share of the node's memory for leases (%s): revoke unused leases, or raise --max-memory",
			owner, size)
	case limitShardLeases:
		return fmt.Sprintf("the limit of %d leases in shard %d: revoke unused leases, or add shards", u.bound, u.shard)
	case limitUserLeases:
		return fmt.Sprintf("%s's limit of %d leases in shard %d: revoke unused leases, or add shards", owner, u.bound, u.shard)
	case limitAttachedKeys:
		return fmt.Sprintf("the limit of %s of keys attached to leases in shard %d: delete such keys, or add shards", size, u.shard)
	default:
		return fmt.Sprintf("the limit of %d lock holders and waiters with %s of data in shard %d: release locks, or add shards",
			lock.MaxTickets, bytesize.Format(lock.MaxTicketBytes), u.shard)
	}
}

// leaseLimits tracks the leases of all replicas of a node, with their keys and tickets, against their limits. It is safe for
// concurrent use.
//
// Every replica must apply what the log contains, so lease memory cannot be reserved like other memory. It is measured, and
// charged to the budget afterwards. Leaders keep it bounded at admission: see admitLeases.
type leaseLimits struct {
	node     *shard.Node
	consumer *memory.Consumer
	rejected *prometheus.CounterVec

	mu      sync.Mutex // guards the fields below
	charged memory.Reservation
	// The bytes of admitted writes that are still in flight.
	pending       int
	pendingByUser map[uint64]int
}

func newLeaseLimits(cfg Config) *leaseLimits {
	l := &leaseLimits{
		node:     cfg.Shards,
		consumer: cfg.Budget.Consumer("leases", memory.State),
		rejected: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_lease_limit_rejected_total",
			Help: "Writes rejected because a lease limit was reached, by limit.",
		}, []string{"limit"}),
		pendingByUser: make(map[uint64]int),
	}
	l.charged = l.consumer.For("")
	for _, limit := range allLeaseLimits {
		l.rejected.WithLabelValues(string(limit))
	}
	cfg.Registry.MustRegister(l.rejected, l)
	return l
}

// heapBytes returns the memory that the leases of all replicas use.
func (l *leaseLimits) heapBytes() (bytes int) {
	for _, r := range l.node.Replicas() {
		bytes += r.Leases().Ledger().Total() + r.Locks().Ledger().Total()
	}
	return bytes
}

// heapBytesOf is heapBytes for the leases of one user.
func (l *leaseLimits) heapBytesOf(user uint64) (bytes int) {
	for _, r := range l.node.Replicas() {
		bytes += r.Leases().Ledger().Of(user) + r.Locks().Ledger().Of(user)
	}
	return bytes
}

// memoryBound returns the memory up to which new leases are admitted, or else additions to existing ones.
func (l *leaseLimits) memoryBound(newLease bool) int {
	bound := l.consumer.ReplicatedLimit()
	if newLease {
		return bound / 8 * newLeaseEighths
	}
	return bound
}

// charge sets the bytes that are charged to the budget.
func (l *leaseLimits) charge(bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.charged.ForceResize(bytes)
}

// reserve adds bytes to an admission, or returns the memory limit that they would exceed.
func (l *leaseLimits) reserve(a *leaseAdmission, bytes int, newLease, exemptFromShare bool) (exceeded leaseUsage, ok bool) {
	bound := l.memoryBound(newLease)
	l.mu.Lock()
	defer l.mu.Unlock()

	used := l.heapBytes() + l.pending + bytes
	if used > bound {
		return leaseUsage{limit: limitMemory, bound: bound}, false
	}

	// No user can be above its share while all users together are within one.
	if a.user != 0 && !exemptFromShare && !share.WithinFairShare(used, bound-used) {
		held := l.heapBytesOf(a.user) + l.pendingByUser[a.user] + bytes
		if !share.WithinFairShare(held, bound-used) {
			return l.userMemoryUsage(a.user, held, used, bound), false
		}
	}

	a.bytes += bytes
	l.pending += bytes
	l.pendingByUser[a.user] += bytes
	return leaseUsage{}, true
}

// release ends an admission. Its writes are in the ledgers by now, unless they have failed.
func (l *leaseLimits) release(a *leaseAdmission) {
	if a.bytes == 0 {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.pending -= a.bytes
	l.pendingByUser[a.user] -= a.bytes
	if l.pendingByUser[a.user] == 0 {
		delete(l.pendingByUser, a.user)
	}
	a.bytes = 0
}

// userMemoryUsage returns the usage of a user who holds a part of the used memory.
func (l *leaseLimits) userMemoryUsage(user uint64, held, used, bound int) leaseUsage {
	return leaseUsage{
		limit: limitUserMemory,
		used:  held,
		bound: share.FairShare(bound - (used - held)),
		user:  l.node.KnownAccess().UserName(user),
	}
}

// highestUsages returns, for each limit in use, the usage of the shard or user that is closest to it.
func (l *leaseLimits) highestUsages() map[leaseLimit]leaseUsage {
	highest := make(map[leaseLimit]leaseUsage)
	note := func(u leaseUsage) {
		if old, ok := highest[u.limit]; u.used > 0 && (!ok || u.ratio() > old.ratio()) {
			highest[u.limit] = u
		}
	}

	used := l.heapBytes()
	bound := l.memoryBound(true /* newLease */)
	note(leaseUsage{limit: limitMemory, used: used, bound: bound})
	for _, r := range l.node.Replicas() {
		tickets, ticketBytes := r.Locks().Usage()
		note(leaseUsage{limit: limitShardLeases, used: r.Leases().Len(), bound: lock.MaxLeases, shard: r.ID()})
		note(leaseUsage{limit: limitAttachedKeys, used: r.Leases().AttachedBytes(), bound: lock.MaxAttachedBytes, shard: r.ID()})
		note(leaseUsage{limit: limitLockTickets, used: tickets, bound: lock.MaxTickets, shard: r.ID()})
		note(leaseUsage{limit: limitLockTickets, used: ticketBytes, bound: lock.MaxTicketBytes, shard: r.ID()})
	}

	rules := l.node.KnownAccess()
	if rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON {
		return highest
	}
	bytesByUser := make(map[uint64]int)
	for _, r := range l.node.Replicas() {
		user, count := r.Leases().LargestOwner()
		note(leaseUsage{limit: limitUserLeases, used: count, bound: authz.MaxUserLeases, shard: r.ID(), user: rules.UserName(user)})
		r.Leases().Ledger().AddTo(bytesByUser)
		r.Locks().Ledger().AddTo(bytesByUser)
	}

	var largest uint64
	delete(bytesByUser, 0)
	for user, held := range bytesByUser {
		if held > bytesByUser[largest] {
			largest = user
		}
	}
	note(l.userMemoryUsage(largest, bytesByUser[largest], used, bound))
	return highest
}

// warnings describes the limits that are near or reached.
func (l *leaseLimits) warnings(nameUsers bool) (warnings []*kvdpb.NodeWarning) {
	highest := l.highestUsages()
	for _, limit := range allLeaseLimits {
		u, inUse := highest[limit]
		if !inUse || u.ratio() <= nearLimit {
			continue
		}
		if !nameUsers {
			u.user = ""
		}

		text := "a lease limit is over 80% used, "
		if u.ratio() >= atLimit {
			text = "a lease limit is reached, "
		}
		warning := &kvdpb.NodeWarning{Alert: kvdpb.AlertLeaseLimit, User: u.user, Text: text + u.describe()}
		if limit != limitMemory && limit != limitUserMemory {
			warning.Shard = &u.shard
		}
		warnings = append(warnings, warning)
	}
	return warnings
}

var leaseLimitUsageDesc = prometheus.NewDesc("kvd_lease_limit_usage_ratio",
	"Share of each lease limit in use, from 0 to 1, for the shard or user that is closest to it.", []string{"limit"}, nil)

// Describe implements prometheus.Collector.
func (l *leaseLimits) Describe(out chan<- *prometheus.Desc) { out <- leaseLimitUsageDesc }

// Collect implements prometheus.Collector.
func (l *leaseLimits) Collect(out chan<- prometheus.Metric) {
	highest := l.highestUsages()
	for _, limit := range allLeaseLimits {
		ratio := 0.0
		if u, inUse := highest[limit]; inUse {
			ratio = u.ratio()
		}
		out <- prometheus.MustNewConstMetric(leaseLimitUsageDesc, prometheus.GaugeValue, ratio, string(limit))
	}
}

// ChargeLeases charges the current size of the node's leases to the memory budget.
func (s *Server) ChargeLeases() { s.svc.leaseLimits.charge(s.svc.leaseLimits.heapBytes()) }

// ReleaseLeases undoes ChargeLeases.
func (s *Server) ReleaseLeases() { s.svc.leaseLimits.charge(0) }
