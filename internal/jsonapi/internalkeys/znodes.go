package internalkeys

import (
	"context"
	"encoding/binary"
	"errors"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// The parts of the ZooKeeper gateway's permanent record format that kvctl needs to show and restore znodes.
//
// A znode has up to two keys, which begin with the tag of its tree. For /jobs, they are:
//
//	{TAG}n/jobs        the znode's record: metadata, ACL and data (see DecodeZnode)
//	{TAG}n/jobs\x00c   its children record, or counter: the next sequence number (4 bytes) and a zxid (8 bytes)
//
// The counter numbers sequential children. After restoring /jobs/job-0000000007, it must therefore be at least 8.
const (
	nodeKind       = "n"
	childrenSuffix = "\x00c"
	ownZxid        = 1 // placeholder for the zxid of the write that stores the record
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
	if path == "" || IsCounter(kv.Key) {
		return false
	}
	n, _ := DecodeZnode(kv.Value, nil /* addACL */)
	return n.Owner > 0
}

// Znode is the record of a znode, as the ZooKeeper gateway stores it.
type Znode struct {
	Czxid, Mzxid int64
	Ctime, Mtime int64
	Version      int32
	ACLVersion   int32
	Owner        int64
	Data         []byte // aliases the record
}

// DecodeZnode decodes a record, and calls addACL, if not nil, for each ACL entry. If the record is malformed, ok is false
// and the entire input is returned as data.
func DecodeZnode(record []byte, addACL func(permissions int32, scheme, id string)) (n Znode, ok bool) {
	rest := record
	ok = true
	// take consumes size bytes. After a short read it returns zeros, so that ok needs to be checked only once.
	take := func(size int) []byte {
		ok = ok && size <= len(rest)
		if !ok {
			return make([]byte, 8) // enough for any number
		}
		field := rest[:size]
		rest = rest[size:]
		return field
	}
	readInt32 := func() int32 { return int32(binary.BigEndian.Uint32(take(4))) }
	readInt64 := func() int64 { return int64(binary.BigEndian.Uint64(take(8))) }
	readString := func() string {
		length := max(readInt32(), 0)
		return string(take(int(length)))
	}

	n = Znode{
		Czxid:      readInt64(),
		Mzxid:      readInt64(),
		Ctime:      readInt64(),
		Mtime:      readInt64(),
		Version:    readInt32(),
		ACLVersion: readInt32(),
		Owner:      readInt64(),
	}
	for entries := readInt32(); entries > 0 && ok; entries-- {
		permissions := readInt32()
		scheme := readString()
		id := readString()
		ok = ok && utf8.ValidString(scheme) && utf8.ValidString(id)
		if addACL != nil {
			addACL(permissions, scheme, id)
		}
	}
	if hasData := take(1)[0] != 0; hasData {
		n.Data = rest
	}

	if !ok {
		return Znode{Data: record}, false
	}
	return n, true
}

// ZnodeData returns the data in a znode's record.
func ZnodeData(record []byte) []byte {
	n, _ := DecodeZnode(record, nil /* addACL */)
	return n.Data
}

// Counter returns the next sequence number in the value of a counter key.
func Counter(value []byte) uint32 {
	if len(value) < 4 {
		return 0
	}
	return binary.BigEndian.Uint32(value)
}

// sequenceRE matches a sequence number. The leading zero distinguishes it from a Unix timestamp.
var sequenceRE = regexp.MustCompile(`0[0-9]{9}$`)

// ParentCounter returns the lowest counter that the parent of a sequential znode may have. ok is false for other keys.
func ParentCounter(key string) (counter client.KeyValue, ok bool) {
	prefix, path := splitNodeKey(key)
	number, err := strconv.ParseInt(sequenceRE.FindString(path), 10, 32)
	if err != nil {
		return counter, false
	}

	parentEnd := max(1, strings.LastIndexByte(path, '/')) // the root keeps its slash
	parent := path[:parentEnd]
	value := binary.BigEndian.AppendUint32(nil, uint32(number)+1)
	value = binary.BigEndian.AppendUint64(value, ownZxid)
	return client.KeyValue{Key: prefix + parent + childrenSuffix, Value: value}, true
}

// RaiseCounter writes a counter key only if that raises it, and reports whether it did. A lower counter would repeat
// sequence numbers, and every sequential create would fail on the first child that still exists.
func RaiseCounter(ctx context.Context, c *client.Client, key string, value []byte) (bool, error) {
	// Retry the compare-and-swap until ctx is done. Each conflict means that another client made progress.
	for {
		current, err := c.Get(ctx, key)
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			return false, err
		}
		if err == nil && Counter(current.Value) >= Counter(value) {
			return false, nil
		}

		res, err := c.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfModRevision(key, client.Equal, current.ModRevision)},
			Then: []client.Op{client.OpPut(key, value, client.AllowReserved())},
		})
		if err != nil || res.Succeeded {
			return err == nil, err
		}
	}
}
