package store

import (
	"bytes"
	"fmt"

	"go.etcd.io/bbolt"
)

// crossReferences has what Check needs to compare `cur`, `hist` and `chg` with each other.
type crossReferences struct {
	hist, chg     *bbolt.Bucket
	changeCursors map[uint64]*changeCursor // cursors over `chg`, by segment
	versionCounts map[uint64]int           // number of versions in `hist`, by segment
}

func (l *crossReferences) init(tx *bbolt.Tx) {
	l.hist, l.chg = tx.Bucket(histBucket), tx.Bucket(chgBucket)
	l.changeCursors = make(map[uint64]*changeCursor)
	l.versionCounts = make(map[uint64]int)
}

// changesOf returns a cursor over a segment of `chg`, or nil if the segment does not exist.
func (l *crossReferences) changesOf(segment uint64) *changeCursor {
	c := l.changeCursors[segment]
	if c == nil {
		if b := l.chg.Bucket(segmentName(segment)); b != nil {
			c = newChangeCursor(b)
			l.changeCursors[segment] = c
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
	switch {
	case err != nil: // checkChanges reports this fault
	case !ok || ch.rev != rev || !bytes.Equal(ch.key, key):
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
		if len(k) == len(from) && bytes.HasPrefix(k, from[:len(from)-8]) {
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
				c.addFault("hist/%d: %v", id, err)
				return nil
			}
			if bytes.Equal(block.escaped, last.escaped) {
				// The block's versions must be older than the previous block's.
				block.lastRevision, block.begun = last.oldestRevision, true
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
		r, ok, err := block.next()
		if err != nil {
			c.addFault("%s: %v", bucket, err)
		}
		if !ok {
			return nil
		}
		if err := c.countRecord(); err != nil {
			return err
		}

		c.crossReferences.versionCounts[id]++
		c.checkRecordFields(bucket, key, r)
		kind := changePut
		if r.tombstone() {
			kind = changeDelete
			if segmentOf(r.modRevision) != id {
				c.addFault("%s: key %q: tombstone at %d", bucket, key, r.modRevision)
			}
		}
		c.expectChange(bucket, key, r.modRevision, kind)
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

	if err := count(val, "val", 0); err != nil {
		return err
	}
	return c.forEachSegment(old, func(id uint64, b *bbolt.Bucket) error {
		return count(b, fmt.Sprintf("old/%d", id), uint32(id+1))
	})
}

// checkChanges checks `chg`, and that `hist` has each version that was replaced.
func (c *checker) checkChanges(tx *bbolt.Tx) error {
	return c.forEachSegment(tx.Bucket(chgBucket), func(id uint64, b *bbolt.Bucket) error {
		old := c.crossReferences.hist.Bucket(segmentName(id))
		superseded := 0
		cursor := newChangeCursor(b)
		ch, ok, err := cursor.seek(0, nil)
		for ; ok || err != nil; ch, ok, err = cursor.next() {
			if err != nil {
				c.addFault("chg/%d: %v", id, err)
				continue
			}
			if err := c.countRecord(); err != nil {
				return err
			}
			superseded += c.checkChange(id, old, ch)
		}

		if n := c.crossReferences.versionCounts[id]; n != superseded {
			c.addFault("hist/%d: %d versions, %d were superseded", id, n, superseded)
		}
		return nil
	})
}

// checkChange checks one change, and returns how many versions `hist` has because of it.
func (c *checker) checkChange(id uint64, hist *bbolt.Bucket, ch change) (superseded int) {
	if segmentOf(ch.rev) != id || ch.rev > c.state.Revision {
		c.addFault("chg/%d: key %q: revision %d", id, ch.key, ch.rev)
	}
	if ch.kind == changeDelete {
		superseded++
		c.expectVersion(hist, id, ch, ch.rev)
	}
	if ch.prevRevision != 0 {
		superseded++
		c.expectVersion(hist, id, ch, ch.prevRevision)
	} else if ch.kind == changeDelete {
		c.addFault("chg/%d: key %q: deleted at %d, but was not there", id, ch.key, ch.rev)
	}
	return superseded
}
