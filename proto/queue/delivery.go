package queue

import (
	"bytes"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// From feature level 9 on, these keys show and steer deliveries. Released consumers need not know them:
//
//	key       meaning
//	t/BUCKET  its value names the consumer that has the bucket's message
//	t/0       the queue is paused; it has no TTL
//	w/P       the last error of a message that is not dead, as a Failure; the revision in P is 0, so it stays when the message moves
//	.dead/    the companion: a queue to which a take first moves dead letters, with their names and reasons

const (
	pauseBucket = "0"
	// companionSuffix is unlikely to end the name of a queue that an application has nested in another one.
	companionSuffix = ".dead/"
	// isolatedAfter is the number of attempts after which an expired message is isolated, however many it has left. Otherwise a
	// message that always crashes its consumer could keep the others of its take from ever finishing.
	isolatedAfter = 4
)

// PauseKey returns the key that exists while the queue is paused.
func (p Prefix) PauseKey() string { return p.Key(Timers, pauseBucket) }

// IsPaused reports whether the queue is paused.
func (p Prefix) IsPaused(get Getter) (bool, error) {
	e, err := get(p.PauseKey())
	return e.Key != "" && e.Lease == 0, err
}

// ChecksumOf returns what a delivery adds to the checksum of a take from many queues, given its timer. The sum tells the take's messages
// from those that another shard has delivered at the same revision, and whose slots have moved since.
func ChecksumOf(timer string) uint64 { return xxhash.Sum64String(timer) }

// Companion returns the queue in which dead letters are consumed. It is in the same slot.
func (p Prefix) Companion() Prefix { return p + companionSuffix }

// Parent is the inverse of Companion. ok is false if p is not a companion.
func (p Prefix) Parent() (parent Prefix, ok bool) {
	rest, ok := strings.CutSuffix(string(p), companionSuffix)
	return Prefix(rest), ok && IsPrefix(rest)
}

// LastErrorKey returns the key of the last error of a message, or "" if nothing but its whole position identifies the message.
func (p Prefix) LastErrorKey(id string) string {
	position := PositionOf(id)
	if !IsPosition(position) || PushID(position) == position {
		return ""
	}
	return p.Key(Reasons, WithRevision(position, 0))
}

// MayHaveFailed reports whether a message can have a last error after this many deliveries. One in a companion begins with the reason
// of its dead letter.
func (p Prefix) MayHaveFailed(attempts int) bool {
	_, isCompanion := p.Parent()
	return attempts > 0 || isCompanion
}

// PossibleLastError is LastErrorKey, but also returns "" if the ID shows that this is the first attempt, so that its ack costs no more.
func (p Prefix) PossibleLastError(id string) string {
	if attempt := AttemptOf(id); attempt > 0 && !p.MayHaveFailed(attempt-1) {
		return ""
	}
	return p.LastErrorKey(id)
}

// MayBeTaken reports whether a key can be a taken message. The dot before the attempt rules out most others without an allocation.
func MayBeTaken(key []byte) bool {
	return bytes.HasPrefix(key, []byte(Root)) && bytes.LastIndexByte(key, '.') > bytes.LastIndexByte(key, '/')
}

// AttemptOf returns the number of a delivery, or 0 for a message that is not taken.
func AttemptOf(id string) int {
	_, digits, _ := strings.Cut(id, ".")
	attempt, _ := strconv.Atoi(digits)
	return attempt
}

// RecordsOf returns the records that are deleted with a message that is not dead. A job in a companion has a name but no location.
func (p Prefix) RecordsOf(m *Message) (keys []string) {
	if m.Name != "" {
		keys = append(keys, p.LocationKey(m.Name))
	}
	if MayHaveName(m.ID) {
		keys = append(keys, p.NameKey(m.ID))
	}
	if key := p.PossibleLastError(m.ID); key != "" {
		keys = append(keys, key)
	}
	return keys
}

// DeadLetterUpdates is NameUpdates for a message that becomes a dead letter, from feature level 9 on. It frees the name but keeps
// its record, and turns the last error into the reason.
func (p Prefix) DeadLetterUpdates(m *Message) (updates []Entry) {
	if m.Name != "" {
		updates = append(updates, Entry{Key: p.LocationKey(m.Name)})
	}
	lastError, reason := p.LastErrorKey(m.ID), p.Key(Reasons, PositionOf(m.ID))
	if m.LastError != "" && lastError != reason {
		updates = append(updates, Entry{Key: lastError}, Entry{Key: reason, Value: []byte(m.LastError)})
	}
	return updates
}

// NeedsIsolation reports whether a message whose visibility timeout has expired after this many deliveries is delivered alone.
func NeedsIsolation(attempts, maxAttempts int) bool {
	if maxAttempts > 0 && attempts >= maxAttempts { // it becomes a dead letter
		return false
	}
	return attempts > 0 && (attempts == maxAttempts-1 || attempts >= isolatedAfter)
}

// DetailKeys are the keys that describe a delivered message. Those that cannot exist are "".
type DetailKeys struct {
	Name, LastError string
	// Expired is the key of the previous delivery. If it existed just before the take, the message was delivered alone.
	Expired string
}

// DetailsOf returns the keys that describe a message of a take, given how many that has delivered, and its limit on attempts.
func (p Prefix) DetailsOf(id string, delivered, maxAttempts int) DetailKeys {
	keys := DetailKeys{LastError: p.PossibleLastError(id)}
	if MayHaveName(id) {
		keys.Name = p.NameKey(id)
	}
	if earlier := AttemptOf(id) - 1; delivered == 1 && NeedsIsolation(earlier, maxAttempts) {
		keys.Expired = p.DeliveryKey(PositionOf(id), earlier)
	}
	return keys
}

// DeliveryKey returns the key of a delivery in its own bucket. Without a timer, a message under that key has expired.
func (p Prefix) DeliveryKey(position string, attempt int) string {
	delivery := position + "." + strconv.Itoa(attempt)
	return p.Key(Taken, OwnBucket(delivery)+"/"+delivery)
}

// IsOwnTimerOf reports whether a key is the timer of a taken message that shares it with no other.
func IsOwnTimerOf(timerKey, messageKey string) bool {
	dir, delivery := cutLast(messageKey)
	bucket := OwnBucket(delivery)
	prefix, isTaken := strings.CutSuffix(dir, Taken+bucket+"/")
	return isTaken && timerKey == prefix+Timers+bucket
}
