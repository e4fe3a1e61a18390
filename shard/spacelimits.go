package shard

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/member"
	"github.com/kvd-io/kvd/shard/replica"
)

// spaceLimits holds the restrictions that nearly full disks impose on the shards.
//
// A shard accepts new data while a majority of its replicas has space and has caught up. Otherwise it rejects new data as
// soon as the first of its disks is nearly full: the other disks would be full soon after, and the first one would use up
// the reserve that deletes need. Before that point, new data waits for replicas that are far behind, because later their
// disks could not hold both a snapshot and the data file.
//
// Commands that free space, such as deletes, are always accepted. They use the reserve, as do cleanup writes
// within the bounds of AdmitCleanup.
type spaceLimits struct {
	newDataErrs        map[uint32]error // why a shard accepts no new data
	full               map[uint32]bool  // shards that accept no new data until keys are deleted or space is added
	newSlotsErrs       map[uint32]error // why a shard accepts no incoming slots; set before newDataErrs
	newDataErrAsLeader error            // if set, all shards that this node leads reject new data
	shortHistory       map[uint32]bool  // shards that keep only a short history to relieve full disks
	dropHolds          map[uint32]bool  // shards that also give up the history that backups and moves hold
}

const (
	// maxLagWait is how long new data waits for a replica that does not catch up.
	maxLagWait = 10 * time.Second
	// maxAwaitedLag is how far behind a replica may be for new data to wait for it.
	maxAwaitedLag = 1 << 30 // bytes
)

// laggingReplica is a replica that is far behind its leader, which is on this node.
type laggingReplica struct {
	shard uint32
	id    member.ID
}

// lagProgress records whether a lagging replica catches up.
type lagProgress struct {
	minBytes uint64    // smallest lag seen so far
	since    time.Time // when it reached minBytes
}

// blockedEverywhere reports whether the shard would accept no new data on any other leader either.
func (s *spaceLimits) blockedEverywhere(shard uint32) bool {
	if s == nil || s.newDataErrs[shard] != nil {
		return true
	}
	return shard == MetaShard && len(s.newDataErrs) > 0
}

// updateLimits recomputes the limits from the free space on all nodes' disks.
func (d *disk) updateLimits() {
	d.mu.Lock()
	defer d.mu.Unlock()

	low := make(map[string]diskNotice)
	for node, notice := range d.notices {
		if time.Since(notice.reportedAt) > noticeTTL {
			delete(d.notices, node)
			continue
		}
		low[node] = notice
	}
	if d.ownNotice.level > spaceEnough {
		low[d.node] = d.ownNotice
	}

	var limits *spaceLimits
	if len(low) > 0 || slices.ContainsFunc(d.replicas.all(), leadsFullFollowers) {
		limits = &spaceLimits{
			newDataErrs:  make(map[uint32]error),
			full:         make(map[uint32]bool),
			newSlotsErrs: make(map[uint32]error),
			shortHistory: make(map[uint32]bool),
			dropHolds:    make(map[uint32]bool),
		}
		if d.ownNotice.level == reserveExhausted {
			limits.newDataErrAsLeader = fmt.Errorf("%w: %s", ErrNoSpace, d.ownNotice.reason)
		}
		m, _ := d.clusterMap.Get()
		for _, s := range m.Shards {
			d.limitShard(s, low, limits)
		}
	} else {
		clear(d.lagging)
	}

	d.reserveUse.forgetUnblocked(limits)
	previous := d.limits.Swap(limits)
	if previous != nil || limits != nil {
		notify.Wake(d.reclaimSoon)
	}
	if limits != nil {
		for id := range limits.newDataErrs { // the order does not matter
			if r, ok := d.replicas.get(id); ok {
				r.WakeProposer() // it may be holding back puts, which are now rejected
			}
		}
	}
}

// limitShard adds a shard's restrictions to limits. low contains the nodes that are low on space. The caller holds mu.
func (d *disk) limitShard(s *kvdpb.Shard, low map[string]diskNotice, limits *spaceLimits) {
	lagging, awaited := d.laggingNodes(s.Id)
	withSpace := 0
	var fullReason, lowReason string
	for _, node := range s.Replicas {
		notice, isLow := low[node]
		switch {
		case isLow && notice.level >= diskFull:
			fullReason = notice.reason
		case isLow:
			lowReason = notice.reason
		case d.alive(node) && !lagging[node]:
			withSpace++
		}
	}

	r, isLocal := d.replicas.get(s.Id)
	anyDiskFull := fullReason != ""
	if !anyDiskFull && isLocal {
		anyDiskFull = leadsFullFollowers(r)
	}
	limits.shortHistory[s.Id] = anyDiskFull
	if reason := cmp.Or(fullReason, lowReason); reason != "" {
		limits.newSlotsErrs[s.Id] = fmt.Errorf("slots are waiting for disk space: %s", reason)
	}

	if withSpace > len(s.Replicas)/2 {
		return // a quorum has space
	}
	switch {
	case fullReason != "":
		limits.full[s.Id] = true
		limits.dropHolds[s.Id] = !majorityHasSpace(s, low)
		limits.newDataErrs[s.Id] = fmt.Errorf("%w: %s: delete keys (deletes are always accepted), or add disk space",
			ErrNoSpace, fullReason)
	case lowReason != "" && awaited != "":
		limits.newDataErrs[s.Id] = fmt.Errorf("%w: %s; new data is blocked until node %s has caught up",
			ErrNoSpace, lowReason, awaited)
	}
}

// majorityHasSpace reports whether most of a shard's current and future voters are on nodes that are not in low. Replicas that
// are unreachable, lagging or being rebuilt count too: the shard accepts new data again when they have caught up, whereas
// the gap that a dropped hold leaves in a backup is permanent.
func majorityHasSpace(s *kvdpb.Shard, low map[string]diskNotice) bool {
	nodes := slices.Clone(s.Replicas)
	for _, m := range s.Members {
		if !m.Learner && !m.Leaving && !slices.Contains(nodes, m.Node) {
			nodes = append(nodes, m.Node)
		}
	}

	withSpace := 0
	for _, node := range nodes {
		if _, isLow := low[node]; !isLow {
			withSpace++
		}
	}
	return withSpace > len(nodes)/2
}

// leadsFullFollowers reports whether a replica leads followers whose disks cannot hold the shard's data.
func leadsFullFollowers(r *Replica) bool { return len(r.Group().FullFollowers()) > 0 }

// laggingNodes returns the nodes whose replicas of a shard are far behind, and one of them for which new data should
// wait, if any. It returns nothing unless this node leads the shard. The caller holds mu.
func (d *disk) laggingNodes(shard uint32) (nodes map[string]bool, awaited string) {
	r, ok := d.replicas.get(shard)
	if !ok {
		return nil, ""
	}
	l := r.Leadership()
	if l == nil || !l.Leads() {
		return nil, ""
	}

	nodes = make(map[string]bool)
	group, _ := r.Configuration(l.Leadership)
	for _, m := range group.Members {
		key := laggingReplica{shard, m.ID}
		if !m.Votes || m.BehindBytes <= d.farBehindBytes {
			delete(d.lagging, key)
			continue
		}

		nodes[m.ID.Node] = true
		progress, known := d.lagging[key]
		if !known || m.BehindBytes < progress.minBytes {
			progress = lagProgress{minBytes: m.BehindBytes, since: time.Now()}
			d.lagging[key] = progress
		}
		reachable := m.UnreachableFor < replica.AliveWithin
		catchingUp := m.BehindBytes <= maxAwaitedLag && time.Since(progress.since) < maxLagWait
		if reachable && catchingUp {
			awaited = m.ID.Node
		}
	}
	return nodes, awaited
}

// CheckSpace returns nil if a shard accepts new data, or ErrNoSpace with the reason. Deletes are always accepted.
func (n *Node) CheckSpace(shard uint32) error { return n.disk.CheckSpace(shard) }

// CheckSpace implements Node.CheckSpace and replica.DiskSpace.
func (d *disk) CheckSpace(shard uint32) error {
	limits := d.limits.Load()
	if limits == nil {
		return nil
	}
	if err := limits.newDataErrs[shard]; err != nil {
		return err
	}

	if limits.newDataErrAsLeader == nil {
		return nil
	}
	if r, isLocal := d.replicas.get(shard); isLocal && r.IsLeader() {
		return limits.newDataErrAsLeader // until the spaceReclaimer has transferred leadership
	}
	return nil
}

// ShardIsFull reports whether a shard accepts no new data until keys are deleted or its disks get more space. The shard needs no
// replica on this node.
func (n *Node) ShardIsFull(shard uint32) bool {
	limits := n.disk.limits.Load()
	return limits != nil && limits.full[shard]
}

// CheckSpaceForSlots returns nil if the shard may take over slots of other shards. All of its disks need space for that,
// and more than for new data, so that a move never leads to rejected writes.
func (d *disk) CheckSpaceForSlots(shard uint32) error {
	if limits := d.limits.Load(); limits != nil {
		return limits.newSlotsErrs[shard]
	}
	return nil
}

// DiskWarning returns an error if full disks make a shard with a replica here reject new data, or if this node's disk is
// nearly full.
func (n *Node) DiskWarning() error {
	for _, r := range n.replicas.all() {
		if err := n.CheckSpace(r.ID()); err != nil {
			return fmt.Errorf("writes are rejected: %w", err)
		}
	}
	if reason := n.disk.fullReason(); reason != "" {
		return fmt.Errorf("%w: %s: other nodes continue to serve", ErrNoSpace, reason)
	}
	return nil
}
