package planner

import (
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// loadDay simulates a day of a cluster whose shards differ in size and load, and are busiest at different times.
type loadDay struct {
	*simulation
	rng         *rand.Rand
	usual       []float64 // load of each slot
	peak        []float64 // time at which each slot is busiest, as a fraction of the day
	pastLeaders map[uint32][]leader
	movedBack   int // leaderships that returned within two hours to the node that they had left
	moved       int // all leaderships that moved
}

// leader is the preferred leader of a shard, with the time at which it became that.
type leader struct {
	node  string
	since time.Time
}

func newLoadDay(t testing.TB, nodes, shards int) *loadDay {
	r := rand.New(rand.NewPCG(2, 0)) // this seed yields many hot shards
	if os.Getenv("SEED") != "" {
		r = seeded.Rand(t)
	}

	d := &loadDay{simulation: newSimulation(t, nodes, shards, 3), rng: r, pastLeaders: map[uint32][]leader{}}
	d.now = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC) // revisions have times
	d.sizes, d.loads = map[uint32]uint64{}, map[uint32]uint64{}
	usual, peak := make([]float64, shards+1), make([]float64, shards+1)
	for id := range usual {
		usual[id], peak[id] = 2000*math.Exp(r.NormFloat64()), 0.5+r.NormFloat64()/8
		d.sizes[uint32(id)] = uint64(shardSize * math.Exp(r.NormFloat64()))
	}

	d.clusterMap.Owners = slices.Clone(SlotOwners(d.clusterMap)[:]) // slots may move
	newSlotMover(d.simulation, r)
	for _, id := range SlotOwners(d.clusterMap) {
		owned := d.slots.owned[id]
		d.usual, d.peak = append(d.usual, usual[id]/float64(owned.slots.Len())), append(d.peak, peak[id])
	}
	return d
}

// runQuarterHour sets the load of all slots for the present time of day, with random changes of up to 10 %.
func (d *loadDay) runQuarterHour(hour float64) {
	clear(d.loads)
	for id, owned := range d.slots.owned { // any order: shards are independent
		load := 0.0
		for s := range owned.slots.All() {
			load += d.usual[s] * (1 + 0.7*math.Cos(2*math.Pi*(hour/24-d.peak[s])))
		}
		d.loads[id] = 1 + uint64(load)
	}
	for _, id := range d.ids() {
		d.loads[id] = max(1, uint64(float64(d.loads[id])*(0.9+0.2*d.rng.Float64())))
		d.sizes[id] += uint64(d.rng.IntN(8 << 20))
	}

	d.slots.revision = revision.FromTime(d.now)
	d.run(15 * time.Minute) // if this were longer, slots would move because of an outdated load
	d.recordLeaders()
}

// recordLeaders records changes of the preferred leaders.
func (d *loadDay) recordLeaders() {
	for _, s := range d.clusterMap.Shards {
		led := d.pastLeaders[s.Id]
		if n := len(led); n > 0 {
			if led[n-1].node == s.Replicas[0] {
				continue
			}
			d.moved++
			if n > 1 && led[n-2].node == s.Replicas[0] && d.now.Sub(led[n-1].since) < 2*time.Hour {
				d.movedBack++
			}
		}
		d.pastLeaders[s.Id] = append(led, leader{s.Replicas[0], d.now})
	}
}

// excess returns by which fraction the busiest node exceeds the average load, and the fullest one the average size. If
// one shard has more than the average load, its leader is compared with that shard instead.
func (d *loadDay) excess() (load, stored float64) {
	c := newCluster(d.facts())
	for _, n := range c.nodes {
		load, stored = load+n.leaderLoad/float64(len(c.nodes)), stored+n.replicaBytes/float64(len(c.nodes))
	}
	busiest, fullest := 0.0, 0.0
	for _, n := range c.nodes {
		most := load
		for _, s := range c.shards {
			if s.voterNodes[0] == n.name {
				most = max(most, s.load)
			}
		}
		busiest, fullest = max(busiest, n.leaderLoad/most), max(fullest, n.replicaBytes/stored)
	}
	return busiest - 1, fullest - 1
}

// TestLoadDay: the planner balances the leaders and the data of 1,000 shards over 100 nodes, and relieves busy shards
// of slots. It follows large changes of the load, but not small ones, and does not oscillate.
//
// The seed is fixed, because the limits fit a typical day. SEED sets another one.
func TestLoadDay(t *testing.T) {
	nodes, shards := 100, 1000
	if testing.Short() {
		nodes, shards = 20, 200
	}

	d := newLoadDay(t, nodes, shards)
	d.setZones("a", "b", "c", "d")
	for quarter := range 24 * 4 {
		d.runQuarterHour(float64(quarter) / 4)
	}
	moved := d.moved
	for range 6 {
		d.runQuarterHour(24)
	}

	load, stored := d.excess()
	t.Logf("the busiest node has %.0f %% too much load, the fullest %.0f %% data; %d leaderships moved, %d of them back, %d replicas and %d slots",
		100*load, 100*stored, moved, d.movedBack, d.newReplicas, d.slots.moved)
	if load > 0.6 || stored > 0.25 {
		t.Errorf("the nodes are not even")
	}
	if moved > shards || d.movedBack > moved/8 || d.newReplicas > shards*3/20 || d.slots.moved > 3000 {
		t.Errorf("too much moved")
	}
	if d.moved > moved+shards/20 {
		t.Errorf("%d leaderships moved though the load stayed", d.moved-moved)
	}
	if next, open := Plan(d.facts()); next != nil || len(open) > 0 {
		t.Errorf("still open: %v", open)
	}
}

// TestBusyShard: the leader of a busy shard leads no other shard.
func TestBusyShard(t *testing.T) {
	s := newSimulation(t, 3, 9, 3)
	s.loads = map[uint32]uint64{1: minHotLoad - 2000} // below the load at which slots would move
	for i := range 8 {
		s.loads[uint32(i+2)] = 1000
	}
	s.run(time.Hour)
	busy := s.shard(1).Replicas[0]
	for _, sh := range s.clusterMap.Shards[1:] {
		if sh.Replicas[0] == busy {
			t.Errorf("%s leads shard %d alongside the busy one", busy, sh.Id)
		}
	}
	if s.transfers > 3 {
		t.Errorf("%d leaderships moved", s.transfers)
	}
}

// TestLargeShards: small shards move away from a node that has two large ones.
func TestLargeShards(t *testing.T) {
	s := newSimulation(t, 6, 12, 1)
	s.sizes = map[uint32]uint64{1: 4 * shardSize, 7: 4 * shardSize}
	s.run(time.Hour)
	first, second := s.members(1)[0].Node, s.members(7)[0].Node
	if first == second || s.newReplicas > 3 {
		t.Errorf("the large shards are on %s and %s, after %d copies", first, second, s.newReplicas)
	}
}

// newHotCluster returns a cluster in which one shard has most of the load, and slots can move.
func newHotCluster(t testing.TB, busy ...SlotLoad) (*simulation, Facts) {
	s := newSimulation(t, 6, 4, 3)
	s.run(6 * time.Hour)
	s.clusterMap.Owners = slices.Clone(SlotOwners(s.clusterMap)[:])
	s.loads = map[uint32]uint64{metaShard: 1, 1: 90_000, 2: 10_000, 3: 10_000, 4: 2_000}
	f := s.facts()
	g := f.Groups[1]
	g.BusySlots = busy
	f.Groups[1] = g
	return s, f
}

// slotsIn1 returns slots that the ring gives to shard 1.
func slotsIn1(s *simulation, n int) (slots []uint16) {
	for i, id := range SlotOwners(s.clusterMap) {
		if id == 1 && len(slots) < n {
			slots = append(slots, uint16(i))
		}
	}
	return slots
}

// TestHotShard: slots of a hot shard move to the shard with the least load. They have about half of the difference in
// load between the two.
func TestHotShard(t *testing.T) {
	in := slotsIn1(newSimulation(t, 6, 4, 3), 3)
	_, f := newHotCluster(t, SlotLoad{Slot: in[0], Load: 30_000}, SlotLoad{Slot: in[1], Load: 20_000}, SlotLoad{Slot: in[2], Load: 10_000})
	next, _ := Plan(f)
	if next == nil {
		t.Fatal("nothing is done")
	}

	to := map[uint32]uint32{}
	for _, o := range next.Overrides {
		to[o.Slot] = o.Shard
	}
	if to[uint32(in[0])] != 4 || to[uint32(in[2])] != 4 || to[uint32(in[1])] != 0 {
		t.Errorf("the busy slots go to %d, %d and %d", to[uint32(in[0])], to[uint32(in[1])], to[uint32(in[2])])
	}

	f.Map = next
	for range 10 {
		next, _ = Plan(f)
		if next == nil {
			break
		}
		f.Map = next
	}
	if next != nil || len(f.Map.Moves) != 1 {
		t.Errorf("moves are %v", f.Map.Moves)
	}
}

// TestHotAfterUpgrade: no slots move before an operator has moved some, because clients of the first release may still
// be in use. The open work says what to do.
func TestHotAfterUpgrade(t *testing.T) {
	s, f := newHotCluster(t)
	s.clusterMap.Owners = nil
	next, open := Plan(f)
	if next != nil || len(open) != 1 || open[0].Shard != 1 || !strings.Contains(open[0].Why, "`kvctl rebalance`") {
		t.Errorf("open is %v; changed: %t", open, next != nil)
	}

	HideKeys(open)
	if !strings.Contains(open[0].Why, "`kvctl rebalance`") {
		t.Errorf("without keys: %v", open)
	}

	s.loads = map[uint32]uint64{metaShard: 1, 1: 1, 2: 1, 3: 1, 4: 1}
	s.clusterMap, _, _ = SetShards(s.facts(), ShardChange{Rebalance: true})
	if s.clusterMap == nil {
		t.Fatal("slots cannot be spread")
	}
	f.Map = s.clusterMap
	if next, _ := Plan(f); next == nil {
		t.Error("slots of a busy shard stay although an operator has spread them")
	}
}

// TestHotShardWaitsForNewLoad: no slots move while the measured load of a shard may still include slots that have left.
func TestHotShardWaitsForNewLoad(t *testing.T) {
	_, f := newHotCluster(t)
	f.Now = revision.Time(1 << 52)
	f.Map.Shards[0].Layout = revision.FromTime(f.Now.Add(-time.Minute))
	if next, _ := Plan(f); next != nil {
		t.Errorf("slots of a shard move again immediately: %d", len(next.Overrides))
	}
	f.Now = f.Now.Add(time.Hour)
	if next, _ := Plan(f); next == nil {
		t.Error("slots never move again")
	}
}

// TestHotTag: nothing moves if a single tag has most of the load, and the open work names the tag.
func TestHotTag(t *testing.T) {
	s, _ := newHotCluster(t)
	_, f := newHotCluster(t, SlotLoad{Slot: slotsIn1(s, 1)[0], Load: 70_000, Tag: []byte("user:7")})
	next, open := Plan(f)
	if next != nil || len(open) != 1 || open[0].Shard != 1 || open[0].ToShard != 0 || !strings.Contains(open[0].Why, `"user:7"`) {
		t.Errorf("open is %v; changed: %t", open, next != nil)
	}
}

// TestRebalance: "kvctl rebalance" balances the load even if no shard is hot.
func TestRebalance(t *testing.T) {
	s := newSimulation(t, 6, 4, 3)
	s.run(6 * time.Hour)
	s.loads = map[uint32]uint64{metaShard: 1, 1: 50_000, 2: 40_000, 3: 20_000, 4: 20_000}
	if next, _ := Plan(s.facts()); next != nil {
		t.Fatalf("slots move by themselves: %d", len(next.Overrides))
	}

	next, _, err := SetShards(s.facts(), ShardChange{Rebalance: true})
	if err != nil {
		t.Fatal(err)
	}
	to := map[uint32]int{}
	for _, o := range next.Overrides {
		to[o.Shard]++
	}
	if to[1] != 0 || to[2] != 0 || to[3] < 500 || to[4] < 500 {
		t.Errorf("slots go to %v", to)
	}

	f := s.facts()
	f.Now = revision.Time(1 << 52)
	for _, m := range f.Map.Shards {
		m.Layout = revision.FromTime(f.Now.Add(-time.Minute))
	}
	if _, _, err := SetShards(f, ShardChange{Rebalance: true}); err == nil || !strings.Contains(err.Error(), "known in 9m0s") {
		t.Errorf("slots have just moved: %v", err)
	}

	s.loads = map[uint32]uint64{metaShard: 1, 1: 1, 2: 1, 3: 1, 4: 1}
	next, _, err = SetShards(s.facts(), ShardChange{Rebalance: true})
	if err != nil || len(next.Overrides) > 0 {
		t.Errorf("%d slots move without a load (%v)", len(next.GetOverrides()), err)
	}

	s.loads = nil
	_, _, err = SetShards(s.facts(), ShardChange{Rebalance: true})
	if err == nil || !strings.Contains(err.Error(), "not known yet") {
		t.Errorf("no leader has told its load: %v", err)
	}
}

// TestPartlyKnownLoads: leaders stay while the load of some shards is unknown, because they would only move back later.
func TestPartlyKnownLoads(t *testing.T) {
	s := newSimulation(t, 3, 9, 3)
	s.run(time.Hour)
	s.loads = map[uint32]uint64{1: 50_000, 2: 100, 3: 9000}
	if next, _ := Plan(s.facts()); next != nil {
		t.Errorf("leaders move by the loads of three shards of nine: %v", next.Shards)
	}
}

// TestNewShardsCount: a new shard counts as one of average size before its slots have arrived.
func TestNewShardsCount(t *testing.T) {
	s := newSimulation(t, 6, 4, 3)
	s.run(time.Hour)
	next, added, err := SetShards(s.facts(), ShardChange{Add: 1})
	if err != nil {
		t.Fatal(err)
	}
	s.clusterMap, s.sizes = next, map[uint32]uint64{added[0]: 1}
	for _, sh := range newCluster(s.facts()).shards {
		if sh.id == added[0] && sh.size < shardSize/2 {
			t.Errorf("the new shard counts as %.0f bytes", sh.size)
		}
	}
}

// TestNoPlaceForNewShard: the open work says why a new shard gets no replicas, and therefore no slots.
func TestNoPlaceForNewShard(t *testing.T) {
	s := newSimulation(t, 3, 3, 3)
	s.run(time.Hour)
	next, added, err := SetShards(s.facts(), ShardChange{Add: 1})
	if err != nil {
		t.Fatal(err)
	}

	s.clusterMap, s.diskFull = next, map[string]string{}
	for _, n := range s.clusterMap.Nodes {
		if n.Id != s.members(added[0])[0].Node {
			s.diskFull[n.Id] = diskFullReason(n.Id)
		}
	}

	s.run(time.Hour)
	_, open := Plan(s.facts())
	if !slices.ContainsFunc(open, func(w *kvdpb.OpenWork) bool {
		return w.ToShard == added[0] && strings.Contains(w.Why, "is nearly full")
	}) {
		t.Errorf("open is %v", open)
	}
}

// TestHideKeys: the advice about a busy key does not name the key to callers who may not see it.
func TestHideKeys(t *testing.T) {
	s, _ := newHotCluster(t)
	_, f := newHotCluster(t, SlotLoad{Slot: slotsIn1(s, 1)[0], Load: 70_000, Tag: []byte("user:7")})
	_, open := Plan(f)
	HideKeys(open)
	if len(open) != 1 || strings.Contains(open[0].Why, "user:7") {
		t.Errorf("open is %v", open)
	}
}
