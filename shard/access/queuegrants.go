package access

import (
	"bytes"
	"slices"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// A queue permission is stored as grants on the queue's prefix or on its parts (kvdpb.QueueGrants). These prefixes can also
// contain other queues, so such a grant covers only the keys that its queue or its companion owns. The rule applies when grants
// are evaluated, and therefore to the roles of every release.

// queueGrantKey identifies the grants of one kind on one queue.
type queueGrantKey struct {
	queue queue.Prefix
	kind  kvdpb.Grant_Kind
}

// queueOfGrant returns the queue to which a grant is confined, if any. all are the user's grants.
func queueOfGrant(g *kvdpb.Grant, all []*kvdpb.Grant) (p queue.Prefix, ok bool) {
	if g.Exact || !g.Kind.AppliesToKeys() || g.Kind == kvdpb.Grant_KIND_LOCK || g.Kind == kvdpb.Grant_KIND_AUDIT {
		return "", false
	}
	if kvdpb.IsDelayPrefix(g.Prefix) {
		return queue.OwnerOf(string(g.Prefix))
	}
	prefix := string(g.Prefix)
	owner, ok := queue.OwnerOf(prefix)
	switch {
	case !queue.IsPrefix(prefix):
		return "", false
	case !queue.IsPart(prefix[len(owner):]):
		return queue.Prefix(prefix), true
	}

	// "queue/{shop}/r/" is both a part of one queue and the prefix of another. Only the permission for a whole queue reads and
	// writes the same prefix.
	has := func(kind kvdpb.Grant_Kind) bool {
		return slices.ContainsFunc(all, func(o *kvdpb.Grant) bool { return o.Kind == kind && !o.Exact && bytes.Equal(o.Prefix, g.Prefix) })
	}
	if g.Kind != kvdpb.Grant_KIND_CREATE && has(kvdpb.Grant_KIND_READ) && has(kvdpb.Grant_KIND_WRITE) {
		return queue.Prefix(prefix), true
	}
	return owner, ok
}

// queueGrantsCover reports whether a grant on the queue that owns a key covers it.
func (p *permissions) queueGrantsCover(kind kvdpb.Grant_Kind, key []byte) bool {
	if len(p.keysByQueue) == 0 || !bytes.HasPrefix(key, []byte(queue.Root)) {
		return false
	}
	owner, ok := queue.OwnerOf(string(key))
	return ok && p.keysByQueue[queueGrantKey{owner, kind}].covers(key)
}

// MayAccessQueuePart reports whether the user may read, write or create all keys that a queue has in one of its parts.
func (u *User) MayAccessQueuePart(kind kvdpb.Grant_Kind, p queue.Prefix, part string) bool {
	from, to := p.Range(part)
	start, end := []byte(from), []byte(to)
	return u.MayAccessRange(kind, start, end) || u.permissions.keysByQueue[queueGrantKey{p, kind}].coversRange(start, end)
}

// MayScanQueue reports whether the user may read the keys that some queue has in [start, end). The range may also have keys of
// other queues, which the caller must omit.
func (u *User) MayScanQueue(start, end []byte) bool {
	if len(u.permissions.keysByQueue) == 0 || !bytes.HasPrefix(start, []byte(queue.Root)) {
		return false
	}
	for i, c := range start {
		if c != '/' {
			continue
		}
		p := queue.Prefix(start[:i+1])
		granted := u.permissions.keysByQueue[queueGrantKey{p, kvdpb.Grant_KIND_READ}]
		if granted.coversRange(start, end) && p.MayOwnKeysIn(string(start), string(end)) {
			return true
		}
	}
	return false
}
