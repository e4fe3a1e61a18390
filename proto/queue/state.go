package queue

import (
	"strings"
	"time"

	"github.com/kvd-io/kvd/proto/revision"
)

// State is the state of a message, as far as its key shows it. A delayed or taken message keeps its state until a consumer
// finds that its timer has expired.
type State int

// The states of a message.
const (
	StateWaiting State = iota
	StateDelayed
	StateTaken
	StateDead
	StateCount
)

func (s State) String() string { return [...]string{"waiting", "delayed", "taken", "dead"}[s] }

// Counts is the number of messages in each state.
type Counts [StateCount]int

// StateOf returns the queue and the state of the message under a key. ok is false for any other key.
func StateOf(key string) (p Prefix, s State, ok bool) {
	p, part, bucket, ok := Split(key)
	switch {
	case !ok || part == Timers || IsRecord(part):
		return "", 0, false
	case part == Waiting:
		return p, StateWaiting, true
	case part == Dead:
		return p, StateDead, true
	case IsDelayed(bucket):
		return p, StateDelayed, true
	}
	return p, StateTaken, true
}

// Name is the inverse of PrefixOf. Of the two names of a queue, it returns "x" and not "{x}", but "{x}/{y}" and not "x}/{y".
func (p Prefix) Name() string {
	name := strings.TrimSuffix(strings.TrimPrefix(string(p), Root), "/")
	inner := strings.TrimSuffix(strings.TrimPrefix(name, "{"), "}")
	tagEnd := strings.IndexByte(inner, '}')
	hasTwoTags := tagEnd >= 0 && tagEnd < strings.IndexByte(inner, '{') && PrefixOf(name) == p
	if !hasTwoTags && PrefixOf(inner) == p {
		return inner
	}
	return name
}

// StateRange returns the bounds of the keys of the messages in a state.
func (p Prefix) StateRange(s State) (from, to string) {
	from, to = p.Range(Taken)
	switch s {
	case StateTaken:
		return from, from + Delayed
	case StateDelayed:
		return from + Delayed, to
	case StateDead:
		return p.Range(Dead)
	default:
		return p.Range(Waiting)
	}
}

// KeyOf returns the key of the message with an ID. ok is false if no message in that state can have the ID.
func (p Prefix) KeyOf(s State, id string) (key string, ok bool) {
	key = p.TakenKey(id)
	if s == StateWaiting || s == StateDead {
		key, _ = p.StateRange(s)
		key += id
	}
	owner, state, ok := StateOf(key)
	return key, ok && owner == p && state == s && !strings.Contains(id, "/")
}

// Scan calls visit with the messages in [from, to), which must lie in one part of the queue, until it returns false.
func (p Prefix) Scan(read Reader, from, to string, pageSize int, withValues bool, visit func(Message) bool) error {
	for from < to {
		page, more, err := read(from, to, pageSize, withValues)
		if err != nil {
			return err
		}

		for _, e := range page {
			m, ok := p.Parse(e)
			if !withValues {
				_, ok = p.IDOf(e.Key)
			}
			if ok && !visit(m) {
				return nil
			}
		}
		if !more || len(page) == 0 {
			break
		}
		from = p.After(page[len(page)-1].Key)
	}
	return nil
}

// ageSample is how many keys WaitingSince reads at the start of each range. One is not enough, because a nack rewrites the first.
const ageSample = 8

// WaitingSince returns since when the oldest available message has waited, or the zero time if there is none. It reads only the
// first messages of each priority and state, so its cost does not depend on the backlog. read must keep to one revision.
//
// Without consumers, nothing moves the messages whose timers have expired, so they count too: a delayed one from its due time,
// and a taken one from its delivery, because the end of its visibility timeout is not stored.
func (p Prefix) WaitingSince(read Reader, counts Counts, now time.Time) (oldest time.Time, err error) {
	if counts[StateDelayed] > 0 {
		oldest, err = p.nextWaitingSince(read, now)
		if err != nil {
			return time.Time{}, err
		}
	}

	for _, state := range []State{StateWaiting, StateDelayed, StateTaken} {
		if counts[state] == 0 {
			continue
		}
		available, err := p.firstAvailable(read, state, now)
		if err != nil {
			return time.Time{}, err
		}

		for _, m := range available {
			since, err := p.joinedAt(read, &m)
			if err != nil {
				return time.Time{}, err
			}
			if due := m.Due(); due.After(since) {
				since = due
			}
			if oldest.IsZero() || since.Before(oldest) {
				oldest = since
			}
		}
	}
	return oldest, nil
}

// joinedAt returns when a message entered its state. A put inherits that time with the place of the job that it replaces. Otherwise names
// that are put often would stay at the head of a queue without a worker, and hide its age.
func (p Prefix) joinedAt(read Reader, m *Message) (time.Time, error) {
	written := revision.Time(m.ModRevision)
	if m.Bucket() != "" || !MayHaveName(m.ID) {
		return written, nil
	}
	place := RevisionOf(PositionOf(m.ID))
	if !revision.Time(place).Before(written) {
		return written, nil
	}

	// A job that was requeued has an old place too, but is newer than the record of its name.
	name, err := read.Get(p.NameKey(m.ID))
	if name.CreateRevision != m.ModRevision {
		return written, err
	}

	// A producer that places its own push uses the shard's last revision, which can be much older than the use of the name.
	location, err := read.Get(p.LocationKey(string(name.Value)))
	return revision.Time(max(place, location.CreateRevision)), err
}

// firstAvailable samples the messages in a state, and returns those that no timer hides, or whose deadlines have passed.
func (p Prefix) firstAvailable(read Reader, state State, now time.Time) (available []Message, err error) {
	var hidden []Message
	var buckets []string
	for from, to := p.StateRange(state); ; {
		page, more, err := read(from, to, ageSample, false /* withValues */)
		if err != nil {
			return nil, err
		}
		for _, e := range page {
			id, ok := p.IDOf(e.Key)
			switch m := (Message{Entry: e, ID: id}); {
			case ok && state == StateWaiting:
				available = append(available, m)
			case ok:
				hidden = append(hidden, m)
				buckets = append(buckets, m.Bucket())
			}
		}
		if state != StateWaiting || !more || len(page) == 0 {
			break
		}

		// Continue with the next priority.
		last := page[len(page)-1].Key[len(p)+len(Waiting):]
		if last == "" || last[0] >= '9' {
			break
		}
		from = p.Key(Waiting, string(max(last[0]+1, '0')))
	}

	running, err := p.runningTimers(read, buckets)
	for _, m := range hidden {
		if !running[m.Bucket()] || !m.Deadline().After(now) {
			available = append(available, m)
		}
	}
	return available, err
}
