package replica

import (
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/store"
)

func TestWatermarksAreSentUntilApplied(t *testing.T) {
	st, err := store.Open(store.Config{Path: filepath.Join(t.TempDir(), "data.db")})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	r := &Replica{store: st, fsm: fsm.New(fsm.Config{Store: st, Logger: slog.New(slog.DiscardHandler)})}
	r.cfg.Retention = Retention{Dedupe: time.Minute, History: time.Minute}
	p := newProposer(r)

	now := time.Now()
	p.setWatermarks(new(logpb.Entry), now, 7, 0)
	for range 2 { // the first is lost
		var e logpb.Entry
		p.setWatermarks(&e, now.Add(time.Minute), 7, 0)
		if e.DedupeFloor != 7 || e.CompactedRevision != 7 {
			t.Fatalf("entry carries floors %d and %d, want 7", e.DedupeFloor, e.CompactedRevision)
		}
	}

	var empty logpb.Entry
	p.setWatermarks(&empty, now.Add(time.Minute), 5, 0)
	if empty.CompactedRevision != 5 {
		t.Errorf("history is kept since %d in a shard that was written up to 5", empty.CompactedRevision)
	}

	b := st.Begin(1, 1)
	b.SetDedupeFloor(7)
	b.SetCompactedRevision(7)
	b.Commit(0)
	var e logpb.Entry
	p.setWatermarks(&e, now.Add(time.Minute), 7, 0)
	if e.DedupeFloor != 0 || e.CompactedRevision != 0 {
		t.Fatalf("entry carries floors %d and %d that are applied already", e.DedupeFloor, e.CompactedRevision)
	}
}
