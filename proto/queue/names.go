package queue

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

// Released consumers decode messages, so a message has no space for a name or a reason. Records next to it store these:
//
//	key         value
//	u/HASH      the key of the message that has the name, without the queue's prefix
//	v/PUSHID    the name of that message
//	w/POSITION  why a dead letter has failed
//
// A name belongs to its message until that is deleted or becomes a dead letter, which from feature level 9 on keeps v/PUSHID. Each
// write that moves the message also updates or deletes its records, except for the writes of released consumers. So u/HASH can have an
// outdated key, but never a wrong push ID.

// The parts that hold records. They sort after the other parts, because released clients recognize a queue by its first key.
const (
	Locations = "u/"
	Names     = "v/"
	Reasons   = "w/"
)

// nameHashBytes is the length of the hash that stands for a name in a key. The name itself could look like a key of another queue.
const nameHashBytes = 16

// The sequence numbers of named jobs begin with namedMark, so that other messages need no lookup.
const (
	namedMark      = 0xee
	namedMarkHex   = "ee"
	namedMarkShift = 40
)

// NamedSequence converts a number to the sequence number of a named job.
func NamedSequence(n uint64) uint64 { return namedMark<<namedMarkShift | n%(1<<namedMarkShift) }

// MayHaveName reports whether the message with an ID can have a name.
func MayHaveName(id string) bool {
	position := PositionOf(id)
	return IsPosition(position) && strings.HasPrefix(position[sequenceOffset:], namedMarkHex)
}

// IsRecord reports whether a part holds records.
func IsRecord(part string) bool {
	return part == Locations || part == Names || part == Reasons || part == NextJobs || part == NextMessages
}

// isRecordKey reports whether rest can follow a part that holds records.
func isRecordKey(part, rest string) bool {
	switch part {
	case Locations, NextJobs, NextMessages:
		return len(rest) == 2*nameHashBytes && isHex(rest)
	case Names:
		return IsPushID(rest)
	}
	return IsPosition(rest)
}

// LocationKey returns the key that exists while a name is in use.
func (p Prefix) LocationKey(name string) string {
	hash := sha256.Sum256([]byte(name))
	return p.Key(Locations, hex.EncodeToString(hash[:nameHashBytes]))
}

// NameKey returns the key that stores the name of the message with an ID.
func (p Prefix) NameKey(id string) string { return p.Key(Names, PushID(PositionOf(id))) }

// Location returns the value of a LocationKey for the key of a message.
func (p Prefix) Location(messageKey string) []byte { return []byte(messageKey[len(p):]) }

// ParseLocation is the inverse of Location. It sets only the key and the ID of the message.
func (p Prefix) ParseLocation(value []byte) (m Message, ok bool) {
	m.Key = string(p) + string(value)
	if owner, _, ok := StateOf(m.Key); !ok || owner != p {
		return Message{}, false
	}
	m.ID, ok = p.IDOf(m.Key)
	return m, ok
}

// Getter returns a key. If it does not exist, the entry is zero.
type Getter func(key string) (Entry, error)

// Get is a Getter.
func (read Reader) Get(key string) (Entry, error) {
	page, _, err := read(key, key+"\x00", 1 /* limit */, true /* withValues */)
	if len(page) == 0 {
		return Entry{}, err
	}
	return page[0], err
}

// NameOf returns the name of the message with an ID, or "". Both records must agree, because a producer can create either.
func (p Prefix) NameOf(get Getter, id string) (string, error) {
	if !MayHaveName(id) {
		return "", nil
	}
	name, err := get(p.NameKey(id))
	if len(name.Value) == 0 || err != nil {
		return "", err
	}

	location, err := get(p.LocationKey(string(name.Value)))
	owner, ok := p.ParseLocation(location.Value)
	if !ok || p.NameKey(owner.ID) != p.NameKey(id) {
		return "", err
	}
	return string(name.Value), err
}

// SetNames sets the names of messages that one command moves. If several share a push ID, only the first gets the name, because a
// command cannot write a key twice.
func (p Prefix) SetNames(read Reader, messages []Message) error {
	seen := make(map[string]bool)
	for i := range messages {
		name, err := p.NameOf(read.Get, messages[i].ID)
		if err != nil {
			return err
		}
		if name != "" && !seen[name] {
			seen[name] = true
			messages[i].Name = name
		}
	}
	return nil
}

// KeysOfJob returns the keys that are deleted with a named job that is no dead letter, apart from its location: the message, its timer
// unless others may share that, and its own records.
func (p Prefix) KeysOfJob(m *Message) []string {
	keys := append(p.RecordsOf(&Message{ID: m.ID}), m.Key)
	if timer, isOwn := p.OwnTimer(m.ID); isOwn || IsDelayed(m.Bucket()) {
		keys = append(keys, timer)
	}
	return keys
}

// NameUpdates returns the writes that accompany the move of a message to a key, or its deletion if that is "". An entry without a
// value is a delete.
func (p Prefix) NameUpdates(m *Message, movedTo string) []Entry {
	switch {
	case m.Name == "":
		return nil
	case movedTo == "" || strings.HasPrefix(movedTo[len(p):], Dead):
		return []Entry{{Key: p.LocationKey(m.Name)}, {Key: p.NameKey(m.ID)}}
	}
	return []Entry{{Key: p.LocationKey(m.Name), Value: p.Location(movedTo)}}
}
