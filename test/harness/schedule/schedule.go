// Package schedule generates random schedules of faults: which fault hits which node, when, and for how long. Play
// applies a schedule to a Target, which is a cluster in virtual time (test/integration/sim) or one of real processes
// (test/e2e/faults).
//
// This package is not a stable API; see docs/internals/formats.md.
package schedule

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// Fault is a kind of fault. It hits one node, or all of them.
type Fault string

// Single-node faults. Network faults, process and disk faults, and clock faults are drawn independently, so they can
// overlap.
const (
	Partition         Fault = "partition"         // isolated from all other nodes
	PartialPartition  Fault = "partial-partition" // isolated from two nodes, longer than a planner waits for them
	OneWayPartition   Fault = "one-way"           // each of its links is cut in one direction
	FlappingPartition Fault = "flap"              // a partition that comes and goes
	SlowNetwork       Fault = "slow"              // messages to and from the node take Amount longer
	LossyNetwork      Fault = "lossy"             // one in OneIn messages arrives Amount later, as if TCP had to send it again
	ResetConns        Fault = "reset"             // its connections are reset

	Crash       Fault = "crash"        // its process is killed, and restarts when the fault ends
	LongCrash   Fault = "long-crash"   // a crash that lasts until the other nodes no longer have the log entries it needs
	PowerCut    Fault = "power-cut"    // a crash that also loses everything not synced to disk
	Restart     Fault = "restart"      // an orderly stop, and a start when the fault ends
	Pause       Fault = "pause"        // its process is suspended, as by SIGSTOP
	HandOver    Fault = "hand-over"    // it hands its leaderships over to other nodes
	StalledDisk Fault = "stalled-disk" // writes to its disk hang until the fault ends
	SlowDisk    Fault = "slow-disk"    // one in OneIn syncs of its disk takes Amount longer
	SlowCPU     Fault = "slow-cpu"     // its process is suspended for a part of each second
	FullDisk    Fault = "full-disk"    // its disk has no free space
	BadDisk     Fault = "bad-disk"     // every write to its disk fails
	LostWrite   Fault = "lost-write"   // at the end, it crashes, and a page written during the fault has its former content
	FlippedBit  Fault = "flipped-bit"  // a bit of a data file flips while it runs
	CorruptLog  Fault = "corrupt-log"  // a bit of its Raft log flips, perhaps also on a second node, and they may crash

	ClockJump   Fault = "clock"  // its wall clock is off by Amount
	ClockStrobe Fault = "strobe" // its wall clock jumps back and forth
)

// Faults that change the members of the cluster. They never overlap the faults of the node's process and disk.
const (
	Join  Fault = "join"  // it starts for the first time
	Wipe  Fault = "wipe"  // a crash that loses the disk: the node restarts empty
	Leave Fault = "leave" // it is removed from the cluster and comes back, with its old disk or with an empty one
	Die   Fault = "die"   // its process ends, and neither the process nor the disk ever comes back
)

// Changes of the cluster's shards. They take as long as the cluster needs.
const (
	AddShard    Fault = "add-shard"
	RemoveShard Fault = "remove-shard"
)

// Cluster-wide faults.
const (
	CrashAll    Fault = "crash-all"
	PowerCutAll Fault = "power-cut-all"
	RestartAll  Fault = "restart-all"
)

// AllNodes is the Node of an event that hits all nodes.
const AllNodes = -1

// Event is one fault.
type Event struct {
	Start, Duration time.Duration // start since the beginning of the run, and duration
	Fault           Fault
	Node            int // index of the node that it hits, or AllNodes
	// CutsOffClients reports whether a partition also cuts the node off from clients.
	CutsOffClients bool
	// Inward says which direction OneWayPartition cuts, for the link to each node and then for the links to clients: true cuts
	// the messages to the victim, and false those from it.
	Inward []bool
	// Amount is the delay of SlowNetwork, LossyNetwork and SlowDisk, or how far the clock is off.
	Amount time.Duration
	// OneIn is 3 if SlowDisk delays every third sync, or if LossyNetwork delays a third of the messages.
	OneIn int
	// EmptyDisk reports whether a node comes back from Leave with an empty disk.
	EmptyDisk bool
}

func (e Event) String() string {
	victim := "all nodes"
	if e.Node != AllNodes {
		victim = fmt.Sprintf("n%d", e.Node+1)
	}

	text := fmt.Sprintf("%v: %s of %s for %v", e.Start, e.Fault, victim, e.Duration)
	if e.Fault == OneWayPartition {
		text += fmt.Sprintf(", inward %v", e.Inward)
	}
	if e.CutsOffClients {
		text += ", for clients too"
	}
	if e.Amount != 0 {
		text += fmt.Sprintf(", by %v", e.Amount)
	}
	if e.OneIn > 1 {
		text += fmt.Sprintf(" for one in %d", e.OneIn)
	}
	if e.EmptyDisk {
		text += ", with a new disk"
	}
	return text
}

// PartitionedFrom returns the two nodes that PartialPartition separates from the victim, in a cluster with this many
// nodes.
func (e Event) PartitionedFrom(nodes int) [2]int {
	return [2]int{(e.Node + 1) % nodes, (e.Node + 2) % nodes}
}

// Schedule is the events of a run, ordered by their start.
type Schedule []Event

func (s Schedule) String() string {
	var b strings.Builder
	for _, e := range s {
		fmt.Fprintln(&b, e)
	}
	return b.String()
}

// Config describes the schedule to generate.
type Config struct {
	Nodes int
	// Joiners is how many nodes have the fault Join, during the first third of the run. They are the last ones, and
	// have no fault of their process or disk before.
	Joiners  int
	Duration time.Duration // all faults end by then
	Faults   []Fault       // the kinds that may occur
	// LongCrashDuration is how long the fault LongCrash lasts; default 20 s.
	LongCrashDuration time.Duration
	// MeanNodeGap is the average time between two faults of a node's process or disk; default 20 s.
	MeanNodeGap time.Duration
	// MeanClusterGap is the average time between two faults of all nodes; default 2 min.
	MeanClusterGap time.Duration
}

// Ranges of the random values.
const (
	minFaultDuration = 500 * time.Millisecond
	maxFaultDuration = 5 * time.Second
	defaultLongCrash = 20 * time.Second

	maxClockJump = 2 * time.Hour
	maxLatency   = 300 * time.Millisecond
	minLatency   = time.Millisecond

	// SlowDisk: the delay of a slow sync, and how many fast syncs there are at most for each slow one.
	minSyncDelay, maxSyncDelay = 20 * time.Millisecond, 3 * time.Second
	maxFastSyncs               = 20

	// SlowNetwork, LossyNetwork and SlowDisk last much longer than a call or an election.
	minSlowTime, maxSlowTime = time.Second, 25 * time.Second

	// LossyNetwork: Linux waits for 200 ms before it sends a packet again.
	minRetransmit, maxRetransmit = 200 * time.Millisecond, time.Second
	maxMessagesPerLoss           = 10

	// Leave lasts long enough for the cluster to remove the node.
	minLeaveDuration, maxLeaveDuration = 5 * time.Second, 40 * time.Second

	// A target may reject Die for a while, so the schedule retries it at this interval.
	dieRetryInterval = 2 * time.Second

	// PartialPartition lasts longer than a planner waits before it replaces an unreachable node.
	minPartialTime, maxPartialTime = 15 * time.Second, 25 * time.Second

	// Faults that repeat quickly: the time of each repetition and the pause after it, and how many there are.
	minRepeat, maxRepeat = 20 * time.Millisecond, 400 * time.Millisecond
	repeatCount          = 10

	// SlowCPU: how long the process is suspended in each second.
	minCPUPause, maxCPUPause = 100 * time.Millisecond, 900 * time.Millisecond
)

// Average times between two faults of the network, of a node's process or disk, of a node's clock, of all nodes at
// once, and between two changes of shards.
const (
	meanNetworkGap     = 5 * time.Second
	defaultMeanNodeGap = 20 * time.Second
	meanClockGap       = 30 * time.Second
	meanClusterGap     = 2 * time.Minute
	meanShardGap       = 2 * time.Minute
)

// Random generates a schedule. The same state of rng gives the same schedule.
func Random(rng *rand.Rand, c Config) Schedule {
	d := generator{rng: rng, Config: c}
	d.LongCrashDuration, d.MeanNodeGap = cmp.Or(d.LongCrashDuration, defaultLongCrash), cmp.Or(d.MeanNodeGap, defaultMeanNodeGap)
	clusterEvents := d.randomSequence(AllNodes, 0, cmp.Or(c.MeanClusterGap, meanClusterGap), nil, CrashAll, PowerCutAll, RestartAll)
	s := slices.Clone(clusterEvents)

	dies := -1
	if slices.Contains(c.Faults, Die) {
		dies = rng.IntN(c.Nodes)
	}
	for node := range c.Nodes {
		begins := time.Duration(0)
		if node >= c.Nodes-c.Joiners {
			join := Event{Fault: Join, Node: node, Start: d.randomDuration(0, c.Duration/3)}
			if i := slices.IndexFunc(clusterEvents, join.overlaps); i >= 0 {
				join.Start = clusterEvents[i].end()
			}
			begins = join.Start
			s = append(s, join)
		}

		nodeEvents := d.randomSequence(node, begins, d.MeanNodeGap, clusterEvents, Crash, LongCrash,
			PowerCut, Restart, Pause, HandOver, StalledDisk, SlowDisk, SlowCPU, FullDisk, BadDisk, LostWrite, FlippedBit, CorruptLog, Wipe, Leave)
		if node == dies {
			nodeEvents = d.addDeath(node, nodeEvents, clusterEvents)
		}
		s = append(s, nodeEvents...)
		s = append(s, d.randomSequence(node, 0, meanClockGap, nil, ClockJump, ClockStrobe)...)
	}

	s = append(s, d.randomSequence(anyNode, 0, meanNetworkGap, nil, Partition,
		OneWayPartition, FlappingPartition, SlowNetwork, LossyNetwork, ResetConns, PartialPartition)...)
	s = append(s, d.randomSequence(AllNodes, 0, meanShardGap, nil, AddShard, RemoveShard)...)
	slices.SortStableFunc(s, func(a, b Event) int { return cmp.Compare(a.Start, b.Start) })
	return s
}

// anyNode makes sequence choose a random victim for each event.
const anyNode = -2

type generator struct {
	rng *rand.Rand
	Config
}

func (d *generator) randomDuration(low, high time.Duration) time.Duration {
	return low + time.Duration(d.rng.Int64N(int64(high-low)))
}

// addDeath makes a node die in the second half of the run, and removes its later events. The target may reject the event
// while other nodes are still rebuilding their lost disks, so the schedule repeats it until the end of the run.
func (d *generator) addDeath(node int, nodeEvents, others []Event) []Event {
	death := d.randomDuration(d.Duration/2, d.Duration)
	nodeEvents = slices.DeleteFunc(nodeEvents, func(e Event) bool { return e.end() > death })
	for ; death <= d.Duration; death += dieRetryInterval {
		e := Event{Fault: Die, Node: node, Start: death}
		if !slices.ContainsFunc(others, e.overlaps) {
			nodeEvents = append(nodeEvents, e)
		}
	}
	return nodeEvents
}

// randomSequence draws events for one node, which begin at the time `from` or later. They overlap neither each other nor the
// events in `others`.
func (d *generator) randomSequence(node int, from, gap time.Duration, others []Event, among ...Fault) (s []Event) {
	kinds := slices.DeleteFunc(among, func(f Fault) bool { return !slices.Contains(d.Faults, f) })
	if len(kinds) == 0 {
		return nil
	}

	for start := from + d.randomDuration(0, 2*gap); ; start += d.randomDuration(0, 2*gap) {
		e := d.randomEvent(kinds[d.rng.IntN(len(kinds))], node)
		e.Start = start
		if i := slices.IndexFunc(others, e.overlaps); i >= 0 {
			start = others[i].end()
			continue
		}
		if e.end() > d.Duration {
			return s
		}
		if !e.IsRepeated() {
			s, start = append(s, e), e.end()
			continue
		}

		pause := d.randomDuration(minCPUPause, maxCPUPause)
		for range repeatCount {
			e.Start, e.Duration = start, d.randomDuration(minRepeat, maxRepeat)
			start = e.end() + d.randomDuration(minRepeat, maxRepeat)
			switch e.Fault {
			case ClockStrobe:
				e.Amount = d.randomDuration(-maxClockJump, maxClockJump)
			case SlowCPU:
				e.Duration, start = pause, e.Start+time.Second
			}
			if e.end() <= d.Duration && !slices.ContainsFunc(others, e.overlaps) {
				s = append(s, e)
			}
		}
	}
}

// IsRepeated reports whether the fault occurs several times in quick succession.
func (e Event) IsRepeated() bool {
	return e.Fault == FlappingPartition || e.Fault == SlowCPU || e.Fault == ClockStrobe
}

func (e Event) overlaps(o Event) bool { return e.Start <= o.end() && o.Start <= e.end() }

func (e Event) end() time.Duration { return e.Start + e.Duration }

func (d *generator) slowDuration() time.Duration {
	return min(d.randomDuration(minSlowTime, maxSlowTime), d.Duration/3)
}

func (d *generator) randomEvent(f Fault, node int) Event {
	e := Event{Fault: f, Node: node, Duration: d.randomDuration(minFaultDuration, maxFaultDuration)}
	if node == anyNode {
		e.Node = d.rng.IntN(d.Nodes)
	}

	switch f {
	case Partition, FlappingPartition:
		e.CutsOffClients = d.rng.IntN(3) == 0
	case OneWayPartition:
		e.CutsOffClients = d.rng.IntN(3) == 0
		for range d.Nodes + 1 {
			e.Inward = append(e.Inward, d.rng.IntN(2) == 0)
		}
	case PartialPartition:
		e.Duration = min(d.randomDuration(minPartialTime, maxPartialTime), d.Duration/3)
	case SlowNetwork:
		e.Duration, e.Amount = d.slowDuration(), d.randomDuration(minLatency, maxLatency)
	case LossyNetwork:
		e.Duration = d.slowDuration()
		e.OneIn = 2 + d.rng.IntN(maxMessagesPerLoss-1)
		e.Amount = d.randomDuration(minRetransmit, maxRetransmit)
	case SlowDisk:
		// Draw the logarithm, so that short delays are as frequent as long ones.
		e.Duration, e.Amount = d.slowDuration(), time.Duration(float64(minSyncDelay)*math.Pow(float64(maxSyncDelay/minSyncDelay), d.rng.Float64()))
		e.OneIn = 1
		if d.rng.IntN(2) == 0 {
			e.OneIn += d.rng.IntN(maxFastSyncs)
		}
	case ClockJump:
		e.Amount = d.randomDuration(-maxClockJump, maxClockJump)
	case LongCrash:
		e.Duration = d.LongCrashDuration
	case Leave:
		e.Duration, e.EmptyDisk = d.randomDuration(minLeaveDuration, max(2*minLeaveDuration, min(maxLeaveDuration, d.Duration/4))), d.rng.IntN(2) == 0
	case ResetConns, HandOver:
		e.Duration = 0
	}
	return e
}
