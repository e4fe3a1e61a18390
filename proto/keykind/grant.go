package keykind

import (
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
)

// grantScope is what a permission must cover so that its user can work with a key.
type grantScope uint8

const (
	exactKey    grantScope = iota
	wholeObject            // a znode or a Consul key has several records, which differ after a zero byte
	wholeKind              // the gateway keeps generating new names
)

// SmallestGrant returns the smallest useful grant that covers a key, in role syntax: =KEY or a prefix.
func SmallestGrant(key string) string {
	switch l := layoutOf(key, 0 /* lease */); l.grant {
	case wholeKind:
		tag, _, _ := strings.Cut(key, "}")
		return tag + "}" + l.prefix
	case wholeObject:
		object, _, _ := strings.Cut(key, "\x00")
		return object
	}
	return "=" + key
}

// MessagesOf returns the part with the messages whose permissions also apply to a record of a queue, so that roles from earlier
// releases cover it. ok is false for other keys.
func MessagesOf(key []byte) (prefix queue.Prefix, part string, ok bool) {
	prefix, part, _, ok = queue.Split(string(key))
	switch {
	case !ok || !queue.IsRecord(part):
		return "", "", false
	case part == queue.Reasons:
		return prefix, queue.Dead, true
	}
	return prefix, queue.Waiting, true
}

// GrantArgs returns the arguments of `kvctl role grant` for a grant. For the keys of a queue, it suggests a
// permission on the queue instead, such as "queue jobs" for "queue/{jobs}/".
func GrantArgs(kind kvdpb.Grant_Kind, grant string) (permission, target string) {
	name, isExactKey := strings.CutPrefix(grant, "=")
	owner := queueName(name)
	if owner == "" || kind == kvdpb.Grant_KIND_LOCK {
		return kind.DisplayName(), grant
	}

	// This is the key that concurrency.PushKeys needs to read.
	isPushKey := isExactKey && name == string(queue.PrefixOf(owner))+queue.Timers
	if kind == kvdpb.Grant_KIND_READ && isPushKey {
		return "queue-push", owner
	}
	if kind != kvdpb.Grant_KIND_READ && strings.Contains(name, "/p/ffffffffffffffff") { // see concurrency.DelayKeys
		return "queue-delay", owner
	}
	return "queue", owner
}

// queueName returns the name of the queue that owns all keys with the given prefix, or "" if there is none. It is the
// inverse of queue.PrefixOf.
func queueName(prefix string) string {
	rest, ok := strings.CutPrefix(prefix, queue.Root)
	tagEnd := strings.IndexByte(rest, '}') // if the name has no tag, all of it is the tag
	if !ok || tagEnd < 0 {
		return ""
	}
	after, below, ok := strings.Cut(rest[tagEnd:], "/")
	if !ok {
		return ""
	}

	// A name can have slashes. It ends before the part, which is one character.
	name := rest[:tagEnd] + after
	for dir := range strings.SplitAfterSeq(below, "/") {
		segment, isComplete := strings.CutSuffix(dir, "/")
		if !isComplete || len(segment) == 1 {
			break
		}
		name += "/" + segment
	}

	if tag := slot.Tag([]byte(name)); len(tag) == len(name)-len("{}") {
		return string(tag)
	}
	return name
}
