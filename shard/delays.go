package shard

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/shard/latency"
	"github.com/kvd-io/kvd/shard/transport"
)

// methodDelays returns a node's peerpb.DelayReport. The request is empty.
const methodDelays uint8 = 17

// delays measures what a commit waits for on this node: its CPU, its log, and the round trips to its peers.
type delays struct {
	node        string
	clusterMap  *mapView
	declineLead *declineReasons
	transport   *transport.Transport
	alive       func(node string) bool
	postponed   func() (shards []uint32)

	mu         sync.Mutex // guards the fields below
	cpuWait    latency.History
	write      latency.History
	roundTrips map[string]*latency.History // by reachable peer
}

func newDelays(n *Node) *delays {
	return &delays{
		node:        n.cfg.Node,
		clusterMap:  n.clusterMap,
		declineLead: &n.declineLead,
		transport:   n.transport,
		alive:       n.alive,
		postponed:   n.postponedShards,
	}
}

// sample records the current delays. It is called every latency.SampleInterval.
//
// An unreachable peer loses its history, so that an outage does not count against a node that has come back.
func (d *delays) sample(cpuWait, write time.Duration) {
	m, _ := d.clusterMap.Get()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.cpuWait.Add(cpuWait)
	d.write.Add(write)

	reachable := make(map[string]*latency.History, len(m.Nodes))
	for _, peer := range m.Nodes {
		if peer.Id == d.node || !d.alive(peer.Id) {
			continue
		}
		history := d.roundTrips[peer.Id]
		if history == nil {
			history = new(latency.History)
		}
		history.Add(d.transport.RoundTripTime(peer.Id))
		reachable[peer.Id] = history
	}
	d.roundTrips = reachable
}

// report returns the delays of this node.
func (d *delays) report() *peerpb.DelayReport {
	d.mu.Lock()
	defer d.mu.Unlock()
	summarize := func(statistic func(*latency.History) time.Duration) *peerpb.Delays {
		summary := &peerpb.Delays{
			CpuWaitNs:   int64(statistic(&d.cpuWait)),
			WriteNs:     int64(statistic(&d.write)),
			RoundTripNs: make(map[string]int64, len(d.roundTrips)),
		}
		for peer, history := range d.roundTrips {
			summary.RoundTripNs[peer] = int64(statistic(history))
		}
		return summary
	}

	return &peerpb.DelayReport{
		Mean:               summarize((*latency.History).Expected),
		Sustained:          summarize((*latency.History).Sustained),
		DeclinesLeadership: d.declineLead.any(),
	}
}

// serve handles methodDelays.
func (d *delays) serve(context.Context, string, []byte) ([]byte, error) {
	report := d.report()
	report.PostponedShards = d.postponed()
	return proto.Marshal(report)
}

// collect returns this node's report, and the given peers' reports as far as they are known.
func (d *delays) collect(ctx context.Context, own *peerpb.DelayReport, peers []string) delayReports {
	ctx, cancel := context.WithTimeout(ctx, timing.PeerTimeout)
	defer cancel()

	fetched := make([]*peerpb.DelayReport, len(peers))
	var calls sync.WaitGroup
	for i, peer := range peers {
		if d.alive(peer) {
			calls.Go(func() { fetched[i] = d.fetch(ctx, own, peer) })
		}
	}
	calls.Wait()

	reports := delayReports{d.node: own}
	for i, report := range fetched {
		if report != nil {
			reports[peers[i]] = report
		}
	}
	return reports
}

// fetch returns the report of a peer. If the request fails, the peer is assumed to have the network and
// CPU of this node, and the disk that its responses to appends show. Without such responses, fetch returns nil.
func (d *delays) fetch(ctx context.Context, own *peerpb.DelayReport, peer string) *peerpb.DelayReport {
	report := new(peerpb.DelayReport)
	resp, err := d.transport.Call(ctx, peer, methodDelays, nil)
	if err == nil && proto.Unmarshal(resp, report) == nil {
		return report
	}

	writes := d.transport.WriteLatency(peer)
	if writes.Writes == 0 {
		return nil
	}
	assume := func(like *peerpb.Delays) *peerpb.Delays {
		assumed := &peerpb.Delays{
			CpuWaitNs:   like.CpuWaitNs,
			WriteNs:     int64(max(writes.Mean, writes.LastDuration)),
			RoundTripNs: maps.Clone(like.RoundTripNs),
		}
		assumed.RoundTripNs[d.node] = like.RoundTripNs[peer]
		return assumed
	}
	return &peerpb.DelayReport{Mean: assume(own.Mean), Sustained: assume(own.Sustained)}
}

// delayReports has the reports of several nodes, by node.
type delayReports map[string]*peerpb.DelayReport

// commitTime is the estimated duration of a commit under one leader.
type commitTime struct {
	total time.Duration
	cause string // what it mostly waits for
}

// Values of commitTime.cause.
const (
	causeCPU     = "the CPU"
	causeDisk    = "the disk"
	causeNetwork = "the network"
)

// commitTime estimates how long a commit takes if leader leads: its wait for a CPU, plus its own write or the round trip and
// write of the last follower that a quorum needs, whichever is longer. statistic selects a part of the reports.
func (r delayReports) commitTime(leader string, voters []string, statistic func(*peerpb.DelayReport) *peerpb.Delays) commitTime {
	own := statistic(r[leader])
	var acks []time.Duration
	for _, node := range voters {
		if node == leader {
			continue
		}
		roundTrip, reachable := own.GetRoundTripNs()[node]
		if !reachable {
			roundTrip = int64(timing.NodeAlive)
		}
		// Both ends measure the link, and the one that leads more shards has more samples.
		follower := statistic(r[node])
		roundTrip = max(roundTrip, follower.GetRoundTripNs()[leader])
		acks = append(acks, time.Duration(roundTrip+follower.GetWriteNs()))
	}

	slices.Sort(acks)
	var quorum time.Duration
	if len(acks) > 0 {
		quorum = acks[(len(acks)+1)/2-1]
	}
	cpuWait := time.Duration(own.GetCpuWaitNs())
	write := time.Duration(own.GetWriteNs())

	commit := commitTime{total: cpuWait + max(write, quorum), cause: causeNetwork}
	switch {
	case cpuWait > commit.total/3: // it also lengthens the round trips that the peers measure
		commit.cause = causeCPU
	case write >= quorum:
		commit.cause = causeDisk
	}
	return commit
}
