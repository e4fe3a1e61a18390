package queue

import "strings"

// The prefix of a queue can contain other queues: "queue/{shop}/" contains the queue "{shop}/payroll", and its part
// "queue/{shop}/r/" the queue "{shop}/r". So only the end of a key tells which queue it belongs to. After the prefix, it has
// a part of one character and a name without a slash, or else the bucket and the delivery of a taken message. New kinds of
// records that keep to this form are covered by existing permissions, and need only be added to IsPart.

// OwnerOf returns the queue to which a key belongs. Unlike Split, it accepts unknown parts and names. ok is false if the key
// belongs to no queue.
func OwnerOf(key string) (p Prefix, ok bool) {
	dir, last := cutLast(key)
	if parent, bucket := cutLast(strings.TrimSuffix(dir, "/")); isDelivery(last) && isHex(bucket) {
		dir = parent
	}
	if parent, part := cutLast(strings.TrimSuffix(dir, "/")); len(part) == 1 && IsPrefix(parent) {
		dir = parent
	}
	return Prefix(dir), IsPrefix(dir)
}

// IsPrefix reports whether s is the prefix of some queue.
func IsPrefix(s string) bool {
	name, inRoot := strings.CutPrefix(s, Root)
	_, tagAndRest, _ := strings.Cut(name, "{")
	return inRoot && strings.Contains(tagAndRest, "}") && strings.HasSuffix(name, "/")
}

// IsPart reports whether s is one of the parts that queues have.
func IsPart(s string) bool {
	return s == Waiting || s == Timers || s == Taken || s == Dead || IsRecord(s)
}

// MayOwnKeysIn reports whether a range within p can have keys of this queue. If not, it is aimed at a nested one.
func (p Prefix) MayOwnKeysIn(start, end string) bool {
	// Find the deepest directory that contains the range.
	dir, _ := cutLast(start)
	for len(dir) > len(p) && end > dir[:len(dir)-1]+"0" { // "0" follows "/"
		dir, _ = cutLast(dir[:len(dir)-1])
	}

	rest := strings.TrimPrefix(dir, string(p))
	bucket, isTaken := strings.CutPrefix(strings.TrimSuffix(rest, "/"), Taken)
	return len(dir) <= len(p) || IsPart(rest) || (isTaken && isHex(bucket))
}
