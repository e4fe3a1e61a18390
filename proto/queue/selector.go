package queue

import (
	"strings"

	"github.com/kvd-io/kvd/proto/limits"
	"github.com/kvd-io/kvd/proto/slot"
)

// Selector selects the queues that one consumer serves. It is comparable.
type Selector struct {
	// NamePrefix selects the queues that are under it; see Prefix.IsUnder.
	NamePrefix string
	// Dead selects the companions of these queues instead. They are never selected otherwise.
	Dead bool
	// Only selects a single queue or companion, in place of the other fields.
	Only Prefix
}

// Contains reports whether a queue is selected. One that a shard cannot take from never is.
func (s Selector) Contains(p Prefix) bool {
	if s.Only != "" {
		return p == s.Only
	}
	_, oneSlot := p.Slot()
	nameFits := len(p) <= limits.MaxQueueNameBytes || len(p.Name()) <= limits.MaxQueueNameBytes
	if !oneSlot || !nameFits {
		return false
	}

	named, isCompanion := p.Parent()
	if !isCompanion {
		named = p
	}
	if _, isNested := named.Parent(); isNested || isCompanion != s.Dead {
		return false
	}
	return named.IsUnder(s.NamePrefix)
}

// IsUnder reports whether a queue's name begins with a prefix, or the prefix is its other spelling: "x" and "{x}" are the same queue.
// Workers, lists and the commands for a tenant all use this rule.
func (p Prefix) IsUnder(namePrefix string) bool {
	return strings.HasPrefix(p.Name(), namePrefix) || p == PrefixOf(namePrefix)
}

// KeyPrefixes returns the prefixes of the keys of the selected queues. A name without a tag is stored in braces, so there can be two.
func (s Selector) KeyPrefixes() []string {
	if s.Only != "" {
		return []string{string(s.Only)}
	}
	if _, oneSlot := s.Slot(); oneSlot {
		return []string{Root + s.NamePrefix}
	}
	return []string{Root + s.NamePrefix, Root + "{" + s.NamePrefix}
}

// Slot returns the slot of all selected queues. ok is false unless the prefix contains a tag.
func (s Selector) Slot() (_ uint16, ok bool) {
	if s.Only != "" {
		return s.Only.Slot()
	}
	return slot.OfPrefix([]byte(s.NamePrefix))
}
