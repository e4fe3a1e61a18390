package store

import (
	"fmt"
	"testing"
	"testing/synctest"
)

// TestScansOverTombstonesCauseCheckpoint: scans that step over many deleted keys soon cause a checkpoint, although the
// store is neither idle nor full. Scans that step over few, or over keys that are only invisible, cause none.
func TestScansOverTombstonesCauseCheckpoint(t *testing.T) {
	const many = 5000
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) { // no time passes, so the store is never idle
		s := mustOpen(t, testConfig(dir))
		defer s.Close()
		write := func(prefix string, keys int, deleted bool) {
			rev := s.AppliedIndex() + 1
			b := s.Begin(rev, 1)
			for i := range keys {
				key := fmt.Appendf(nil, "%s/%05d", prefix, i)
				var err error
				if deleted {
					_, _, err = b.Delete(rev, key)
				} else {
					_, _, err = b.Put(rev, key, nil, 0)
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			b.Commit(rev)
		}

		scan := func(prefix string, rev uint64, times int) (checkpointed bool) {
			for range times {
				if _, err := s.Range(t.Context(), RangeOptions{Start: []byte(prefix + "/"), End: []byte(prefix + "0"), Revision: rev, Limit: 1}); err != nil {
					t.Fatal(err)
				}
			}
			synctest.Wait()
			return s.view.Load().active.base.index == s.AppliedIndex()
		}

		write("few", minSlowScanTombstones-1, false)
		write("few", minSlowScanTombstones-1, true)
		write("many", many, false)
		write("many", many, true)

		const enough = checkpointBaseSteps * 5 / 4
		if scan("few", 0, enough/minSlowScanTombstones) {
			t.Fatal("scans over few tombstones caused a checkpoint")
		}
		if scan("many", 1, enough/many) {
			t.Fatal("scans from before the keys existed caused a checkpoint")
		}
		if scan("many", 0, 10) {
			t.Fatal("a few scans caused a checkpoint")
		}
		if !scan("many", 0, enough/many) {
			t.Error("repeated scans over many tombstones caused no checkpoint")
		}
	})
}
