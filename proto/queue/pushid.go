package queue

import (
	"bytes"
	"fmt"
	"strconv"
)

// The revision in a message's position changes when the message is requeued. Its priority and its sequence number do not, so
// together they identify it for its whole life. Each producer starts its sequence numbers at a random 47-bit number.

// The offsets of the parts of a position.
const (
	revisionOffset = 1
	sequenceOffset = revisionOffset + 14
)

// PushID returns the ID that the push of the message at a position has returned.
func PushID(position string) string {
	// A leader of release 1.2 numbers each batch of due messages from 0, so only their whole positions are unique.
	if sequence, _ := strconv.ParseUint(position[sequenceOffset:], 16, 64); sequence < MaxBatch {
		return position
	}
	return position[:revisionOffset] + position[sequenceOffset:]
}

// IsPushID reports whether s has the form of a result of PushID.
func IsPushID(s string) bool {
	return IsPosition(s) || (len(s) == revisionOffset+PositionLength-sequenceOffset && isHex(s) && s[0] <= '9')
}

// RevisionOf returns the revision in a position, which tells when the message joined the queue.
func RevisionOf(position string) uint64 {
	revision, _ := strconv.ParseUint(position[revisionOffset:sequenceOffset], 16, 64)
	return revision
}

// WithRevision returns the position of the same message behind all that were pushed up to a revision.
func WithRevision(position string, revision uint64) string {
	return fmt.Sprintf("%s%014x%s", position[:revisionOffset], revision, position[sequenceOffset:])
}

// Unplaced returns the queue of a waiting message whose position lacks its revision; see LastRevision. ok is false for any other key.
func Unplaced(key string) (p Prefix, ok bool) {
	p, part, _, ok := Split(key)
	if !ok || part != Waiting || RevisionOf(key[len(key)-PositionLength:]) != LastRevision {
		return "", false
	}
	_, oneSlot := p.Slot() // otherwise the final key could be in another slot
	return p, oneSlot
}

// Place returns a put of a transaction that pushes after a revision. That changes only the key of an unplaced message, and the value
// of a location record that leads to one.
func Place(key, value []byte, revision uint64) (placedKey, placedValue []byte) {
	if !bytes.HasPrefix(key, []byte(Root)) {
		return key, value
	}
	place := func(messageKey string) string {
		start := len(messageKey) - PositionLength
		return messageKey[:start] + WithRevision(messageKey[start:], revision)
	}

	if _, ok := Unplaced(string(key)); ok {
		return []byte(place(string(key))), value
	}
	if p, part, _, ok := Split(string(key)); ok && part == Locations {
		messageKey := string(p) + string(value)
		if owner, ok := Unplaced(messageKey); ok && owner == p {
			return key, p.Location(place(messageKey))
		}
	}
	return key, value
}

// Reissued returns the position for a message whose count of attempts is lowered. At its old position, the IDs of its deliveries
// would repeat, and a late ack of one could end another.
func Reissued(position string) string {
	if revision := RevisionOf(position); revision > 0 {
		return WithRevision(position, revision-1)
	}
	return WithRevision(position, 1<<32) // still below any revision that is derived from the time
}
