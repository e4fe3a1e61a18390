package replica

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/meta"
)

const (
	// loadWindow is the period over which the load is averaged. A new leader reports no load during its first window.
	loadWindow = time.Minute
	// minBusyLoad is the load at which a shard starts counting per slot, in commands and reads per second.
	minBusyLoad = 5000
	// maxBusySlots limits the reported slots.
	maxBusySlots = 32
	// maxTag limits the reported tag, in bytes.
	maxTag = 64
)

// slotLoad counts a shard's commands and reads on its leader. Counting is lock-free, and allocates only to capture one
// key's tag per second for sample. The per-slot counters take 64 KiB, so only busy shards have them.
//
// The detail grows in stages, each of which takes a loadWindow:
//
//  1. Only the total is counted. sample turns it into a moving average.
//  2. From minBusyLoad on, each slot is counted too, and rankSlots finds the busiest ones.
//  3. Each sample requests the tag (the part of a key that selects its slot) of the next key in the busiest slot. A majority
//     vote over these tags shows which keys cause the load.
type slotLoad struct {
	total     atomic.Uint64
	commands  atomic.Uint64 // the part of total that is not reads
	multiSlot atomic.Uint64 // the commands with keys in several slots and their reads, while slots is set
	slots     atomic.Pointer[slotCounters]
	wantedTag atomic.Uint32          // 1 + the slot whose tag should be captured, or 0 for none
	tag       atomic.Pointer[[]byte] // the tag, once a key of that slot was counted

	mu            sync.Mutex // guards what follows
	leadership    *Leadership
	began         time.Time
	sampledAt     time.Time
	halvedAt      time.Time // when the counters of slots were last halved
	previousTotal uint64    // total at the last sample
	rate          float64
	reported      uint64 // rounded load, or 0 if not known yet
	busySlots     []*peerpb.SlotLoad
	busiestTag    []byte // most frequent tag in the busiest slot
	tagLead       int    // its lead over the other tags; see vote
	streak        busyStreak
}

// slotCounters count commands and reads by slot. The last counter is for those without a single key.
type slotCounters [slot.Count + 1]atomic.Uint32

// CountGets counts reads that the replica has served.
func (r *Replica) CountGets(ops []*kvdpb.GetOp) {
	r.load.total.Add(uint64(len(ops)))
	if slots := r.load.slots.Load(); slots != nil {
		for _, op := range ops {
			r.load.countKey(slots, op.GetKey())
		}
	}
}

// Load returns the commands and reads per second, averaged over a minute. It is 0 in the first minute of a leadership.
func (r *Replica) Load() float64 { return r.load.perSecond() }

// countCommands counts proposed commands.
func (l *slotLoad) countCommands(commands []*logpb.Command) {
	l.total.Add(uint64(len(commands)))
	l.commands.Add(uint64(len(commands)))
	counters := l.slots.Load()
	if counters == nil {
		return
	}

	for _, c := range commands {
		switch op := c.Op.(type) {
		case *logpb.Command_Put:
			l.countKey(counters, op.Put.Key)
		case *logpb.Command_Delete:
			l.countKey(counters, op.Delete.Key)
		case *logpb.Command_Take:
			for prefix := range op.Take.Prefixes() {
				l.countKey(counters, prefix)
				break // it is one command
			}
		case *logpb.Command_Txn:
			l.countTxn(counters, op.Txn)
		default:
			counters[slot.Count].Add(1)
		}
	}
}

// countTxn attributes a transaction, which is one command, to its first write.
func (l *slotLoad) countTxn(counters *slotCounters, txn *logpb.Txn) {
	home := uint16(slot.Count)
	isMultiSlot := false
	for w := range txn.Writes() {
		key, _, _ := w.Span()
		if home == slot.Count {
			home = l.countKey(counters, key)
		} else if slot.Of(key) != home {
			isMultiSlot = true
			break
		}
	}

	isElsewhere := func(c *logpb.Compare) bool { return slot.Of(c.Key) != home }
	switch {
	case home == slot.Count:
		counters[slot.Count].Add(1)
	case fsm.IsSettle(txn): // a worker divides these among the shards, so a split would not make them cross-shard
	case isMultiSlot || slices.ContainsFunc(txn.Compares, isElsewhere):
		l.multiSlot.Add(1 + uint64(len(txn.Compares))) // a compare usually validates an earlier read
	}
}

// countKey counts a command or read, and returns its slot.
func (l *slotLoad) countKey(slots *slotCounters, key []byte) uint16 {
	slotID := slot.Of(key)
	slots[slotID].Add(1)

	wanted := uint32(slotID) + 1
	if l.wantedTag.Load() != wanted {
		return slotID
	}
	if claimed := l.wantedTag.CompareAndSwap(wanted, 0); claimed {
		tag := slot.Tag(key)
		tag = bytes.Clone(tag[:min(len(tag), maxTag)]) // the caller may reuse the key's memory
		l.tag.Store(&tag)
	}
	return slotID
}

// sample returns the load to report for a replica that leads. Call it about once a second. Small changes of the load
// are ignored.
func (l *slotLoad) sample(leadership *Leadership, owns func(uint16) bool) (load uint64, busy []*peerpb.SlotLoad) {
	l.mu.Lock()
	defer l.mu.Unlock()

	now := time.Now()
	total := l.total.Load()
	if leadership != l.leadership {
		l.leadership = leadership
		l.began = now
		l.sampledAt = now
		l.previousTotal = total
		l.rate = 0
		l.reported = 0
		l.busySlots = nil
		l.slots.Store(nil)
		l.streak = busyStreak{}
	}

	elapsed := now.Sub(l.sampledAt)
	if leadership == nil || elapsed < meta.ReportInterval/2 {
		return l.reported, l.busySlots
	}

	// Update the moving average. Its window is shorter at the start of a leadership.
	rate := float64(total-l.previousTotal) / elapsed.Seconds()
	window := min(loadWindow, now.Sub(l.began))
	weight := min(1, elapsed.Seconds()/window.Seconds())
	l.rate += (rate - l.rate) * weight
	l.sampledAt = now
	l.previousTotal = total
	if now.Sub(l.began) < loadWindow {
		return 0, nil
	}

	drift := math.Abs(l.rate - float64(l.reported))
	tolerance := max(minBusyLoad/10, l.rate/10)
	if drift > tolerance || l.reported == 0 {
		l.reported = 1 + uint64(l.rate) // never 0, which means unknown
	}
	l.findBusySlots(now, owns)
	return l.reported, l.busySlots
}

// perSecond returns the load at the last sample.
func (l *slotLoad) perSecond() float64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.leadership == nil || l.sampledAt.Sub(l.began) < loadWindow {
		return 0
	}
	return l.rate
}

// steadyLoad returns nil unless the leader has been busy for minutes. Call it after sample. keys counts the shard's keys.
func (l *slotLoad) steadyLoad(keys func() uint64) *peerpb.SteadyLoad {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.leadership != nil && time.Since(l.streak.last.at) >= loadWindow {
		l.streak.add(loadCounts{
			at:        time.Now(),
			requests:  l.total.Load(),
			writes:    l.commands.Load(),
			multiSlot: l.multiSlot.Load(),
			keys:      keys(),
		})
	}
	return l.streak.steady
}

// findBusySlots updates the busiest slots once in a loadWindow, and the most frequent tag of the first one.
func (l *slotLoad) findBusySlots(now time.Time, owns func(uint16) bool) {
	slots := l.slots.Load()
	maySplit := l.streak.windows > 0
	switch {
	case slots == nil && (l.rate >= minBusyLoad || maySplit):
		l.slots.Store(new(slotCounters))
		l.halvedAt = now
		return
	case slots != nil && l.rate < minBusyLoad/2 && !maySplit:
		l.slots.Store(nil)
		l.busySlots = nil
		return
	case slots == nil:
		return
	}

	if tag := l.tag.Swap(nil); tag != nil {
		l.vote(*tag)
	}
	if len(l.busySlots) > 0 {
		l.wantedTag.Store(l.busySlots[0].Slot + 1)
	}

	if now.Sub(l.halvedAt) < loadWindow {
		return
	}

	l.halvedAt = now
	l.rankSlots(slots, owns)
}

// rankSlots updates busySlots, and halves the counters so that old load fades. The caller holds mu.
func (l *slotLoad) rankSlots(slots *slotCounters, owns func(uint16) bool) {
	var sum float64
	var busiest []*peerpb.SlotLoad
	for slotID := range slots {
		n := slots[slotID].Load()
		slots[slotID].Add(-(n - n/2)) // halve the counter without losing concurrent increments
		sum += float64(n)
		if n > 0 && slotID < slot.Count && owns(uint16(slotID)) {
			busiest = append(busiest, &peerpb.SlotLoad{Slot: uint32(slotID), Load: uint64(n)})
		}
	}

	slices.SortStableFunc(busiest, func(a, b *peerpb.SlotLoad) int { return cmp.Compare(b.Load, a.Load) })
	busiest = busiest[:min(len(busiest), maxBusySlots)]
	for _, s := range busiest {
		s.Load = uint64(float64(s.Load) / sum * float64(l.reported))
	}

	sameBusiest := len(busiest) > 0 && len(l.busySlots) > 0 && busiest[0].Slot == l.busySlots[0].Slot
	if !sameBusiest {
		l.busiestTag = nil
		l.tagLead = 0
	} else if l.tagLead > 0 {
		busiest[0].Tag = l.busiestTag
	}
	l.busySlots = busiest
}

// vote counts a tag by the Boyer–Moore algorithm, which finds the tag with a majority, if there is one.
func (l *slotLoad) vote(tag []byte) {
	switch {
	case l.tagLead == 0:
		l.busiestTag = tag
		l.tagLead = 1
	case bytes.Equal(tag, l.busiestTag):
		l.tagLead++
	default:
		l.tagLead--
	}
}
