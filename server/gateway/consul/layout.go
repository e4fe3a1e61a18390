package consul

import (
	"net/url"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// layout builds the names of a datacenter's keys. All begin with the datacenter's {tag}, which keeps them on one shard.
// The tag is followed by one of:
//
//	k KEY                  the value of Consul's key
//	k KEY 0 m              its flags and its lock index: see keyMeta
//	k KEY 0 h              the session that holds it, attached to the lease of that session
//	k KEY 0 l              the same session, attached to a lease that outlives the first one by the lock delay
//	e ID                   a session, attached to its lease
//	s SERVICE/NODE/ID/     an instance of a service; without SERVICE and ID, the catalog node itself
//	... CHECK              a check of the instance, or of the catalog node
//	... CHECK 0 t          attached to the lease that heartbeats renew; without this key the check is critical
//
// 'kvctl backup restore --with-leased' restores keys without their leases. A key that should have a lease but has none is
// treated as missing, because it would never expire.
//
// 0 is a NUL byte, which Consul keys cannot contain. A key's suffixed variants therefore sort directly after it, and one
// range read returns them all.
type layout string

func layoutOf(datacenter string) layout { return layout(kvdpb.ConsulKeyPrefix + datacenter + "}") }

const (
	// A key's auxiliary records are stored under the key plus one of these suffixes.
	metadataSuffix   = "\x00m"
	lockHolderSuffix = kvdpb.ConsulHolderSuffix
	lockDelaySuffix  = kvdpb.ConsulLockDelaySuffix
	// endSuffix sorts after all other suffixes of a key, and before all longer keys.
	endSuffix = "\x01"
)

// isLockDelay reports whether a key stores a lock delay. Changes to such keys are invisible to Consul clients.
func isLockDelay(key string) bool { return strings.HasSuffix(key, lockDelaySuffix) }

func (l layout) kvKey(name string) string    { return string(l) + "k" + name }
func (l layout) sessionKey(id string) string { return string(l) + kvdpb.ConsulSessionPrefix + id }

// servicePrefix returns the prefix of all instances of a service. Service names are case-insensitive.
func (l layout) servicePrefix(name string) string {
	return string(l) + kvdpb.ConsulCatalogPrefix + escapeKeyPart(strings.ToLower(name)) + "/"
}

func (l layout) instancePrefix(name, nodeName, id string) string {
	return l.servicePrefix(name) + escapeKeyPart(nodeName) + "/" + escapeKeyPart(id) + "/"
}

// span is the key range [from, to), and optionally a second range before or after it.
type span struct {
	from, to             string
	secondFrom, secondTo string

	// How readKeys reads the span.
	keysOnly bool
	paged    bool   // stop after gateway.PageBytes; only without a second range
	revision uint64 // 0 reads the latest revision
	// directoriesAfter, unless it is 0, allows a paged read to skip all but the first key of each directory below a prefix of this length.
	directoriesAfter int
}

// union returns a span with the ranges of both.
func (s span) union(second span) span {
	return span{
		from:       s.from,
		to:         s.to,
		secondFrom: second.from,
		secondTo:   second.to,
	}
}

// split returns each range as a span of its own.
func (s span) split() []span {
	if s.secondTo == "" {
		return []span{s}
	}
	return []span{{from: s.from, to: s.to}, {from: s.secondFrom, to: s.secondTo}}
}

// prefixSpan returns the span of all keys with a prefix.
func prefixSpan(prefix string) span {
	return span{from: prefix, to: string(slot.EndOfPrefix([]byte(prefix)))}
}

// suffixedKeySpan returns the span that covers a key and its suffixed variants.
func suffixedKeySpan(key string) span { return span{from: key, to: key + endSuffix} }

var escaper = strings.NewReplacer("%", "%25", "/", "%2F", "\x00", "%00")

// escapeKeyPart replaces the characters that separate parts of a key. url.PathUnescape reverses it.
func escapeKeyPart(name string) string { return escaper.Replace(name) }

// aliveSuffix marks a check's alive key, which is attached to the lease that heartbeats renew. If the key is missing, the
// check is critical.
const aliveSuffix = kvdpb.ConsulAliveSuffix

// recordPath identifies a record of the catalog: an instance of a service, a node, or a check of either. Nodes
// and their checks have neither service nor id.
type recordPath struct {
	service  string // lowercase service name
	nodeName string
	id       string // service ID
	checkID  string // empty unless the record is a check
}

// recordKey returns the key of a record.
func (l layout) recordKey(p recordPath) string {
	return l.instancePrefix(p.service, p.nodeName, p.id) + escapeKeyPart(p.checkID)
}

// parseRecordKey returns the path of a record. alive reports that key has the aliveSuffix. ok is false if key is not in
// the catalog.
func (l layout) parseRecordKey(key string) (p recordPath, alive, ok bool) {
	key, found := strings.CutPrefix(key, string(l)+kvdpb.ConsulCatalogPrefix)
	key, alive = strings.CutSuffix(key, aliveSuffix)
	parts := strings.Split(key, "/")
	if !found || len(parts) != 4 {
		return p, false, false
	}

	for i := range parts {
		name, err := url.PathUnescape(parts[i])
		if err != nil {
			return p, false, false
		}
		parts[i] = name
	}
	return recordPath{parts[0], parts[1], parts[2], parts[3]}, alive, true
}

// catalogSpan covers the whole catalog. nodesSpan covers only catalog nodes and their own checks.
func (l layout) catalogSpan() span { return prefixSpan(string(l) + kvdpb.ConsulCatalogPrefix) }
func (l layout) nodesSpan() span   { return prefixSpan(l.servicePrefix("")) }

// subtreeSpan returns the span of an instance with its checks, or of a catalog node with its own checks.
func (l layout) subtreeSpan(p recordPath) span {
	return prefixSpan(l.instancePrefix(p.service, p.nodeName, p.id))
}

// servicePath returns the path of an instance of a service.
func servicePath(name, nodeName, id string) recordPath {
	return recordPath{service: strings.ToLower(name), nodeName: nodeName, id: id}
}
