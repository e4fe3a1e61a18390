package replica

import (
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/logpb"
)

// TestBusyStreak: a leader stays busy only after five busy minutes in a row. A higher peak does not shorten that, and a bulk
// load does not count. Among millions of keys, fewer writes suffice.
func TestBusyStreak(t *testing.T) {
	type minute struct{ requests, writes, addedKeys uint64 } // per second
	busy, peak, bulk, writing := minute{12_000, 0, 0}, minute{500_000, 0, 0}, minute{50_000, 50_000, 49_000}, minute{3000, 3000, 0}
	for name, c := range map[string]struct {
		keys    uint64
		minutes []minute
		want    bool
	}{
		"steady":                {0, slices.Repeat([]minute{busy}, 5), true},
		"too short":             {0, slices.Repeat([]minute{busy}, 4), false},
		"peak":                  {0, []minute{peak, peak, peak, peak, {}}, false},
		"interrupted":           {0, []minute{busy, busy, busy, {}, busy, busy, busy}, false},
		"bulk load":             {0, slices.Repeat([]minute{bulk}, 30), false},
		"writes of few keys":    {100_000, slices.Repeat([]minute{writing}, 5), false},
		"writes of many keys":   {2_000_000, slices.Repeat([]minute{writing}, 5), true},
		"reads among many keys": {2_000_000, slices.Repeat([]minute{{requests: 3000}}, 5), false},
	} {
		var streak busyStreak
		counts := loadCounts{at: time.Now(), keys: c.keys}
		streak.add(counts)
		for _, m := range c.minutes {
			counts.at = counts.at.Add(time.Minute)
			counts.requests += 60 * m.requests
			counts.writes += 60 * m.writes
			counts.multiSlot += 6 * m.requests
			counts.keys += 60 * m.addedKeys
			streak.add(counts)
		}
		if got := streak.steady != nil; got != c.want {
			t.Errorf("%s: stays busy is %t, want %t", name, got, c.want)
		}
		if got := streak.steady.GetMultiSlotPercent(); c.want && got != 10 {
			t.Errorf("%s: got %d%% of multi-slot transactions, want 10%%", name, got)
		}
	}
}

// TestMultiSlotTxns: a transaction counts as one that a split would spread if its writes or compares are in several slots.
// So do the reads that it validates.
func TestMultiSlotTxns(t *testing.T) {
	put := func(key string) *logpb.Write {
		return &logpb.Write{Op: &logpb.Write_Put{Put: &logpb.Put{Key: []byte(key)}}}
	}
	for want, txns := range [][]*logpb.Txn{
		{{}, {Then: []*logpb.Write{put("a")}, Compares: []*logpb.Compare{{Key: []byte("a")}}}, {Then: []*logpb.Write{put("{t}/a"), put("{t}/b")}}},
		{{Then: []*logpb.Write{put("a"), put("b")}}},
		{{Then: []*logpb.Write{put("a")}, Compares: []*logpb.Compare{{Key: []byte("b")}}}},
	} {
		for _, txn := range txns {
			var load slotLoad
			load.countTxn(new(slotCounters), txn)
			if got := load.multiSlot.Load(); got != uint64(want) {
				t.Errorf("%v counts as %d multi-slot transactions, want %d", txn, got, want)
			}
		}
	}
}
