package store

import (
	"bytes"
	"fmt"

	"go.etcd.io/bbolt"
)

// crossReferences holds the state that Check needs to compare `cur`, `hist` and `chg`. These buckets describe the same
// writes (see the package documentation), so each can be checked against the others:
//
//   - Each version in `cur` or `hist` has a change in `chg`, unless its segment was compacted (expectChange).
//   - Each change has left the version that it replaced, and a deletion also its tombstone, in the same segment of `hist`
//     (expectVersion).
//   - `hist` has nothing else: the numbers of versions match for each segment (checkChanges).
type crossReferences struct {
	hist, chg     *bbolt.Bucket
	changeCursors map[uint64]*changeCursor // cursors over `chg`, by segment
	versionCounts map[uint64]int           // number of versions in `hist`, by segment
}

func (refs *crossReferences) init(tx *bbolt.Tx) {
	refs.hist = tx.Bucket(histBucket)
	refs.chg = tx.Bucket(chgBucket)
	refs.changeCursors = make(map[uint64]*changeCursor)
	refs.versionCounts = make(map[uint64]int)
}

// changesOf returns a cursor over a segment of `chg`, or nil if the segment does not exist.
func (refs *crossReferences) changesOf(segment uint64) *changeCursor {
	c := refs.changeCursors[segment]
	if c == nil {
		if b := refs.chg.Bucket(segmentName(segment)); b != nil {
			c = newChangeCursor(b)
			refs.changeCursors[segment] = c
		}
	}
	return c
}

// expectChange checks that `chg` has the change of key at rev, unless its segment may have been dropped.
func (c *checker) expectChange(bucket string, key []byte, rev uint64, kind changeKind) {
	if segmentBelow(segmentOf(rev), c.state.CompactedRevision) {
		return
	}
	changes := c.crossReferences.changesOf(segmentOf(rev))
	if changes == nil {
		c.addFault("%s: key %q at %d: no segment of changes", bucket, key, rev)
		return
	}

	ch, ok, err := changes.seek(rev, key)
	if err != nil {
		return // checkChanges reports this fault
	}

	found := ok && ch.rev == rev && bytes.Equal(ch.key, key)
	switch {
	case !found:
		c.addFault("%s: key %q at %d: no change is recorded", bucket, key, rev)
	case ch.kind != kind:
		c.addFault("%s: key %q at %d: change is of kind %d, not %d", bucket, key, rev, ch.kind, kind)
	}
}

// expectVersion checks that a segment of `hist` has version rev of the key that ch has changed.
func (c *checker) expectVersion(hist *bbolt.Bucket, id uint64, ch change, rev uint64) {
	if hist != nil {
		from := appendHistKey(nil, ch.key, rev)
		k, v := hist.Cursor().Seek(from)
		// A history key ends with an 8-byte revision.
		sameKey := len(k) == len(from) && bytes.HasPrefix(k, from[:len(from)-8])
		if sameKey {
			b, err := openHistBlock(id, k, v)
			if err != nil {
				return // checkHistory has reported this fault
			}
			if r, err := b.versionAt(rev); err != nil || r.modRevision == rev {
				return
			}
		}
	}
	c.addFault("hist/%d: key %q: version %d, which %d superseded, is missing", id, ch.key, rev, ch.rev)
}

// checkHistory checks that every version in `hist` is in the right place.
func (c *checker) checkHistory(tx *bbolt.Tx) error {
	return c.forEachSegment(tx.Bucket(histBucket), func(id uint64, b *bbolt.Bucket) error {
		last := histBlock{}
		return b.ForEach(func(k, v []byte) error {
			block, err := openHistBlock(id, k, v)
			if err != nil {
				c.addError(fmt.Errorf("hist/%d: %w", id, err))
				return nil
			}
			if bytes.Equal(block.escaped, last.escaped) {
				// The block's versions must be older than the previous block's.
				block.lastRevision = last.oldestRevision
				block.begun = true
			}
			last = block
			return c.checkVersions(id, &block)
		})
	})
}

// checkVersions checks the versions in one block of `hist`.
func (c *checker) checkVersions(id uint64, block *histBlock) error {
	bucket := fmt.Sprintf("hist/%d", id)
	key, err := appendUnescaped(nil, block.escaped)
	if err != nil {
		return err
	}

	for {
		rec, ok, err := block.next()
		if err != nil {
			c.addError(fmt.Errorf("%s: %w", bucket, err))
		}
		if !ok {
			return nil
		}
		if err := c.countRecord(); err != nil {
			return err
		}

		c.crossReferences.versionCounts[id]++
		c.checkRecordFields(bucket, key, rec)
		if rec.tombstone() && segmentOf(rec.modRevision) != id {
			c.addFault("%s: key %q: tombstone at %d", bucket, key, rec.modRevision)
		}
		c.expectChange(bucket, key, rec.modRevision, rec.changeKind())
	}
}

// checkLargeValues checks that `val` and `old` have no values without a record.
func (c *checker) checkLargeValues(tx *bbolt.Tx) error {
	val, old := tx.Bucket(valBucket), tx.Bucket(oldBucket)
	if val == nil || old == nil {
		return nil // an older format
	}

	count := func(b *bbolt.Bucket, bucket string, segment uint32) error {
		found := 0
		err := b.ForEachBucket(func([]byte) error {
			found++
			return c.countRecord()
		})
		if n := c.externalValues[segment]; n != found {
			c.addFault("%s: %d values, records have %d", bucket, found, n)
		}
		return err
	}

	if err := count(val, "val", 0 /* segment */); err != nil {
		return err
	}
	return c.forEachSegment(old, func(id uint64, b *bbolt.Bucket) error {
		return count(b, fmt.Sprintf("old/%d", id), uint32(id+1))
	})
}

// checkChanges checks `chg`, and that `hist` has each version that was replaced.
func (c *checker) checkChanges(tx *bbolt.Tx) error {
	return c.forEachSegment(tx.Bucket(chgBucket), func(id uint64, b *bbolt.Bucket) error {
		hist := c.crossReferences.hist.Bucket(segmentName(id))
		superseded := 0
		cursor := newChangeCursor(b)
		for ch, ok, err := cursor.seek(0 /* rev */, nil /* key */); ok || err != nil; ch, ok, err = cursor.next() {
			if err != nil {
				c.addError(fmt.Errorf("chg/%d: %w", id, err))
				continue
			}
			if err := c.countRecord(); err != nil {
				return err
			}
			superseded += c.checkChange(id, hist, ch)
		}

		if n := c.crossReferences.versionCounts[id]; n != superseded {
			c.addFault("hist/%d: %d versions, %d were superseded", id, n, superseded)
		}
		return nil
	})
}

// checkChange checks one change, and returns the number of versions that it added to `hist`.
func (c *checker) checkChange(id uint64, hist *bbolt.Bucket, ch change) (superseded int) {
	if segmentOf(ch.rev) != id || ch.rev > c.state.Revision {
		c.addFault("chg/%d: key %q: revision %d", id, ch.key, ch.rev)
	}
	if ch.kind != changePut {
		superseded++
		c.expectVersion(hist, id, ch, ch.rev)
	}
	if ch.prevRevision != 0 {
		superseded++
		c.expectVersion(hist, id, ch, ch.prevRevision)
	} else if ch.kind != changePut {
		c.addFault("chg/%d: key %q: deleted at %d, but was not there", id, ch.key, ch.rev)
	}
	return superseded
}
