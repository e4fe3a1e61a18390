package schedule

import (
	"context"
	"errors"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

var allFaults = []Fault{
	Partition, OneWayPartition, FlappingPartition, SlowNetwork, LossyNetwork, ResetConns, Crash,
	LongCrash, PowerCut, Restart, Pause, HandOver, StalledDisk, SlowDisk, SlowCPU, FullDisk, BadDisk,
	ClockJump, ClockStrobe, CrashAll, PowerCutAll, RestartAll, Join, Wipe, Leave, Die, PartialPartition,
}

var (
	networkFaults = []Fault{Partition, OneWayPartition, FlappingPartition, SlowNetwork, LossyNetwork, ResetConns, PartialPartition}
	clockFaults   = []Fault{ClockJump, ClockStrobe}
)

// TestRandomSchedule checks that a seed always gives the same schedule, with all requested kinds of faults and no others.
// Nothing lasts beyond the end of the run. The network, each node's process and disk, and each clock have one fault
// at a time. A node has no fault of its process or disk before it joins or after it dies.
func TestRandomSchedule(t *testing.T) {
	seed := seeded.Seed(t)
	config := Config{Nodes: 4, Joiners: 1, Duration: 5 * time.Hour, Faults: allFaults}
	draw := func(c Config) Schedule { return Random(rand.New(rand.NewPCG(seed, 0)), c) }
	s := draw(config)
	if !reflect.DeepEqual(s, draw(config)) {
		t.Error("the same seed gave another schedule")
	}

	kinds := make(map[Fault]int)
	busy := make(map[string]time.Duration) // end of its last fault
	dead := -1
	for i, e := range s {
		kinds[e.Fault]++
		if e.Start < 0 || e.Duration < 0 || e.end() > config.Duration || (i > 0 && e.Start < s[i-1].Start) {
			t.Errorf("%v", e)
		}
		for _, part := range affectedParts(e, config.Nodes) {
			if e.Start < busy[part] {
				t.Errorf("%v: %s is busy until %v", e, part, busy[part])
			}
			busy[part] = e.end()
		}

		if e.Node != AllNodes && strings.HasPrefix(affectedParts(e, 4)[0], "node") {
			if (e.Node == 3 && kinds[Join] == 0) || (e.Node == dead && e.Fault != Die) {
				t.Errorf("%v: it has not joined, or is dead", e)
			}
			if e.Fault == Die {
				dead = e.Node
			}
		}
	}
	if len(kinds) != len(allFaults) {
		t.Errorf("within %v there were only these kinds of faults: %v", config.Duration, kinds)
	}

	config.Faults, config.Joiners = []Fault{Crash, SlowNetwork}, 0
	for _, e := range draw(config) {
		if !slices.Contains(config.Faults, e.Fault) {
			t.Errorf("%v was not requested", e)
		}
	}
}

// affectedParts returns what an event disturbs: the network, a clock, or the processes and disks of nodes.
func affectedParts(e Event, nodes int) []string {
	switch {
	case slices.Contains(networkFaults, e.Fault):
		return []string{"the network"}
	case slices.Contains(clockFaults, e.Fault):
		return []string{"clock " + string(rune('0'+e.Node))}
	case e.Node != AllNodes:
		return []string{"node " + string(rune('0'+e.Node))}
	}
	var parts []string
	for i := range nodes {
		parts = append(parts, "node "+string(rune('0'+i)))
	}
	return parts
}

// recorder is a target that records when events begin and end, and rejects one kind of fault.
type recorder struct {
	start  time.Time
	log    []string
	reject Fault
}

func (r *recorder) record(action string, e Event) {
	r.log = append(r.log, action+" "+string(e.Fault)+" "+time.Since(r.start).String())
}

var errRejected = errors.New("refused")

func (r *recorder) Begin(e Event) (func() error, error) {
	r.record("begin", e)
	if e.Fault == r.reject {
		return nil, errRejected
	}
	return func() error { r.record("end", e); return nil }, nil
}

// TestPlaySchedule checks that events begin and end at their times, even if they overlap. Errors of the target are returned.
// Faults are ended even if the run ends early.
func TestPlaySchedule(t *testing.T) {
	s := Schedule{
		{Fault: SlowNetwork, Start: 1 * time.Second, Duration: 3 * time.Second},
		{Fault: Crash, Start: 2 * time.Second, Duration: time.Second},
		{Fault: ResetConns, Start: 2 * time.Second},
		{Fault: StalledDisk, Start: 5 * time.Second, Duration: time.Second},
	}

	synctest.Test(t, func(t *testing.T) {
		r := &recorder{start: time.Now(), reject: StalledDisk}
		count, err := Play(t.Context(), s, r)
		want := []string{
			"begin slow 1s", "begin crash 2s", "begin reset 2s", "end reset 2s", "end crash 3s", "end slow 4s", "begin stalled-disk 5s",
		}
		if !slices.Equal(r.log, want) || !errors.Is(err, errRejected) || count[SlowNetwork] != 1 || len(count) != 4 {
			t.Errorf("played %q, %v, %v", r.log, count, err)
		}

		r = &recorder{start: time.Now()}
		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()
		count, err = Play(ctx, s, r)
		if want := []string{"begin slow 1s", "end slow 1.5s"}; !slices.Equal(r.log, want) || err != nil || len(count) != 1 {
			t.Errorf("cut short it played %q, %v, %v", r.log, count, err)
		}
	})
}

// TestDrill: the disk is slow and the links are delayed throughout the restart, and the recovery counts from its end.
func TestDrill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &recorder{start: time.Now()}
		write := func(context.Context) error {
			time.Sleep(3 * time.Second)
			return nil
		}

		recovery, err := Drill{RestartedNode: 1, Fault: Crash}.Run(t.Context(), r, write)
		if err != nil {
			t.Fatal(err)
		}
		if want := 2 * time.Second; recovery != want {
			t.Errorf("got a recovery of %v, want %v", recovery, want)
		}
		want := []string{
			"begin slow 0s", "begin slow 0s", "begin slow-disk 0s", "begin crash 4.5s", "end crash 5.5s",
			"end slow-disk 7.5s", "end slow 7.5s", "end slow 7.5s",
		}
		if !slices.Equal(r.log, want) {
			t.Errorf("played %q, want %q", r.log, want)
		}
	})
}
