package shard

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// founder returns a node that bootstraps a cluster with the current release.
func founder(node string, incarnation uint64) meta.Founder {
	return meta.Founder{Node: node, Incarnation: incarnation, FeatureLevel: FeatureLevel}
}

// TestDecideBootstrap checks what a new node does for each kind of response.
func TestDecideBootstrap(t *testing.T) {
	layout := meta.BootstrapPlan{Members: []string{"n1", "n2", "n3"}, Shards: 4, Replicas: 3}
	fresh := func(node string, incarnation uint64) nodeResponse {
		return nodeResponse{Founder: founder(node, incarnation), outsideCluster: true, plan: layout}
	}
	unreachable := func(node string) nodeResponse {
		return nodeResponse{Founder: meta.Founder{Node: node}, unreachableReason: node + " (refused)"}
	}
	member := func(node, cluster string) nodeResponse {
		return nodeResponse{Founder: founder(node, 9), clusterID: cluster}
	}
	founding := func(node string, founders ...meta.Founder) nodeResponse {
		return nodeResponse{Founder: founder(node, 9), founders: founders, plan: layout}
	}

	other := fresh("n3", 3)
	other.plan.Shards = 8
	joiner := fresh("n4", 4)
	removed := fresh("n1", 1)
	removed.clusterID = "ours"
	changed := fresh("n1", 1)
	changed.plan.Replicas = 1
	note := []meta.Founder{founder("n1", 1), founder("n2", 2), founder("n3", 3)}

	for _, tc := range []struct {
		name    string
		self    nodeResponse
		others  []nodeResponse
		do      bootstrapAction
		cluster string // cluster to join
		reason  string // why it waits
	}{
		{"all are new", fresh("n1", 1), []nodeResponse{fresh("n2", 2), fresh("n3", 3)}, actionProposeBootstrap, "", ""},
		{"another begins", fresh("n2", 2), []nodeResponse{fresh("n1", 1), fresh("n3", 3)}, actionWait, "", "n1 is about to"},
		{"one is unreachable", fresh("n1", 1), []nodeResponse{fresh("n2", 2), unreachable("n3")}, actionWait, "", "n3 (refused)"},
		{"another process has the name", fresh("n1", 1),
			[]nodeResponse{unreachable("n2"), {nameTakenReason: "node n1 is already running at a:1"}}, actionWait, "", "a different --name"},
		{"a cluster exists", fresh("n1", 1), []nodeResponse{unreachable("n2"), member("n3", "ours")}, actionJoinCluster, "ours", ""},
		{"two clusters exist", fresh("n1", 1), []nodeResponse{member("n2", "a"), member("n3", "b")}, actionWait, "", "different clusters"},
		{"one has begun", fresh("n1", 1), []nodeResponse{unreachable("n2"), founding("n3", note...)}, actionBootstrap, "", ""},
		{"one has begun, and the flags have changed", changed, []nodeResponse{unreachable("n2"), founding("n3", note...)}, actionBootstrap, "", ""},
		{"one has begun without this disk", fresh("n1", 7), []nodeResponse{fresh("n2", 2), founding("n3", note...)}, actionWait, "", "different data directory"},
		{"one was started for another layout", fresh("n1", 1), []nodeResponse{fresh("n2", 2), other}, actionWait, "", "8 shards"},
		{"only the others may found", joiner, []nodeResponse{fresh("n1", 1), fresh("n2", 2), fresh("n3", 3)}, actionWait, "", "could join"},
		{"removed, and no node responds", removed, []nodeResponse{unreachable("n2"), unreachable("n3")}, actionWait, "", "n2 (refused)"},
		{"removed, and the others are new", removed, []nodeResponse{fresh("n2", 2), fresh("n3", 3)}, actionWait, "", "its cluster"},
	} {
		got := decideBootstrap(tc.self, tc.others)
		if got.action == actionBootstrap && !got.plan.Equal(layout) {
			t.Errorf("%s: it bootstraps by %s", tc.name, got.plan)
		}
		if got.action != tc.do || got.clusterID != tc.cluster || (got.reason != "") != (tc.do == actionWait) || !strings.Contains(got.reason, tc.reason) {
			t.Errorf("%s: %+v", tc.name, got)
		}
	}
}

// TestFoundingTakesTwoPolls: one poll is not enough, because its responses are from different points in time. In
// between, a node may have bootstrapped a cluster, and another may have lost its disk.
func TestFoundingTakesTwoPolls(t *testing.T) {
	layout := meta.BootstrapPlan{Members: []string{"n1", "n2"}, Shards: 4, Replicas: 2}
	n1 := nodeResponse{Founder: founder("n1", 1), outsideCluster: true, plan: layout}
	n2, emptied := n1, n1
	n2.Founder, emptied.Founder = founder("n2", 2), founder("n2", 3)
	var s bootstrapSearch
	for i, poll := range []struct {
		response nodeResponse
		founds   bool
	}{{n2, false}, {emptied, false}, {nodeResponse{unreachableReason: "n2"}, false}, {emptied, false}, {emptied, true}} {
		if c := s.decideAfterPoll(n1, []nodeResponse{poll.response}); (c.action == actionBootstrap) != poll.founds {
			t.Errorf("poll %d: %+v", i, c)
		}
	}
}

// firstStart is a model of nodes that bootstrap a cluster while they start, stop and lose their disks. Requests take time,
// so the responses of a poll are from different points in time.
type firstStart struct {
	random          *rand.Rand
	nodes           []*modelNode
	clusters        int
	lastIncarnation uint64
	eventLog        []string
}

type modelNode struct {
	name           string
	running        bool
	incarnation    uint64
	storedFounders []meta.Founder
	cluster        int // the cluster whose map it has; 0: none
	outside        bool
	askProbability float64 // how often it queries another node

	search    bootstrapSearch
	responses []nodeResponse // collected in the current poll
}

func newFirstStart(random *rand.Rand, nodes int) *firstStart {
	m := &firstStart{random: random}
	for i := range nodes {
		m.nodes = append(m.nodes, &modelNode{name: fmt.Sprintf("n%d", i+1)})
		m.wipe(m.nodes[i])
	}
	return m
}

func (m *firstStart) logEvent(format string, args ...any) {
	m.eventLog = append(m.eventLog, fmt.Sprintf(format, args...))
}

func (m *firstStart) wipe(n *modelNode) {
	m.lastIncarnation++
	*n = modelNode{name: n.name, incarnation: m.lastIncarnation, outside: true, askProbability: []float64{.03, 1, 1}[m.random.IntN(3)]}
}

func (m *firstStart) responseOf(n *modelNode) nodeResponse {
	var layout meta.BootstrapPlan
	for _, node := range m.nodes {
		layout.Members = append(layout.Members, node.name)
	}
	a := nodeResponse{Founder: founder(n.name, n.incarnation), founders: n.storedFounders, outsideCluster: n.outside, plan: layout}
	if n.cluster > 0 {
		a.clusterID = fmt.Sprint(n.cluster)
	}
	return a
}

// askNextNode makes a node without a cluster query the next node. After the last one, it acts on the poll's responses.
func (m *firstStart) askNextNode(n *modelNode) {
	others := slices.DeleteFunc(slices.Clone(m.nodes), func(o *modelNode) bool { return o == n })
	o := others[len(n.responses)]
	a := nodeResponse{Founder: meta.Founder{Node: o.name}, unreachableReason: o.name}
	if o.running {
		a = m.responseOf(o)
	}
	n.responses = append(n.responses, a)
	if len(n.responses) < len(others) {
		return
	}

	next := n.search.decideAfterPoll(m.responseOf(n), n.responses)
	n.responses = nil
	switch next.action {
	case actionBootstrap:
		n.outside, n.storedFounders = false, next.founders
		m.logEvent("%s bootstraps with %v", n.name, next.founders)
	case actionJoinCluster:
		var cluster int
		fmt.Sscan(next.clusterID, &cluster)
		if m.countWithMap(cluster) > len(m.nodes)/2 {
			n.outside, n.cluster = false, cluster
			m.logEvent("%s joins cluster %d", n.name, cluster)
		}
	}
}

// countWithMap returns the number of running nodes that have the map of a cluster.
func (m *firstStart) countWithMap(cluster int) (n int) {
	for _, node := range m.nodes {
		if node.running && node.cluster == cluster {
			n++
		}
	}
	return n
}

// allInCluster reports whether all nodes are in a cluster.
func (m *firstStart) allInCluster() bool { return m.countWithMap(0) == 0 }

// elect lets the founders write the first map if they are a majority. At first the map only reaches a majority, and the
// other founders receive it later. It returns an error if there is a cluster already.
func (m *firstStart) elect() error {
	var founders []*modelNode
	for _, n := range m.nodes {
		if n.running && !n.outside && n.cluster == 0 {
			founders = append(founders, n)
		}
	}

	quorum := len(m.nodes)/2 + 1
	for cluster := range m.clusters {
		if have := m.countWithMap(cluster + 1); have > 0 && have+len(founders) >= quorum {
			for _, n := range founders {
				n.cluster = cluster + 1
			}
			return nil
		}
	}
	if len(founders) < quorum {
		return nil
	}

	m.clusters++
	m.random.Shuffle(len(founders), func(i, j int) { founders[i], founders[j] = founders[j], founders[i] })
	for _, n := range founders[:quorum] {
		n.cluster = m.clusters
		m.logEvent("%s has the map of cluster %d", n.name, m.clusters)
	}

	for _, n := range m.nodes {
		if n.cluster > 0 && n.cluster < m.clusters {
			return fmt.Errorf("cluster %d was bootstrapped alongside the data of cluster %d", m.clusters, n.cluster)
		}
	}
	return nil
}

// changeRandomNode makes a random change.
func (m *firstStart) changeRandomNode(faults bool) error {
	n := m.nodes[m.random.IntN(len(m.nodes))]
	switch c := m.random.Float64(); {
	case faults && c < .15:
		n.running = !n.running
		if n.running {
			n.search, n.responses = bootstrapSearch{}, nil
		}
		m.logEvent("%s up: %t", n.name, n.running)
	case faults && c < .18:
		m.wipe(n)
		m.logEvent("%s is empty, incarnation %d", n.name, n.incarnation)
	case c < .21:
		return m.elect()
	case n.running && n.outside && m.random.Float64() < n.askProbability:
		m.askNextNode(n)
	}
	return nil
}

// TestFirstStart: whatever happens to the nodes of a new cluster, they never create a second cluster alongside the data of
// the first. Once all nodes have been up for long, they are in one cluster, unless a majority has lost its disks.
func TestFirstStart(t *testing.T) {
	random := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	founded, stuck := 0, 0
	for range 5_000 {
		m := newFirstStart(random, 2+random.IntN(4))
		for range 30 + random.IntN(200) {
			if err := m.changeRandomNode(true); err != nil {
				t.Fatalf("%v:\n%s", err, strings.Join(m.eventLog, "\n"))
			}
		}

		for _, n := range m.nodes {
			n.running = true
		}
		for step := 0; step < 2000*len(m.nodes) && !m.allInCluster(); step++ {
			if err := m.changeRandomNode(false); err != nil {
				t.Fatalf("%v:\n%s", err, strings.Join(m.eventLog, "\n"))
			}
		}

		if m.clusters > 0 {
			founded++
		}
		if m.allInCluster() {
			continue
		}

		outside := 0
		for _, n := range m.nodes {
			if n.outside {
				outside++
			}
		}
		stuck++
		if outside == len(m.nodes) || len(m.nodes)-outside > len(m.nodes)/2 {
			t.Fatalf("stuck with %d of %d nodes outside:\n%s", outside, len(m.nodes), strings.Join(m.eventLog, "\n"))
		}
	}
	t.Logf("%d clusters, %d stuck as they have to be", founded, stuck)
}
