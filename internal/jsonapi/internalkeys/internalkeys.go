// Package internalkeys interprets the reserved keys, which proto/reserved defines, for kvctl and the dashboard.
package internalkeys

import (
	"context"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
)

// Match reports whether a key is reserved.
func Match(key string) bool { return reserved.Is([]byte(key)) }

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
	prefix := []byte(e.Name)
	if !e.Folder || !reserved.Hidden(prefix, slot.EndOfPrefix(prefix)) {
		return Match(e.Name), nil
	}

	directions := [][]client.RangeOption{nil, {client.Reverse()}}
	for _, opts := range directions {
		key, err := keys.FirstKey(ctx, append(opts, client.Prefix(e.Name), client.IncludeReserved())...)
		if err != nil || (key != "" && !Match(key)) {
			return false, err
		}
	}
	return true, nil
}
