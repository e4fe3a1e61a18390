package zookeeper

import (
	"context"
	"errors"
	"regexp"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// This file is for tools that write old records into a live tree.

// splitNodeKey splits the key of a znode, or of its children record, after nodeKind. path is empty for all other keys.
func splitNodeKey(key string) (prefix, path string) {
	tag, rest, _ := strings.Cut(key, "}")
	if !strings.HasPrefix(tag, kvdpb.ZooKeeperKeyPrefix) || !strings.HasPrefix(rest, nodeKind+"/") {
		return "", ""
	}
	return tag + "}" + nodeKind, rest[len(nodeKind):]
}

// IsCounter reports whether a key holds the sequence counter of a znode.
func IsCounter(key string) bool {
	_, path := splitNodeKey(key)
	return strings.HasSuffix(path, childrenSuffix)
}

// IsEphemeral reports whether a key is a znode that belongs to a session.
func IsEphemeral(kv client.KeyValue) bool {
	_, path := splitNodeKey(kv.Key)
	return isValidPath(path) && decodeNode(kv).owner > 0
}

// Counter returns the next sequence number in the value of a counter key.
func Counter(value []byte) uint32 {
	d := decoder{unread: value}
	return uint32(d.int32())
}

// sequenceRE matches a sequence number. The leading zero tells it from a Unix time.
var sequenceRE = regexp.MustCompile(`0[0-9]{9}$`)

// ParentCounter returns the lowest counter that the parent of a sequential znode may have. ok is false for other keys.
func ParentCounter(key string) (counter client.KeyValue, ok bool) {
	prefix, path := splitNodeKey(key)
	number, err := strconv.ParseInt(sequenceRE.FindString(path), 10, 32)
	if err != nil {
		return counter, false
	}
	parent := &znode{childrenCreated: int32(number) + 1, pzxid: maxZxidBatchIndex}
	return client.KeyValue{Key: prefix + parentOf(path) + childrenSuffix, Value: encodeChildren(parent)}, true
}

// RaiseCounter writes a counter key only if that raises it, and reports whether it did. A lower counter would repeat
// sequence numbers, and every sequential create would fail on the first child that still exists.
func RaiseCounter(ctx context.Context, c *client.Client, key string, value []byte) (bool, error) {
	for { // each conflict is another client's progress, and ctx bounds the requests
		current, err := c.Get(ctx, key)
		if !errors.Is(err, client.ErrNotFound) && (err != nil || Counter(current.Value) >= Counter(value)) {
			return false, err
		}
		res, err := c.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfModRevision(key, client.Equal, current.ModRevision)},
			Then: []client.Op{client.OpPut(key, value)},
		})
		if err != nil || res.Succeeded {
			return err == nil, err
		}
	}
}
