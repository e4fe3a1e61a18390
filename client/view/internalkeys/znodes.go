package internalkeys

import (
	"context"
	"encoding/binary"
	"errors"
	"regexp"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// The parts of the ZooKeeper gateway's permanent record format that kvctl needs to show and restore znodes.
const (
	nodeKind       = "n"
	childrenSuffix = "\x00c"
	ownerOffset    = 40 // of the session ID in a znode's record
	ownZxid        = 1  // stands for the zxid of the write that stores it
)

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
	return path != "" && !IsCounter(kv.Key) && len(kv.Value) > ownerOffset+8 && int64(binary.BigEndian.Uint64(kv.Value[ownerOffset:])) > 0
}

// ZnodeData returns the data in a znode's record. Like the gateway, it treats a value that is no record as data.
func ZnodeData(record []byte) []byte {
	rest := record
	skip := func(n int) { rest = rest[min(max(n, 0), len(rest)):] }
	readInt := func() (n int) {
		if len(rest) >= 4 {
			n = int(int32(binary.BigEndian.Uint32(rest)))
		}
		skip(4)
		return n
	}

	// Each ACL entry has permissions, a scheme and an ID.
	skip(ownerOffset + 8)
	for entries := readInt(); entries > 0 && len(rest) > 0; entries-- {
		skip(4)
		skip(readInt())
		skip(readInt())
	}

	switch {
	case len(rest) == 0:
		return record
	case rest[0] == 0:
		return nil
	}
	return rest[1:]
}

// Counter returns the next sequence number in the value of a counter key.
func Counter(value []byte) uint32 {
	if len(value) < 4 {
		return 0
	}
	return binary.BigEndian.Uint32(value)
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
	parent := path[:max(1, strings.LastIndexByte(path, '/'))]
	value := binary.BigEndian.AppendUint32(nil, uint32(number)+1)
	return client.KeyValue{Key: prefix + parent + childrenSuffix, Value: binary.BigEndian.AppendUint64(value, ownZxid)}, true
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
