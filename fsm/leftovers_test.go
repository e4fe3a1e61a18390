package fsm

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/store"
)

// TestCopyOverLeftovers: a copy overwrites the leftovers of an earlier move. The new owner then has the same keys, history,
// changes, leases and locks as the old one, and nothing that was deleted in between.
func TestCopyOverLeftovers(t *testing.T) {
	// Each case leaves leftovers in v.to, and prepares v for the next move.
	cancelEarly := func(v *mover) {
		for range 12 {
			v.copyPiece()
		}
		v.cancel()
	}

	cases := map[string]func(v *mover){
		"canceled while copying keys": cancelEarly,
		"canceled during the hand-over": func(v *mover) {
			v.copyPieces()
			wantCode(v.to.t, v.giveUpSlots(newTxnID(1, 1)), OK)
			v.copyRest()
			wantCode(v.to.t, v.from.applyCommand(abortCommand(newTxnID(1, 1), 0)), OK)
			v.cancel()
		},
		"canceled twice": func(v *mover) {
			cancelEarly(v)
			v.from.applyCommand(del(keysInSlots(v.slots, 1)[0]))
			compactAll(v.from)
			v.overwrite = true
			cancelEarly(v)
		},
		"other slots": func(v *mover) {
			cancelEarly(v)
			v.slots = new(slot.Set)
			for s := uint16(0); s < slot.Count; s += 3 {
				v.slots.Add(s)
			}
		},
		"another source": func(v *mover) {
			cancelEarly(v)
			third := newMachineWithSlots(v.to.t, new(slot.Set))
			(&mover{from: v.from, to: third, moveID: 8, slots: slot.FullSet()}).moveSlots(1)
			v.from = third
		},
		"former slots": func(v *mover) {
			v.moveSlots(1)
			v.from, v.to = v.to, v.from
		},
		"partly purged": func(v *mover) {
			cancelEarly(v)
			compactAll(v.to)
			o := v.to.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{Limit: 5}}})
			if !o.More {
				v.to.t.Fatalf("purge: got %+v, want more to purge", o)
			}
		},
	}

	for name, leave := range cases {
		for _, inFile := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/in file: %t", name, inFile), func(t *testing.T) { testCopyOverLeftovers(t, leave, inFile) })
		}
	}
}

func testCopyOverLeftovers(t *testing.T, leave func(*mover), inFile bool) {
	first, _, v := newMove(t)
	keys, sixth := keysInSlots(slot.FullSet(), 100), new(slot.Set)
	for s := uint16(0); s < slot.Count; s += 6 { // these slots are part of each move
		sixth.Add(s)
	}
	for i, key := range keys {
		first.applyCommand(put(key, strings.Repeat("1", 1+i%2*5000)))
	}

	homes := keysInSlots(sixth, 2)
	ended, lives := first.applyCommand(grantLeaseCommand(homes[0])).Lease, first.applyCommand(grantLeaseCommand(homes[1])).Lease
	for i, lease := range []uint64{ended, lives} {
		wantCode(t, first.applyCommand(leasedPut("a{"+homes[i]+"}", lease)), OK)
		wantCode(t, first.applyCommand(acquireLockCommand(homes[i], lease)), OK)
	}

	compactAll(first)
	leave(v)
	from, to := v.from, v.to
	if inFile {
		to.checkpoint()
	}

	wantCode(t, from.applyCommand(endLeasesCommand(0, ended)), OK)
	wantCode(t, from.applyCommand(dropLeaseCommand(0, ended, homes[0])), OK)
	for i, key := range keys {
		if i < 40 || i%4 == 0 { // more adjacent deletions than fit into a piece
			from.applyCommand(del(key))
		}
		if i > 30 && i%3 == 0 {
			from.applyCommand(put(key, "2"))
		}
	}
	compactAll(from)
	for _, key := range keys[:10] {
		from.applyCommand(put(key, "3"))
	}

	want := readSlots(from, v.slots, keys)
	wantKeys := attachedKeys(from, lives)
	wantLocks := from.fsm.Locks().Export(v.slots)
	v.moveID, v.overwrite = 20, true
	v.moveSlots(5)

	for range 2 {
		if got := readSlots(to, v.slots, keys); !reflect.DeepEqual(got, want) {
			t.Errorf("the new owner has\n%q, want\n%q", got, want)
		}
		if got := attachedKeys(to, lives); got != wantKeys {
			t.Errorf("the lease has the keys %s, want %s", got, wantKeys)
		}
		if to.fsm.Leases().IsLive(ended) {
			t.Error("a lease that ended between the moves is live")
		}
		if got := to.fsm.Locks().Len(); got != 1 || len(wantLocks) != 1 {
			t.Errorf("the new owner has %d locks and the old one had %d, want 1", got, len(wantLocks))
		}
		checkStores(t, to)
		to.reopen()
	}

	// The leftovers in slots that have not moved are purged, and nothing else.
	compactAll(to)
	for to.applyCommand(&logpb.Command{Op: &logpb.Command_PurgeSlots{PurgeSlots: &logpb.PurgeSlots{}}}).More {
	}
	owned, err := to.store.OwnedUsage(ctx)
	if stored := to.store.Stats().Keys; err != nil || stored != owned.Keys {
		t.Errorf("%d keys are stored and %d are owned (%v), want the same", stored, owned.Keys, err)
	}
	checkStores(t, to)
}

func attachedKeys(m *machine, lease uint64) string {
	keys, _ := m.fsm.Leases().Keys(lease, nil /* after */, 10)
	return fmt.Sprintf("%q", keys)
}

// readSlots describes all that clients can read in some slots: the keys at the oldest and the newest revision, as a backup
// reads them, the changes that a watch gets, and the histories of some keys.
func readSlots(m *machine, slots *slot.Set, keys []string) (lines []string) {
	m.t.Helper()
	add := func(label string, v store.Version, deleted bool) {
		lines = append(lines, fmt.Sprintf("%s %s %.3s %d %d %d %d %t", label, v.Key, v.Value, v.CreateRevision, v.ModRevision, v.Version, v.Lease, deleted))
	}

	oldest := m.store.State().CompactedRevision
	for _, rev := range []uint64{oldest, 0} {
		page, err := m.store.Range(ctx, store.RangeOptions{Revision: rev, Slots: slots})
		if err != nil {
			m.t.Fatal(err)
		}
		for _, v := range page.Versions {
			add(fmt.Sprint("at ", rev), v, false)
		}
	}

	everything := func([]byte, bool) (want, prev bool) { return true, false }
	page, err := m.store.Changes(ctx, store.ChangesOptions{AfterRevision: oldest - 1, Slots: slots, Select: everything})
	if err != nil {
		m.t.Fatal(err)
	}
	for _, c := range page.Changes {
		add("change", c.Version, c.Deleted)
	}

	for _, key := range keys {
		if !slots.Has(slot.Of([]byte(key))) {
			continue
		}
		versions, _, err := m.store.History(ctx, []byte(key), 0, 9, 1<<20)
		if err != nil {
			m.t.Fatal(err)
		}
		for _, v := range versions {
			add("history", v.Version, v.Deleted)
		}
	}
	return lines
}

// TestOverwriteRejected: a copy does not overwrite another copy, or leftovers that are newer than its keys.
func TestOverwriteRejected(t *testing.T) {
	from, to, v := newMove(t)
	newest := from.applyCommand(put(keysInSlots(v.slots, 1)[0], "1")).Revision
	v.copyPieces()
	next := &mover{from: from, to: to, moveID: 8, slots: v.slots}
	wantCode(t, next.sendPiece(&logpb.CopySlots{Overwrite: true, CompactedRevision: newest}), Blocked)
	v.cancel()
	wantCode(t, next.sendPiece(&logpb.CopySlots{Overwrite: true, CompactedRevision: newest - 1}), Blocked)
	wantCode(t, next.sendPiece(&logpb.CopySlots{Overwrite: true, CompactedRevision: newest}), OK)
}
