package planner

import (
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/shard/member"
)

// TestAssignVotes has examples of which replicas of a shard should vote. A replica that is "new" has all data, but no
// vote yet.
func TestAssignVotes(t *testing.T) {
	for _, tc := range []struct {
		shard    uint32
		replicas string
		policy   uint32 // replicas of each shard; 0: the default
		votes    string
		because  string
	}{
		{1, "votes votes votes", 0, "n1 n2 n3", "all do already"},
		{1, "votes votes new", 0, "n1 n2 n3", "three survive a failure"},
		{1, "votes new", 0, "n1", "two survive less than one"},
		{1, "votes new", 2, "n1 n2", "the policy asks for two"},
		{1, "votes votes new new", 0, "n1 n2 n3", "four survive no more than three"},
		{1, "votes votes away", 0, "n1 n2 n3", "a node that is away for a moment keeps its votes"},
		{1, "votes votes dead new", 0, "n1 n2 n4", "a new replica gets the vote of the dead one"},
		{metaShard, "votes votes votes votes dead", 0, "n1 n2 n3 n4 n5", "four votes survive no more than five of which one is dead"},
		{metaShard, "votes votes votes dead new", 0, "n1 n2 n3", "the group would depend on the new one, beside a dead one"},
	} {
		m := &kvdpb.ClusterMap{Policy: &kvdpb.Policy{Replicas: tc.policy}}
		c, s := &cluster{facts: Facts{Map: m}, byName: map[string]*node{}}, &shard{id: tc.shard}
		for i, state := range strings.Fields(tc.replicas) {
			m.Nodes = append(m.Nodes, &kvdpb.Node{Id: nodeName(i + 1)})
			c.byName[nodeName(i+1)] = &node{name: nodeName(i + 1), offline: state == "away" || state == "dead"}
			s.members = append(s.members, replica{
				ID:       member.ID{Node: nodeName(i + 1)},
				learner:  state == "new",
				offline:  state == "away" || state == "dead",
				dead:     state == "dead",
				inGroup:  true,
				reported: Member{Votes: state != "new", CaughtUp: true},
			})
		}

		c.assignVotes(s)
		var votes []string
		for _, r := range s.members {
			if !r.learner {
				votes = append(votes, r.Node)
			}
		}
		if got := strings.Join(votes, " "); got != tc.votes {
			t.Errorf("%s: %s vote, want %s, because %s", tc.replicas, got, tc.votes, tc.because)
		}
	}
}

// TestSpareVoters: it returns how many more voters may fail, and which shards never survive a failure.
func TestSpareVoters(t *testing.T) {
	const able, silent, late, learner = 'a', 's', 'l', 'n'
	for _, c := range []struct {
		members  string // the first one leads
		replicas uint32 // replica count in the policy
		nodes    int
		want     int
		ok       bool
	}{
		{"aaa", 0, 3, 1, true},
		{"aas", 0, 3, 0, true},
		{"ass", 0, 3, 0, true},
		{"aal", 0, 3, 0, true},
		{"aan", 0, 3, 0, true}, // two voters, and a third to come
		{"aaaaa", 5, 5, 2, true},
		{"aaaas", 5, 5, 1, true},
		{"aaaa", 4, 4, 1, true},
		{"a", 0, 1, 0, false},
		{"a", 1, 3, 0, false},
		{"aa", 2, 3, 0, false},
		{"a", 0, 3, 0, true}, // recovered, or about to grow
	} {
		m := &kvdpb.ClusterMap{FeatureLevel: level.Oldest, Policy: &kvdpb.Policy{Replicas: c.replicas}}
		for i := range c.nodes {
			m.Nodes = append(m.Nodes, &kvdpb.Node{Id: string(rune('a' + i))})
		}
		g := Group{Shard: 1}
		for i, kind := range c.members {
			peer := Member{ID: member.ID{Node: string(rune('a' + i))}, Votes: kind != learner, CaughtUp: kind != late}
			if kind == silent {
				peer.UnreachableFor = time.Minute
			}
			g.Members = append(g.Members, peer)
		}

		if n, ok := SpareVoters(m, g); n != c.want || ok != c.ok {
			t.Errorf("%s, %d replicas wanted, %d nodes: %d, %t, want %d, %t", c.members, c.replicas, c.nodes, n, ok, c.want, c.ok)
		}
	}
}
