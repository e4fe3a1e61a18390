package cluster

import (
	"testing"
	"time"
)

// An overdue batched read makes the client look up the leader of each of its shards, with as few probes as possible.
func TestProbeCoversAllShardsOfRead(t *testing.T) {
	c := &Cluster{sharedState: new(sharedState)}
	c.cfg.AttemptTimeout = time.Second
	c.started = time.Now().Add(-time.Minute)
	newNode := func() *Node { return &Node{cluster: c, closed: true} } // records polls, but sends nothing
	leader := newNode()
	first := newNode()
	second := newNode()
	redundant := newNode()

	read := &call{attemptTiming: attemptTiming{deadline: time.Now().Add(time.Hour)}}
	for _, replicas := range [][]*Replica{{{Node: first}}, {{Node: second}}, {{Node: redundant}, {Node: first}}} {
		sh := &Shard{routing: new(routing)}
		sh.replicas.Store(&replicas)
		read.reads = append(read.reads, &ShardRead{Shard: sh})
	}
	m := &message{calls: []*call{read}, liveCalls: 1, queue: &batchQueue{shard: read.reads[0].Shard}, stream: &stream{link: new(link)}}
	leader.senders = map[*Cluster]*sender{nil: {inFlight: map[uint64]*message{1: m}}}
	leader.sweep(slowTicks)

	for i, n := range []*Node{first, second, redundant} {
		if got, want := n.mapRequests.polledAt.Load() != 0, n != redundant; got != want {
			t.Errorf("follower %d: got polled %t, want %t", i, got, want)
		}
	}
}
