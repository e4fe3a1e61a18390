package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// TestCleanupRateIsBounded: cleanup writes of one kind get a fixed part of the reserve per window, and do not delay other kinds.
func TestCleanupRateIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, perWindow = 1000, minReserve / cleanupRateDivisor
		var use reserveUse
		take := func(kind CleanupKind) error { return use.take(1, Cleanup{Kind: kind, Bytes: size}, minReserve, nil) }

		for window := range 3 {
			written := 0
			for written <= 2*perWindow && take(CleanupRewrite) == nil {
				written += size + cleanupOverheadBytes
			}
			if written < perWindow*9/10 || written > perWindow*11/10 {
				t.Errorf("window %d: %d bytes were admitted, want about %d", window, written, perWindow)
			}

			for _, kind := range []CleanupKind{CleanupShrink, CleanupRecord, CleanupOtherBranch} {
				if err := take(kind); err != nil {
					t.Errorf("window %d: a write of kind %d: %v", window, kind, err)
				}
			}
			time.Sleep(cleanupWindow)
		}
	})
}

// TestCleanupGrowthIsBounded: all shards together grow by a fixed part of the reserve. Writes that shrink a shard still work
// then, and the count restarts when the shards accept new data again.
func TestCleanupGrowthIsBounded(t *testing.T) {
	const base, allowed = 1 << 30, minReserve / cleanupGrowthDivisor
	var use reserveUse
	record, shrink := Cleanup{Kind: CleanupRecord, Bytes: 100, Grows: true}, Cleanup{Kind: CleanupShrink, Bytes: 100}
	check := func(name string, shard uint32, c Cleanup, grown1, grown2 uint64, want error) {
		t.Helper()
		if err := use.take(shard, c, minReserve, map[uint32]uint64{1: base + grown1, 2: base + grown2}); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", name, err, want)
		}
	}

	check("a write that races may turn into growth", 1, Cleanup{Kind: CleanupShrink, Bytes: 2 * allowed}, 0, 0, nil)
	check("the first record", 1, record, 0, 0, nil)
	check("a record at the limit", 2, record, allowed, 0, nil)
	check("a record beyond the limit", 2, record, allowed, 1, ErrNoSpace)
	check("a write that shrinks", 2, shrink, allowed, 1, nil)
	check("a write that shrinks, after races have doubled the growth", 2, shrink, 2*allowed, 1, ErrNoSpace)
	check("a record after others have expired", 2, record, 0, 1, nil)

	use.forgetUnblocked(&spaceLimits{newDataErrs: map[uint32]error{1: ErrNoSpace}})
	check("a record while the grown shard is still full", 2, record, allowed+1, 0, ErrNoSpace)
	use.forgetUnblocked(nil)
	check("a record when the disk is full again", 1, record, allowed+1, 0, nil)
}

// TestCleanupAfterEntriesInFlight: puts that were accepted before the disks became full, and are applied after the first
// cleanup write, do not count against its bound. Otherwise no consumer could drain the queue that has filled the disks.
func TestCleanupAfterEntriesInFlight(t *testing.T) {
	var use reserveUse
	for _, live := range []uint64{1 << 30, 1<<30 + minReserve/4} {
		for _, c := range []Cleanup{{Kind: CleanupRewrite, Bytes: 100, Grows: true}, {Kind: CleanupShrink, Bytes: 100}} {
			if err := use.take(1, c, minReserve, map[uint32]uint64{1: live}); err != nil {
				t.Errorf("a write of kind %d at %d live bytes: %v", c.Kind, live, err)
			}
		}
	}
}

// TestCleanupLeavesLastSpace: cleanup writes never get the space that the log needs for deletes.
func TestCleanupLeavesLastSpace(t *testing.T) {
	var use reserveUse
	for _, left := range []int64{-1 << 20, 0, 1 << 20} {
		if err := use.take(1, Cleanup{Kind: CleanupRewrite, Bytes: 1 << 20}, left, nil); !errors.Is(err, ErrNoSpace) {
			t.Errorf("1 MiB with %d bytes left: got %v, want %v", left, err, ErrNoSpace)
		}
	}
}
