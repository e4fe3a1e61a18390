package store

import (
	"bytes"
	"fmt"

	"go.etcd.io/bbolt"
)

// bucketIterator iterates over a span of one bucket and checks that the keys are in order. In a corrupt file, page links
// may form a cycle, in which a bbolt cursor would loop forever.
type bucketIterator struct {
	cursor       *bbolt.Cursor
	span         span       // bounds on the keys as stored in the file
	verify       verifyFunc // verifies the keys on both sides of the span's start
	begun        bool
	currentKey   []byte // nil at the end
	currentValue []byte

	leaves        *leafPrefetcher // nil before the first call of prefetch
	prefetchedEnd []byte          // first key whose page is not prefetched, or nil if there is none
}

// prefetch starts reading the pages after the current key, unless it already has. A long scan of a file that is not in the page
// cache would otherwise wait for the disk once per page.
func (it *bucketIterator) prefetch(f *file) {
	switch {
	case it.span.reverse || it.currentKey == nil:
		return
	case it.leaves == nil:
		it.leaves = newLeafPrefetcher(f, it.cursor.Bucket())
	case it.prefetchedEnd == nil || bytes.Compare(it.currentKey, it.prefetchedEnd) < 0:
		return
	}
	it.prefetchedEnd = it.leaves.addSiblings(it.currentKey)
	it.leaves.flush()
}

// next moves to the next key. It returns ErrCorrupt if the keys are not in order.
func (it *bucketIterator) next() error {
	last := it.currentKey
	switch {
	case !it.begun:
		return it.first()
	case it.span.reverse:
		it.currentKey, it.currentValue = it.cursor.Prev()
		if it.currentKey != nil && bytes.Compare(it.currentKey, last) >= 0 {
			return keyOrderError(it.currentKey, last)
		}
	default:
		it.currentKey, it.currentValue = it.cursor.Next()
		if it.currentKey != nil && bytes.Compare(it.currentKey, last) <= 0 {
			return keyOrderError(it.currentKey, last)
		}
	}
	return nil
}

// moveTo moves to a key that an earlier scan of the same transaction has found. It returns ErrCorrupt if the key is missing.
func (it *bucketIterator) moveTo(key []byte) error {
	it.currentKey, it.currentValue = it.cursor.Seek(key)
	if !bytes.Equal(it.currentKey, key) {
		return fmt.Errorf("%w: a search does not find key %q", ErrCorrupt, key)
	}
	return nil
}

// first moves to the beginning of the span.
func (it *bucketIterator) first() (err error) {
	it.begun = true
	start, end := it.span.start, it.span.end
	switch {
	case !it.span.reverse && len(start) == 0:
		it.currentKey, it.currentValue = it.cursor.First()
	case !it.span.reverse:
		it.currentKey, it.currentValue, err = seekVerified(it.cursor, start, it.verify)
	case len(end) == 0:
		it.currentKey, it.currentValue = it.cursor.Last()
	default:
		k, v := it.cursor.Seek(end)
		it.currentKey, it.currentValue, err = stepBackVerified(it.cursor, end, k, v, it.verify)
	}
	return err
}

// verifyFunc checks a key of a bucket and its value for corruption.
type verifyFunc func(k, v []byte) error

func verifyRecord(k, v []byte) error {
	_, err := decodeRecord(k, v)
	return err
}

func verifyHistBlock(k, v []byte) error {
	_, err := openHistBlock(0 /* segment */, k, v)
	return err
}

func verifySegmentName(name, _ []byte) error {
	_, err := segmentID(name)
	return err
}

// seekVerified is Cursor.Seek, but fails if a corrupt key has misled the search. The caller verifies an exact match.
func seekVerified(c *bbolt.Cursor, target []byte, verify verifyFunc) (k, v []byte, err error) {
	k, v = c.Seek(target)
	if bytes.Equal(k, target) {
		return k, v, nil
	}

	prevKey, _, err := stepBackVerified(c, target, k, v, verify)
	switch {
	case err != nil || k == nil:
		return nil, nil, err
	case prevKey == nil:
		k, v = c.First()
	default:
		k, v = c.Next()
	}
	return k, v, nil
}

// stepBackVerified moves to the last key below target, after Seek(target) has returned k and v. bbolt searches without
// checksums, so only two intact neighbors that enclose the target prove that the search has missed nothing.
func stepBackVerified(c *bbolt.Cursor, target, k, v []byte, verify verifyFunc) (prevKey, prevValue []byte, err error) {
	switch {
	case k == nil:
		prevKey, prevValue = c.Last()
	case bytes.Compare(k, target) < 0:
		return nil, nil, keyOrderError(k, target)
	default:
		if err := verify(k, v); err != nil {
			return nil, nil, err
		}
		prevKey, prevValue = c.Prev()
	}

	switch {
	case prevKey == nil:
		return nil, nil, nil
	case bytes.Compare(prevKey, target) >= 0:
		return nil, nil, keyOrderError(prevKey, target)
	}
	return prevKey, prevValue, verify(prevKey, prevValue)
}

// keyOrderError returns the error for a key that must not follow last.
func keyOrderError(key, last []byte) error {
	return fmt.Errorf("%w: key %q after %q", ErrCorrupt, key, last)
}
