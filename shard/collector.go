package shard

import (
	"context"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/hlc"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/planner"
	"github.com/kvd-io/kvd/shard/replica"
)

// collector reports the current state of a node's replicas to Prometheus.
type collector struct {
	node       *Node
	replicas   *replicas
	clusterMap *mapView
	controller *meta.Controller
	quotas     *quotas
	clock      *hlc.Clock
	wall       func() time.Time

	// Replicas.
	leader      *prometheus.Desc
	hasLeader   *prometheus.Desc
	term        *prometheus.Desc
	applied     *prometheus.Desc
	committed   *prometheus.Desc
	revision    *prometheus.Desc
	queueGroups *prometheus.Desc
	queueBytes  *prometheus.Desc
	staleness   *prometheus.Desc
	history     *prometheus.Desc
	spareVoters *prometheus.Desc
	bytesBehind *prometheus.Desc
	load        *prometheus.Desc

	// Transactions, leases and locks.
	prepared    *prometheus.Desc
	decided     *prometheus.Desc
	latches     *prometheus.Desc
	waiting     *prometheus.Desc
	inDoubt     *prometheus.Desc
	leases      *prometheus.Desc
	expired     *prometheus.Desc
	expiredKeys *prometheus.Desc
	locks       *prometheus.Desc

	// The cluster.
	epoch       *prometheus.Desc
	shards      *prometheus.Desc
	slotless    *prometheus.Desc
	mapNodes    *prometheus.Desc
	unfinalized *prometheus.Desc
	planOpen    *prometheus.Desc
	planOldest  *prometheus.Desc
	nodes       *prometheus.Desc
	fullQuotas  *prometheus.Desc

	// Corruption.
	corrupt    *prometheus.Desc
	logCorrupt *prometheus.Desc
	repairs    *prometheus.Desc
	differing  *prometheus.Desc
	unverified *prometheus.Desc

	// Backups and mirrors.
	archiveAge   *prometheus.Desc
	drillAge     *prometheus.Desc
	mirrorBehind *prometheus.Desc
}

var _ prometheus.Collector = (*collector)(nil)

func newCollector(n *Node) *collector {
	labelled := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(name, help, labels, nil)
	}
	desc := func(name, help string) *prometheus.Desc { return labelled(name, help, "shard") }

	return &collector{
		node:        n,
		replicas:    &n.replicas,
		clusterMap:  n.clusterMap,
		controller:  n.controller,
		quotas:      n.quotas,
		clock:       n.clock,
		wall:        n.cfg.WallClock,
		leader:      desc("kvd_shard_leader", "1 while this node leads the shard and is serving requests."),
		hasLeader:   desc("kvd_shard_has_leader", "1 while the replica is the serving leader or knows which node is."),
		term:        desc("kvd_shard_term", "Raft term."),
		applied:     desc("kvd_shard_applied_index", "Log index that the state machine has applied."),
		committed:   desc("kvd_shard_committed_index", "Highest log index known to be committed."),
		revision:    desc("kvd_shard_revision", "Last applied revision."),
		queueGroups: desc("kvd_shard_queue_groups", "Command groups waiting to be proposed."),
		queueBytes:  desc("kvd_shard_queue_bytes", "Bytes of commands waiting to be proposed."),
		staleness:   desc("kvd_shard_staleness_seconds", "Upper bound on the staleness of the replica's data."),
		prepared:    desc("kvd_txn_prepared", "Prepared intents of cross-shard transactions."),
		inDoubt: desc("kvd_txn_in_doubt_seconds",
			"Age of the oldest prepared intent, or 0 if there is none. Reported by the shard's leader."),
		decided: desc("kvd_txn_decided",
			"Transactions that this shard has decided but some participants have not yet executed."),
		latches: desc("kvd_txn_latches", "Latches held or awaited on the shard's leader."),
		waiting: desc("kvd_txn_waiting", "Latches awaited on the shard's leader."),
		leases:  desc("kvd_leases", "Leases whose owner slot belongs to the shard."),
		expired: desc("kvd_leases_expired_total",
			"Leases and sessions, of any API, that this node expired as the shard's leader."),
		expiredKeys: desc("kvd_keys_expired_total",
			"Keys that this node deleted as the shard's leader because their TTL had elapsed."),
		locks:    desc("kvd_lock_tickets", "Holders and waiters of the shard's locks."),
		epoch:    labelled("kvd_map_epoch", "Epoch of the cluster map."),
		shards:   labelled("kvd_map_shards", "Shards in the cluster map, including the meta shard. Each has one leader."),
		slotless: desc("kvd_shard_without_slots", "1 for each new or leaving shard that neither owns nor receives slots. Reported by the meta shard's leader."),
		mapNodes: labelled("kvd_map_nodes", "Nodes in the cluster map."),
		unfinalized: labelled("kvd_upgrade_unfinalized",
			"1 if all nodes run a new release, but the upgrade has not been finalized."),
		spareVoters: desc("kvd_shard_spare",
			"Additional voter failures that the shard can tolerate. Reported by its leader, except for shards configured with one or two voters."),
		load: desc("kvd_shard_load",
			"Commands and reads per second, averaged over a minute. Reported by the shard's leader; 0 during its first minute."),
		bytesBehind: labelled("kvd_member_behind_bytes",
			"Estimated bytes that a node's replica needs to catch up. Reported by the shard's leader.", "shard", "node"),
		planOpen: labelled("kvd_plan_open",
			"Pending replica changes by current step. Reported by the meta shard's leader.", "kind"),
		planOldest: labelled("kvd_plan_oldest_seconds",
			"Time that the oldest pending replica change has spent in its current step, or 0 if there is none."),
		nodes:      labelled("kvd_nodes", "Nodes in the cluster by state. Reported by the meta shard's leader.", "state"),
		fullQuotas: labelled("kvd_quotas_full", "Quotas that are full. Reported by the meta shard's leader."),
		archiveAge: labelled("kvd_backup_age_seconds",
			"Age of the latest restore point in an archive. Reported by nodes with a meta shard replica. The by label is follow or create.",
			"archive", "by"),
		history: desc("kvd_history_kept_bytes",
			"Bytes of overwritten and deleted versions that are still readable, counted since the node started."),
		corrupt:    labelled("kvd_replicas_corrupt", "Corrupt replicas on this node that are waiting to be repaired."),
		logCorrupt: labelled("kvd_log_corrupt", "1 if this node's Raft log is corrupt, and the node has not repaired or replaced it yet."),
		repairs:    labelled("kvd_replicas_repaired", "Repairs of corrupt replicas on this node in the last 24 hours. A rebuild counts as one."),
		unverified: labelled("kvd_replicas_unverified", "Replicas whose data files have not been verified since the node started."),
		differing: labelled("kvd_shards_differing",
			"Shards whose replicas differed without a majority when this node last compared them."),
		mirrorBehind: labelled("kvd_mirror_behind_seconds",
			"Age of the latest change replicated to a mirror of this cluster. Reported by nodes with a meta shard replica.",
			"mirror"),
		drillAge: labelled("kvd_backup_drill_age_seconds",
			"Time since an archive's last test restore. Reported by nodes with a meta shard replica.", "archive"),
	}
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		c.leader, c.hasLeader, c.term, c.applied, c.committed, c.revision, c.queueGroups, c.queueBytes, c.staleness,
		c.epoch, c.shards, c.slotless, c.mapNodes, c.unfinalized,
		c.prepared, c.inDoubt, c.decided, c.latches, c.waiting, c.leases, c.expired, c.expiredKeys, c.locks,
		c.spareVoters, c.bytesBehind, c.load, c.planOpen, c.planOldest, c.nodes, c.fullQuotas,
		c.archiveAge, c.drillAge, c.mirrorBehind, c.history,
		c.corrupt, c.logCorrupt, c.repairs, c.differing, c.unverified,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}

	m, _ := c.clusterMap.Get()
	gauge(c.epoch, float64(m.Epoch))
	gauge(c.shards, float64(len(m.Shards)+1))
	gauge(c.mapNodes, float64(len(m.Nodes)))
	unfinalized := 0.0
	if m.UpgradeUnfinalized() {
		unfinalized = 1
	}
	gauge(c.unfinalized, unfinalized)

	gauge(c.corrupt, float64(len(c.node.quarantine.pendingShards())))
	logCorrupt := 0.0
	if c.node.logScrubber.corruption() != nil {
		logCorrupt = 1
	}
	gauge(c.logCorrupt, logCorrupt)
	gauge(c.repairs, float64(len(c.node.recentRepairs())))
	gauge(c.differing, float64(len(c.node.comparer.differingShards())))
	gauge(c.unverified, float64(len(c.node.unverifiedReplicas())))

	for _, r := range c.replicas.all() {
		c.collectReplica(r, gauge)
		label := strconv.FormatUint(uint64(r.ID()), 10)
		ch <- prometheus.MustNewConstMetric(c.expired, prometheus.CounterValue, float64(r.Lessor().Expired()), label)
		ch <- prometheus.MustNewConstMetric(c.expiredKeys, prometheus.CounterValue, float64(r.Lessor().ExpiredKeys()), label)
		if r.ID() == MetaShard {
			c.collectArchives(r, gauge)
		}
		if l := r.Leadership(); l != nil && l.Leads() {
			c.collectGroup(r, l, m, gauge)
			if r.ID() == MetaShard {
				c.collectCluster(m, gauge)
			}
		}
	}
}

type gaugeFunc func(d *prometheus.Desc, v float64, labels ...string)

func (c *collector) collectReplica(r *Replica, gauge gaugeFunc) {
	label := strconv.FormatUint(uint64(r.ID()), 10)
	leads, known := 0.0, 0.0
	leader, _ := r.Leader()
	if r.IsLeader() {
		leads = 1
		known = 1
	} else if leader != "" && leader != r.Member().Node {
		known = 1
	}

	group := r.Group().Status()
	groups, bytes := r.QueueDepth()
	gauge(c.leader, leads, label)
	gauge(c.hasLeader, known, label)
	gauge(c.term, float64(group.Term), label)
	gauge(c.applied, float64(r.Store().AppliedIndex()), label)
	gauge(c.committed, float64(group.CommitIndex), label)
	gauge(c.revision, float64(r.Store().Revision()), label)
	gauge(c.history, float64(r.FSM().HistoryBytes(r.Store().State().CompactedRevision)), label)
	gauge(c.queueGroups, float64(groups), label)
	gauge(c.queueBytes, float64(bytes), label)
	gauge(c.prepared, float64(len(r.FSM().Intents().All())), label)
	gauge(c.decided, float64(len(r.FSM().Intents().Decisions())), label)
	gauge(c.leases, float64(r.FSM().Leases().Len()), label)
	gauge(c.locks, float64(r.FSM().Locks().Len()), label)

	if l := r.Leadership(); l != nil {
		total, waiting := l.Latches.Len()
		gauge(c.latches, float64(total), label)
		gauge(c.waiting, float64(waiting), label)
	}
	if age, ok := r.FollowerAge(); ok && leads == 0 {
		gauge(c.staleness, age.Seconds(), label)
	}
}

// collectGroup reports the leader's view of the other replicas of a shard.
func (c *collector) collectGroup(r *Replica, l *replica.Leadership, m *Map, gauge gaugeFunc) {
	label := strconv.FormatUint(uint64(r.ID()), 10)
	group, _ := r.Configuration(l.Leadership)
	if spare, ok := planner.SpareVoters(m.ClusterMap, group); ok {
		gauge(c.spareVoters, float64(spare), label)
	}
	gauge(c.load, r.Load(), label)

	// Only the leader reports this: after a restart, a follower may not have applied the resolution of an old transaction yet.
	inDoubt := time.Duration(0)
	for _, p := range r.FSM().Intents().All() {
		inDoubt = max(inDoubt, c.clock.Since(p.Revision))
	}
	gauge(c.inDoubt, inDoubt.Seconds(), label)

	// A node that has lost its disk may have two members. Report the newer one.
	newest := make(map[string]planner.Member, len(group.Members))
	for _, member := range group.Members {
		if member.ID.Number >= newest[member.ID.Node].ID.Number {
			newest[member.ID.Node] = member
		}
	}
	for node, member := range newest { // the order does not matter
		if member.ID != group.Leader {
			gauge(c.bytesBehind, float64(member.BehindBytes), label, node)
		}
	}
}

// collectCluster reports the meta shard leader's view of the nodes and of the work in progress.
func (c *collector) collectCluster(m *Map, gauge gaugeFunc) {
	// Only the leader reports this: a node with an outdated map would hide the outage of a shard that has since got slots.
	for _, s := range m.Shards {
		if !m.MayHaveSlots(s.Id) {
			gauge(c.slotless, 1, strconv.FormatUint(uint64(s.Id), 10))
		}
	}

	facts, complete := c.controller.Facts(m.ClusterMap)
	if !complete {
		return
	}

	states := map[string]int{"in": 0, "joining": 0, "drained": 0, "leaving": 0, "silent": 0}
	for _, n := range c.controller.NodeStates(facts) {
		states[n.State]++
	}
	for state, n := range states {
		gauge(c.nodes, float64(n), state)
	}

	kinds, oldest := c.controller.OpenWork()
	for kind, n := range kinds {
		gauge(c.planOpen, float64(n), kind)
	}
	gauge(c.planOldest, oldest.Seconds())
	gauge(c.fullQuotas, float64(len(c.quotas.sums.Load().full)))
}

// archivesTimeout limits how long a scrape waits for the store.
const archivesTimeout = time.Second

// collectArchives reports the age of each archive, from a replica of the meta shard.
func (c *collector) collectArchives(r *Replica, gauge gaugeFunc) {
	ctx, cancel := context.WithTimeout(context.Background(), archivesTimeout)
	defer cancel()
	archives, err := meta.Archives(ctx, r.Store())
	if err != nil {
		return // the store is closed, or has failed and reports that itself
	}

	for _, a := range archives {
		if mirror, ok := strings.CutPrefix(a.Archive, kvdpb.MirrorNotePrefix); ok {
			gauge(c.mirrorBehind, c.clock.Since(a.Revision).Seconds(), mirror)
		}
		if a.Revision > 0 && kvdpb.IsBackupNote(a.Archive) {
			method := "create"
			if a.Follows {
				method = "follow"
			}
			gauge(c.archiveAge, c.clock.Since(a.Revision).Seconds(), a.Archive, method)
		}
		if a.DrilledMs > 0 {
			drilledAt := time.UnixMilli(int64(a.DrilledMs))
			gauge(c.drillAge, c.wall().Sub(drilledAt).Seconds(), a.Archive)
		}
	}
}
