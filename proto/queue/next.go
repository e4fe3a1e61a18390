package queue

import (
	"encoding/binary"
	"strings"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// From feature level 9 on, a name whose job is taken can have a next job. It has two records, so that a producer can learn of it
// without the permission to read its payload:
//
//	key     value
//	x/HASH  an encoded Next
//	y/HASH  the message, as from Encode
//
// Once the name's job is not taken, the leader replaces whatever is left of it with the next job. Consumers take no part in that.

// The parts that hold next jobs.
const (
	NextJobs     = "x/"
	NextMessages = "y/"
)

// Next describes the next job of a name.
type Next struct {
	Name string
	// After is the push ID of the job that was taken. If the name has another job, a released producer has pushed that one later.
	After    string
	Priority int
	Delay    time.Duration // counts from the write of the record
	// Due is zero, or between 1970 and MaxDue. With a delay, it is the producer's estimate of its end, which still holds if a mirror or a
	// restore writes the record again.
	Due time.Time
}

// nextFormat is the first byte of an encoded Next. The priority, the delay and the due time follow, and then "AFTER/NAME".
const (
	nextFormat     = 1
	nextHeaderSize = 1 + 1 + 8 + 8
)

// Encode returns the value of the record.
func (n *Next) Encode() []byte {
	var due int64
	if n.Due.After(time.Unix(0, 0)) {
		due = n.Due.UnixNano()
	}
	b := []byte{nextFormat, byte(n.Priority)}
	b = binary.BigEndian.AppendUint64(b, uint64(n.Delay))
	b = binary.BigEndian.AppendUint64(b, uint64(due))
	return append(b, n.After+"/"+n.Name...)
}

// DecodeNext is the inverse of Next.Encode.
func DecodeNext(value []byte) (n Next, ok bool) {
	if len(value) < nextHeaderSize || value[0] != nextFormat {
		return Next{}, false
	}
	n.Priority = int(value[1])
	n.Delay = time.Duration(binary.BigEndian.Uint64(value[2:]))
	due := int64(binary.BigEndian.Uint64(value[10:]))
	if due > 0 {
		n.Due = time.Unix(0, due)
	}
	n.After, n.Name, _ = strings.Cut(string(value[nextHeaderSize:]), "/")
	return n, n.Priority <= MaxPriority && n.Delay >= 0 && due >= 0 && IsPushID(n.After) && n.Name != ""
}

// DueAt returns when the job is due if its record was written at a revision, or the zero time if it has no delay.
func (n *Next) DueAt(modRevision uint64) time.Time {
	if n.Delay == 0 {
		return n.Due
	}
	end, latest := revision.Time(modRevision).Add(n.Delay), n.Due.Add(delayMargin)
	if latest.Before(end) {
		return latest
	}
	return end
}

// NameHash returns the part of a record's key that stands for a name.
func (p Prefix) NameHash(name string) string { return p.LocationKey(name)[len(p)+len(Locations):] }

// NextKeys returns the two records of the next job of a name.
func (p Prefix) NextKeys(name string) (job, message string) {
	hash := p.NameHash(name)
	return p.Key(NextJobs, hash), p.Key(NextMessages, hash)
}

// HashOf returns the hash in the key of a location or of a next job, given its result from Split. ok is false for other keys.
func (p Prefix) HashOf(key, part string) (hash string, ok bool) {
	return key[len(p)+len(part):], part == Locations || part == NextJobs || part == NextMessages
}

// CountedStateOf is StateOf for the depth of a queue, in which a next job counts as delayed. If the last consumer of a queue stops
// after an ack, nothing else shows that a job is left.
func CountedStateOf(key string) (p Prefix, s State, ok bool) {
	if p, part, _, ok := Split(key); ok && part == NextJobs {
		return p, StateDelayed, true
	}
	return StateOf(key)
}

// nextWaitingSince samples the next jobs, and returns since when the oldest has waited that is due and whose name is free.
func (p Prefix) nextWaitingSince(read Reader, now time.Time) (oldest time.Time, _ error) {
	from, to := p.Range(NextJobs)
	page, _, err := read(from, to, ageSample, true /* withValues */)
	if err != nil {
		return oldest, err
	}

	for _, e := range page {
		next, ok := DecodeNext(e.Value)
		if record, _ := p.NextKeys(next.Name); !ok || record != e.Key {
			continue
		}
		location, err := read.Get(p.LocationKey(next.Name))
		if err != nil {
			return oldest, err
		}
		since := revision.Time(e.ModRevision)
		due := next.DueAt(e.ModRevision)
		if due.After(since) {
			since = due
		}
		if location.Key == "" && !due.After(now) && (oldest.IsZero() || since.Before(oldest)) {
			oldest = since
		}
	}
	return oldest, nil
}
