package replica

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/meta"
)

const (
	// loadWindow is the time over which the load is averaged. A new leader reports no load until it has led for as
	// long.
	loadWindow = time.Minute
	// minBusyLoad is the load from which a shard counts by slot, in commands and reads per second.
	minBusyLoad = 5000
	// maxBusySlots limits the reported slots.
	maxBusySlots = 32
	// maxTag limits the reported tag, in bytes.
	maxTag = 64
)

// slotLoad counts the commands and reads of a shard on its leader. Counting takes no lock, and allocates nothing except
// for one key a second, of which sample wants the tag. The counters by slot take 64 KiB, and only busy shards have
// them.
type slotLoad struct {
	total     atomic.Uint64
	slots     atomic.Pointer[slotCounters]
	wantedTag atomic.Uint32          // slot of which sample wants a tag, plus 1; 0: none
	tag       atomic.Pointer[[]byte] // the tag, once a key of that slot was counted

	mu            sync.Mutex // guards what follows
	leadership    *Leadership
	began         time.Time
	sampledAt     time.Time
	halvedAt      time.Time // when the counters of slots were last halved
	previousTotal uint64    // total at the last sample
	rate          float64
	reported      uint64 // rounded load; 0: not known yet
	busySlots     []*peerpb.SlotLoad
	busiestTag    []byte // most frequent tag in the busiest slot
	tagLead       int    // its lead over the other tags; see vote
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
		case *logpb.Command_Txn:
			// It is one command, so it only counts for its first key.
			if i := slices.IndexFunc(op.Txn.Then, func(w *logpb.Write) bool { return w.GetPut() != nil }); i >= 0 {
				l.countKey(counters, op.Txn.Then[i].GetPut().Key)
			} else {
				counters[slot.Count].Add(1)
			}
		default:
			counters[slot.Count].Add(1)
		}
	}
}

func (l *slotLoad) countKey(slots *slotCounters, key []byte) {
	slotID := slot.Of(key)
	slots[slotID].Add(1)
	if wanted := uint32(slotID) + 1; l.wantedTag.Load() == wanted && l.wantedTag.CompareAndSwap(wanted, 0) {
		tag := slot.Tag(key)
		tag = bytes.Clone(tag[:min(len(tag), maxTag)]) // the caller may reuse the key's memory
		l.tag.Store(&tag)
	}
}

// sample returns the load to report for a replica that leads. Call it about once a second. Small changes of the load
// are ignored.
func (l *slotLoad) sample(leads *Leadership, owns func(uint16) bool) (load uint64, busy []*peerpb.SlotLoad) {
	l.mu.Lock()
	defer l.mu.Unlock()

	now, total := time.Now(), l.total.Load()
	if leads != l.leadership {
		l.leadership = leads
		l.began = now
		l.sampledAt = now
		l.previousTotal = total
		l.rate = 0
		l.reported = 0
		l.busySlots = nil
		l.slots.Store(nil)
	}

	elapsed := now.Sub(l.sampledAt)
	if leads == nil || elapsed < meta.ReportInterval/2 {
		return l.reported, l.busySlots
	}

	rate := float64(total-l.previousTotal) / elapsed.Seconds()
	l.rate += (rate - l.rate) * min(1, elapsed.Seconds()/min(loadWindow, now.Sub(l.began)).Seconds())
	l.sampledAt, l.previousTotal = now, total
	if now.Sub(l.began) < loadWindow {
		return 0, nil
	}

	if math.Abs(l.rate-float64(l.reported)) > max(minBusyLoad/10, l.rate/10) || l.reported == 0 {
		l.reported = 1 + uint64(l.rate)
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

// findBusySlots updates the busiest slots once in a loadWindow, and the most frequent tag of the first one.
func (l *slotLoad) findBusySlots(now time.Time, owns func(uint16) bool) {
	slots := l.slots.Load()
	switch {
	case slots == nil && l.rate >= minBusyLoad:
		l.slots.Store(new(slotCounters))
		l.halvedAt = now
		return
	case slots != nil && l.rate < minBusyLoad/2:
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
	sum, busiest := 0.0, []*peerpb.SlotLoad(nil)
	for slotID := range slots {
		n := slots[slotID].Load()
		slots[slotID].Add(-(n - n/2)) // older load counts half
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

	if len(busiest) == 0 || len(l.busySlots) == 0 || busiest[0].Slot != l.busySlots[0].Slot {
		l.busiestTag, l.tagLead = nil, 0
	} else if l.tagLead > 0 {
		busiest[0].Tag = l.busiestTag
	}
	l.busySlots = busiest
}

// vote counts a tag by the Boyer–Moore algorithm, which finds the tag with a majority, if there is one.
func (l *slotLoad) vote(tag []byte) {
	switch {
	case l.tagLead == 0:
		l.busiestTag, l.tagLead = tag, 1
	case bytes.Equal(tag, l.busiestTag):
		l.tagLead++
	default:
		l.tagLead--
	}
}
