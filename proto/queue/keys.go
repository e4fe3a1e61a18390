// Package queue defines how a queue is stored as keys, and how its available messages are found. The client, the leader and the
// state machine share it. Released clients use the same keys, and replicas must agree on what a take does, so neither may change.
//
// A message changes state by moving to another key. For a message at position P:
//
//	event            key        timer  message ID
//	push             r/P               P
//	take             p/7f/P.1   t/7f   7f-P.1
//	t/7f expires     unchanged
//	take             p/9c/P.2   t/9c   9c-P.2
//	ack              deleted    deleted
//
// The messages under p/7f/ form a bucket, and t/7f is its timer. A bucket has ended once its timer is gone, and its messages are
// then available again. A late ack of 7f-P.1 finds no key. There are three kinds of buckets:
//
//   - From feature level 6 on, each delivery has its own bucket, whose timer has a TTL. See OwnBucket.
//   - Below that level, and in earlier releases, a consumer takes many messages into a bucket that is named after a lease.
//   - A delayed message waits in a bucket whose name begins with Delayed. It then moves to the end of the queue. To a release
//     without delays, it looks like a message whose visibility timeout has expired, so none delivers it early.
//
// names.go describes the records of named jobs and of dead letters, next.go those of next jobs, and delivery.go the others.
//
// Searches skip keys of any other form. They can belong to another queue, because names are not escaped: the keys of the queue
// "jobs}/p/9x" begin like the keys of "jobs".
//
// This package is not a stable API; see docs/internals/formats.md.
package queue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/proto/slot"
)

// Root begins the keys of all queues.
const Root = "queue/"

// The parts of a queue's keys, which follow its prefix. Their names have the same length.
const (
	Waiting = "r/"
	Timers  = "t/"
	Taken   = "p/"
	Dead    = "d/"
)

// MaxPriority is the highest priority of a message.
const MaxPriority = 9

// Prefix is the prefix of a queue's keys.
type Prefix string

// PrefixOf returns the prefix of the queue with a name.
func PrefixOf(name string) Prefix {
	if len(slot.Tag([]byte(name))) != len(name) { // the name has a {tag}
		return Prefix(Root + name + "/")
	}
	return Prefix(Root + "{" + name + "}/")
}

// Key returns a key of the queue.
func (p Prefix) Key(part, rest string) string { return string(p) + part + rest }

// Range returns the bounds of the keys that begin with a part, which may be followed by a bucket and a slash.
func (p Prefix) Range(part string) (from, to string) {
	from = string(p) + part
	return from, from[:len(from)-1] + "0" // "0" follows "/"
}

// AfterOwnKeys returns a key that follows the queue's own keys in a part. Of the queues that are nested in the part, it skips only those
// whose names continue like such a key.
func (p Prefix) AfterOwnKeys(part string) string {
	if part == Waiting || part == Dead {
		return p.Key(part, ":") // a position begins with a digit
	}
	return p.Key(part, "g") // the other keys begin with a hexadecimal digit
}

// MayBeSkipped reports whether the queue's keys can sort within the range that AfterOwnKeys skips for a parent queue. That
// is true for "{shop}/p/eu", which sorts between the buckets of "shop".
func (p Prefix) MayBeSkipped() bool {
	first := p.Key(Dead, "") // the part that sorts first
	for i := range len(p) {
		outer, part := p[:i], first[i:i+len(Dead)]
		if IsPart(part) && IsPrefix(string(outer)) && first >= outer.Key(part, "0") && first < outer.AfterOwnKeys(part) {
			return true
		}
	}
	return false
}

// Slot returns the slot of the queue's keys. ok is false if they have several, because the name begins with '}'.
func (p Prefix) Slot() (s uint16, ok bool) { return slot.OfPrefix([]byte(p)) }

// PositionLength is the length of a message's position in the queue: its priority, a revision, and a sequence number.
const PositionLength = 1 + 14 + 12

// Position returns a position after all messages of a priority that were pushed up to a revision. The highest priority sorts
// first.
func Position(priority int, revision, sequence uint64) string {
	return fmt.Sprintf("%d%014x%012x", MaxPriority-priority, revision, sequence)
}

// LastRevision is the highest revision that a position can have. A push uses it if the shard sets the real one.
const LastRevision = 1<<56 - 1

// PriorityOf returns the priority in a position.
func PriorityOf(position string) int { return MaxPriority - int(position[0]-'0') }

// IsPosition reports whether s has the form of a position. The IDs of waiting messages and dead letters are their positions.
func IsPosition(s string) bool { return len(s) == PositionLength && isHex(s) && s[0] <= '9' }

func isHex(s string) bool {
	for i := range len(s) {
		if c := s[i]; (c < '0' || c > '9') && (c < 'a' || c > 'f') {
			return false
		}
	}
	return s != ""
}

// PositionOf returns the position in a message's ID.
func PositionOf(id string) string {
	position, _, _ := strings.Cut(id[strings.IndexByte(id, '-')+1:], ".")
	return position
}

// OwnBucket returns the name of the bucket that only one delivery uses. A delivery is the part of a message's ID after the
// bucket. Like a lease ID, the name is a 64-bit number.
func OwnBucket(delivery string) string { return strconv.FormatUint(xxhash.Sum64String(delivery), 16) }

// OwnTimer returns the timer of a taken message. ok is false if other messages may share it.
func (p Prefix) OwnTimer(id string) (key string, ok bool) {
	bucket, delivery, _ := strings.Cut(id, "-")
	return p.Key(Timers, bucket), bucket == OwnBucket(delivery)
}

// TakenKey returns the key into which a message was taken.
func (p Prefix) TakenKey(id string) string { return p.Key(Taken, strings.Replace(id, "-", "/", 1)) }

// IDOf returns the ID of the message under a key in one of the queue's parts. ok is false if the key is not a message of this
// queue.
func (p Prefix) IDOf(key string) (id string, ok bool) {
	part, rest := key[len(p):len(p)+len(Taken)], key[len(p)+len(Taken):]
	if part != Taken {
		return rest, IsPosition(rest)
	}
	bucket, delivery, _ := strings.Cut(rest, "/")
	return bucket + "-" + delivery, isHex(bucket) && isDelivery(delivery)
}

func isDelivery(s string) bool {
	position, attempt, _ := strings.Cut(s, ".")
	return IsPosition(position) && isHex(attempt)
}

// After returns the key at which a search resumes after key. A key that is not a message may belong to another queue of
// any size, so the search skips all keys that share its prefix up to the next '/'.
func (p Prefix) After(key string) string {
	if _, ok := p.IDOf(key); ok {
		return key + "\x00"
	}

	start := len(p) + len(Taken)
	bucket, _, hasSlash := strings.Cut(key[start:], "/")
	if hasSlash && isHex(bucket) && strings.HasPrefix(key[len(p):], Taken) {
		start += len(bucket) + 1
	}
	if size := strings.IndexByte(key[start:], '/'); size >= 0 {
		return key[:start+size] + "0"
	}
	return key + "\x00"
}

// Split returns the queue and the part to which a key belongs, and the bucket of a timer or a taken message. ok is false if the
// key belongs to no queue.
func Split(key string) (p Prefix, part, bucket string, ok bool) {
	dir, last := cutLast(key)
	if isDelivery(last) {
		dir, bucket = cutLast(strings.TrimSuffix(dir, "/"))
	}
	if !strings.HasPrefix(dir, Root) || len(dir) <= len(Root)+len(Taken) {
		return "", "", "", false
	}

	p, part = Prefix(dir[:len(dir)-len(Taken)]), dir[len(dir)-len(Taken):]
	switch {
	case !strings.HasSuffix(string(p), "/") || !strings.Contains(string(p), "}"):
		return "", "", "", false
	case bucket != "":
		return p, part, bucket, part == Taken && isHex(bucket)
	case part == Timers:
		return p, part, last, isHex(last)
	case IsRecord(part):
		return p, part, "", isRecordKey(part, last)
	}
	return p, part, "", (part == Waiting || part == Dead) && IsPosition(last)
}

// cutLast splits s after its last '/'.
func cutLast(s string) (dir, last string) {
	i := strings.LastIndexByte(s, '/') + 1
	return s[:i], s[i:]
}

// Delayed begins the names of the buckets of delayed messages, and sorts after all others. The due time follows, so that they are
// stored in the order in which they become due. See Timing for what ends a delay.
const Delayed = "ffffffffffffffff"

// dueTimeDigits is the length of the due time in a bucket's name.
const dueTimeDigits = 16

// maxDueAhead is how far ahead of the cluster's time the due time of an expired timer may be, because of clock skew.
const maxDueAhead = time.Second

// DelayedUntil returns the beginning of the names of the buckets that are due at a time.
func DelayedUntil(due time.Time) string { return fmt.Sprintf("%s%016x", Delayed, due.UnixNano()) }

// IsDelayed reports whether a bucket holds a delayed message.
func IsDelayed(bucket string) bool { return bucket >= Delayed }

// EndedEarly reports whether a delayed message without a running timer needs a new one, and for how long. A timer can be missing
// or permanent before its time, for example during or after a restore. now is the cluster's time.
func (m *Message) EndedEarly(now time.Time) (left time.Duration, early bool) {
	due := m.Due()
	if due.IsZero() {
		return 0, false
	}

	// The position has the time of the write by the producer's clock, and the mod revision has it by the cluster's.
	producerAhead := revision.Time(RevisionOf(PositionOf(m.ID))).Sub(revision.Time(m.ModRevision))
	left = due.Add(-max(producerAhead, 0)).Sub(now)
	return left, left > maxDueAhead
}

// valueFormat is the first byte of a value. The number of attempts and the message follow.
const valueFormat = 1

var errNotMessage = errors.New("not a queue message")

// Encode returns the value that stores a message.
func Encode(attempts int, payload []byte) []byte {
	b := make([]byte, 0, 1+binary.MaxVarintLen32+len(payload))
	b = append(b, valueFormat)
	b = binary.AppendUvarint(b, uint64(attempts))
	return append(b, payload...)
}

// Decode is the inverse of Encode.
func Decode(value []byte) (attempts int, payload []byte, err error) {
	if len(value) < 2 || value[0] != valueFormat {
		return 0, nil, errNotMessage
	}
	n, size := binary.Uvarint(value[1:])
	if size <= 0 || n > 1<<31 {
		return 0, nil, errNotMessage
	}
	return int(n), value[1+size:], nil
}
