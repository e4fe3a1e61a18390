package access

import (
	"iter"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// QueueConsumer says which queues a user may consume under a prefix. It is comparable, and stays equal until the user's permissions change.
// The zero value may consume all.
//
// It ignores the read-only mode, in which a take is denied once it finds a message. A worker is then told so, as it is for one queue.
type QueueConsumer struct{ permissions *permissions }

// QueueConsumer returns the user's permissions for consuming.
func (u *User) QueueConsumer() QueueConsumer { return QueueConsumer{u.permissions} }

// MayConsume reports whether the user may take and settle the messages of a queue.
func (c QueueConsumer) MayConsume(p queue.Prefix) bool {
	if c.permissions == nil {
		return true
	}
	if parent, ok := p.Parent(); ok && !c.mayUse(parent, queue.Dead, queue.Names, queue.Reasons) {
		return false
	}
	return c.mayUse(p, queue.Waiting, queue.Taken, queue.Timers, queue.Dead)
}

func (c QueueConsumer) mayUse(p queue.Prefix, parts ...string) bool {
	u := User{permissions: c.permissions}
	for _, part := range parts {
		mayWrite := c.permissions.readOnly || u.MayAccessQueuePart(kvdpb.Grant_KIND_WRITE, p, part)
		if !mayWrite || !u.MayAccessQueuePart(kvdpb.Grant_KIND_READ, p, part) {
			return false
		}
	}
	return true
}

// KeyRanges yields ranges that cover the selected queues that the user may consume. They depend only on the user's own grants, and may
// overlap.
func (c QueueConsumer) KeyRanges(s queue.Selector) iter.Seq2[string, string] {
	return func(yield func(from, to string) bool) {
		for _, prefix := range s.KeyPrefixes() {
			selected := keyRangeOf(&kvdpb.Grant{Prefix: []byte(prefix)})
			if !c.yieldGranted(s, selected, yield) {
				return
			}
		}
	}
}

func (c QueueConsumer) yieldGranted(s queue.Selector, selected keyRange, yield func(from, to string) bool) bool {
	p := c.permissions
	if p == nil || p.clusterGrants[kvdpb.Grant_KIND_ADMIN] {
		return yield(selected.start, selected.end)
	}

	for _, g := range p.grants {
		if g.Kind != kvdpb.Grant_KIND_WRITE {
			continue
		}
		granted := keyRangeOf(g)
		from, to := max(granted.start, selected.start), selected.end
		if granted.end != "" {
			to = min(to, granted.end)
		}
		if from >= to {
			continue
		}

		// The range of a grant on one queue also has the queues that are nested in it.
		if owner, ok := queueOfGrant(g, p.grants); ok && !s.Contains(owner) && !s.Contains(owner.Companion()) {
			continue
		}
		if !yield(from, to) {
			return false
		}
	}
	return true
}
