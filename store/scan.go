package store

import (
	"bytes"
	"fmt"

	"go.etcd.io/bbolt"
)

// bucketIterator iterates over a span of one bucket and checks that the keys are in order. In a corrupt file, page links
// may form a cycle, in which a bbolt cursor would loop forever.
type bucketIterator struct {
	cursor                   *bbolt.Cursor
	span                     span       // bounds on the keys as stored in the file
	verify                   verifyFunc // verifies the keys on both sides of the span's start
	begun                    bool
	currentKey, currentValue []byte // current key and value; nil: at the end
}

// next moves to the next key. It returns ErrCorrupt if the keys are not in order.
func (s *bucketIterator) next() error {
	last := s.currentKey
	switch {
	case !s.begun:
		return s.first()
	case s.span.reverse:
		s.currentKey, s.currentValue = s.cursor.Prev()
		if s.currentKey != nil && bytes.Compare(s.currentKey, last) >= 0 {
			return keyOrderError(s.currentKey, last)
		}
	default:
		s.currentKey, s.currentValue = s.cursor.Next()
		if s.currentKey != nil && bytes.Compare(s.currentKey, last) <= 0 {
			return keyOrderError(s.currentKey, last)
		}
	}
	return nil
}

// first moves to the beginning of the span.
func (s *bucketIterator) first() (err error) {
	s.begun = true
	start, end := s.span.start, s.span.end
	switch {
	case !s.span.reverse && len(start) == 0:
		s.currentKey, s.currentValue = s.cursor.First()
	case !s.span.reverse:
		s.currentKey, s.currentValue, err = seekVerified(s.cursor, start, s.verify)
	case len(end) == 0:
		s.currentKey, s.currentValue = s.cursor.Last()
	default:
		k, v := s.cursor.Seek(end)
		s.currentKey, s.currentValue, err = stepBackVerified(s.cursor, end, k, v, s.verify)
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
	_, err := openHistBlock(0, k, v)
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
