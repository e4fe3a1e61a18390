package kvdpb

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/kvd-io/kvd/proto/queue"
)

// DisplayName returns the name of a kind of grant in commands and messages.
func (x Grant_Kind) DisplayName() string {
	return strings.ToLower(strings.TrimPrefix(x.String(), "KIND_"))
}

// AppliesToKeys reports whether grants of the kind have a prefix. The others are for the cluster as a whole.
func (x Grant_Kind) AppliesToKeys() bool {
	return (x >= Grant_KIND_READ && x <= Grant_KIND_AUDIT) || x == Grant_KIND_CREATE
}

// DisplayText formats the grant for display: "read shop/", "write =shop/open" for a single key, or "admin".
func (x *Grant) DisplayText() string {
	switch {
	case !x.Kind.AppliesToKeys():
		return x.Kind.DisplayName()
	case x.Exact:
		return x.Kind.DisplayName() + " =" + KeyText(x.Prefix)
	case strings.HasPrefix(string(x.Prefix), "="):
		// Without quotes, it would read as a grant on a single key.
		return x.Kind.DisplayName() + " " + strconv.Quote(string(x.Prefix))
	default:
		return x.Kind.DisplayName() + " " + KeyText(x.Prefix)
	}
}

// queuePermissions are shorthands for grants on the keys of a queue. Each part follows the queue's prefix.
var queuePermissions = map[string][]struct {
	kind Grant_Kind
	part string
}{
	"queue":       {{Grant_KIND_READ, ""}, {Grant_KIND_WRITE, ""}},
	"queue-push":  {{Grant_KIND_READ, queue.Timers}, {Grant_KIND_CREATE, queue.Waiting}},
	"queue-delay": {{Grant_KIND_CREATE, queue.Taken + queue.Delayed}, {Grant_KIND_CREATE, queue.Timers + queue.Delayed}},
}

// IsQueuePermission reports whether a permission takes the name of a queue, like "queue-push".
func IsQueuePermission(permission string) bool { return queuePermissions[permission] != nil }

// QueueGrants returns the grants that make up a queue permission, or nil for any other permission.
func QueueGrants(permission, name string) (grants []*Grant) {
	for _, p := range queuePermissions[permission] {
		grants = append(grants, &Grant{Kind: p.kind, Prefix: []byte(queue.PrefixOf(name).Key(p.part, ""))})
	}
	return grants
}

// KeyText formats a key or prefix for display. It is quoted only if it is empty or would be ambiguous.
func KeyText(key []byte) string {
	needsQuotes := func(r rune) bool {
		return r == ' ' || r == '"' || r == ',' || !unicode.IsPrint(r)
	}

	text := string(key)
	if text == "" || !utf8.ValidString(text) || strings.ContainsFunc(text, needsQuotes) {
		return strconv.Quote(text)
	}
	return text
}
