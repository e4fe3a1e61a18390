package replica

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

func newPutCommand(key string) *logpb.Command {
	return &logpb.Command{Op: &logpb.Command_Put{Put: &logpb.Put{Key: []byte(key)}}}
}

func ownsEvery(uint16) bool { return true }

// TestSlotLoad: a leader reports its load after a while, with the slots that have most of it. The next leader starts
// from zero.
func TestSlotLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &Replica{}
		leads := new(Leadership)
		run := func(seconds int) {
			for range seconds {
				time.Sleep(time.Second)
				for i := range 2000 {
					r.load.countCommands([]*logpb.Command{newPutCommand("{user:7}/a"), newPutCommand("{user:7}/b"), newPutCommand(fmt.Sprint("other", i))})
				}
				r.CountGets([]*kvdpb.GetOp{{Key: []byte("{user:7}/a")}})
				r.load.sample(leads, ownsEvery)
			}
		}

		r.load.sample(leads, ownsEvery)
		run(30)
		if load, _ := r.load.sample(leads, ownsEvery); load != 0 || r.load.perSecond() != 0 {
			t.Errorf("a new leader tells a load of %d, and %.0f in its metrics", load, r.load.perSecond())
		}

		run(200)
		load, busy := r.load.sample(leads, ownsEvery)
		if load < 5400 || load > 6600 {
			t.Errorf("the load is %d, not 6001", load)
		}
		if load := r.load.perSecond(); load < 5400 || load > 6600 {
			t.Errorf("the load is %.0f in the metrics, not 6001", load)
		}
		if len(busy) != maxBusySlots || busy[0].Slot != uint32(slot.Of([]byte("user:7"))) ||
			string(busy[0].Tag) != "user:7" || busy[0].Load < 3600 || busy[0].Load > 4400 {
			t.Errorf("busy are %v", busy)
		}

		load, busy = r.load.sample(new(Leadership), ownsEvery)
		if load != 0 || busy != nil {
			t.Errorf("the next leader tells %d, %v", load, busy)
		}
	})
}

// TestLoadWithoutSlot: commands without a single key count for no slot.
func TestLoadWithoutSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, leads := new(slotLoad), new(Leadership)
		l.sample(leads, ownsEvery)
		for range 200 {
			time.Sleep(time.Second)
			for range 3000 {
				l.countCommands([]*logpb.Command{newPutCommand("a"), {Op: &logpb.Command_DeleteRange{}}, {Op: &logpb.Command_Lock{}}})
			}
			l.sample(leads, ownsEvery)
		}
		if _, busy := l.sample(leads, ownsEvery); len(busy) != 1 || busy[0].Load > 3500 {
			t.Errorf("3000 of 9000 commands are of one slot, told are %v", busy)
		}
	})
}

// TestSlotLoadIsCheap: nothing is allocated for a command.
func TestSlotLoadIsCheap(t *testing.T) {
	r := &Replica{}
	r.load.slots.Store(new(slotCounters))
	commands, gets := []*logpb.Command{newPutCommand("a")}, []*kvdpb.GetOp{{Key: []byte("b")}}
	if n := testing.AllocsPerRun(100, func() { r.load.countCommands(commands); r.CountGets(gets) }); n > 0 {
		t.Errorf("%v allocations", n)
	}
}
