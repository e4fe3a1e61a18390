// Package internalkeys identifies the keys in which kvd stores its own data alongside user data: queues, one-time jobs,
// double barriers, the position of a mirror, and the Consul, etcd and ZooKeeper keyspaces. kvctl and the dashboard hide
// them by default. docs/using/limits.md lists them.
//
// This package is not a stable API; see docs/internals/formats.md.
package internalkeys

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

var pattern = regexp.MustCompile(`^(?:(?:queue|once|barrier)/[^{]*\{|kvd/mirror$|\{(?:consul|etcd|zookeeper)/)`)

// Directories contain the internal keys. Those that do not start with '{' can also contain user keys.
var Directories = []string{"queue/", "once/", "barrier/", "kvd/", "{consul/", "{etcd/", "{zookeeper/"}

// Match reports whether a key is internal.
func Match(key string) bool { return pattern.MatchString(key) }

// IsMirrorCursor reports whether a key holds the position of a mirror. It describes the cluster rather than its data, so
// restoring it would make another cluster behave like a standby.
func IsMirrorCursor(key string) bool {
	_, name, _ := strings.Cut(key, "}")
	isPartitionCursor := name == kvdpb.MirrorCursorKey && key[0] == '{' && Match(key)
	return key == "kvd/mirror" || isPartitionCursor
}

// MatchEntry reports whether an entry is an internal key, or a directory with only internal keys. It checks only the
// first and last key of a directory: internal keys contain a '{', which sorts after most other characters, so user keys
// would most likely come first.
func MatchEntry(ctx context.Context, keys *client.Readable, e client.Entry) (bool, error) {
	if !slices.Contains(Directories, e.Name) {
		return Match(e.Name), nil
	}

	directions := [][]client.RangeOption{nil, {client.Reverse()}}
	for _, opts := range directions {
		key, err := keys.FirstKey(ctx, append(opts, client.Prefix(e.Name))...)
		if err != nil || (key != "" && !Match(key)) {
			return false, err
		}
	}
	return true, nil
}
