package zookeeper

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// The keys of a tree, without its tag. Keys and values are permanent formats; see docs/internals/formats.md.
//
//	n PATH      a znode: see encodeNode
//	n PATH 0 c  its children: see encodeChildren. An order record may follow: see encodeOrder
//	s ID        a session: the hash of its password. It is attached to the session's lease
//	s exclusive may be in stored data, and is ignored
//
// Children have their own record, so that creating a child does not conflict with writes to the parent's data. That record
// sorts directly after the znode's key, so one permission covers both. Paths cannot contain a zero byte.
const (
	nodeKind       = "n"
	sessionKind    = kvdpb.ZooKeeperSessionPrefix
	childrenSuffix = "\x00c"
)

func nodeKey(path string) string     { return nodeKind + path }
func childrenKey(path string) string { return nodeKind + path + childrenSuffix }
func sessionKey(id int64) string     { return fmt.Sprintf("%s%016x", sessionKind, uint64(id)) }

func parseSessionKey(key string) (id int64, ok bool) {
	n, err := strconv.ParseUint(key[1:], 16, 64)
	return int64(n), err == nil && key == sessionKey(int64(n))
}

func hashPassword(password []byte) []byte {
	hash := sha256.Sum256(password)
	return hash[:]
}

// A session ID is the low sessionIDBits of its lease ID. The upper bits hold the lease's slot, which is the same for all
// sessions of a tree. Session IDs are therefore positive and cannot collide with containerOwner or ttlOwner.
const sessionIDBits = 50

// Owners of znodes that belong to no session. Both are negative, as in ZooKeeper.
const (
	containerOwner int64 = math.MinInt64
	ttlOwner       int64 = -1 << 56 // the low bits hold the TTL in milliseconds
	maxTTL         int64 = 1<<40 - 1
)

// A zxid has the revision of the write in the upper bits, and the request's position in its batch in the lower 10 bits, so
// that the requests of a batch get different zxids. The revision is unknown until the write is executed, so a record
// stores only the position for its own write, and resolveZxid adds the record's revision.
const (
	zxidBatchIndexBits = 10
	maxZxidBatchIndex  = 1<<zxidBatchIndexBits - 1
)

// isPendingZxid reports whether a zxid is only a batch position, without a revision.
func isPendingZxid(z int64) bool { return z > 0 && z <= maxZxidBatchIndex }

func resolveZxid(z int64, revision uint64) int64 {
	if isPendingZxid(z) {
		return int64(revision<<zxidBatchIndexBits) | z
	}
	return z
}

// lastZxidOf returns the highest zxid that a write with a revision can have.
func lastZxidOf(revision uint64) int64 {
	return int64(revision<<zxidBatchIndexBits) | maxZxidBatchIndex
}

// znode is a node of the ZooKeeper tree. The fields czxid to aclVersion match ZooKeeper's Stat. A write replaces the znode
// in the tree; only the fields about its children are modified in place.
type znode struct {
	data       []byte
	acl        []aclEntry
	czxid      int64 // zxid of the creation
	mzxid      int64 // zxid of the last data change
	ctime      int64 // Unix milliseconds
	mtime      int64 // Unix milliseconds
	version    int32
	aclVersion int32
	owner      int64  // session of an ephemeral znode, containerOwner, or ttlOwner with a TTL
	revision   uint64 // revision of the znode's record, or 0 if it has none

	childrenCreated  int32  // number of children ever created, and so the next sequence number
	pzxid            int64  // zxid of the last creation or deletion of a child
	childrenRevision uint64 // revision of the record with these two fields, or 0 if there is none

	childCount int32
	nameBytes  int32               // total length of the children's names
	children   map[string]struct{} // names

	// In an overlay, these mark the records that the batch has to write.
	nodeChanged, childrenChanged bool
}

func encodeNode(n *znode) []byte {
	e := make(encoder, 0, 96+len(n.data))
	e.int64(n.czxid)
	e.int64(n.mzxid)
	e.int64(n.ctime)
	e.int64(n.mtime)
	e.int32(n.version)
	e.int32(n.aclVersion)
	e.int64(n.owner)
	e.acl(n.acl)
	e.bool(n.data != nil)
	return append(e, n.data...)
}

// decodeNode returns the znode in a record. A value that is not a valid record, because a native client wrote the key,
// becomes the data of a znode with an open ACL.
func decodeNode(kv client.KeyValue) *znode {
	var acl []aclEntry
	record, ok := internalkeys.DecodeZnode(kv.Value, func(permissions int32, scheme, id string) {
		acl = append(acl, aclEntry{permissions, scheme, id})
	})

	n := &znode{
		data:       record.Data,
		acl:        acl,
		czxid:      resolveZxid(record.Czxid, kv.ModRevision),
		mzxid:      resolveZxid(record.Mzxid, kv.ModRevision),
		ctime:      record.Ctime,
		mtime:      record.Mtime,
		version:    record.Version,
		aclVersion: record.ACLVersion,
		owner:      record.Owner,
		revision:   kv.ModRevision,
	}
	if !ok {
		zxid := lastZxidOf(kv.ModRevision)
		n = &znode{
			revision: kv.ModRevision,
			czxid:    zxid,
			mzxid:    zxid,
			acl:      openACL,
			data:     kv.Value,
		}
	}

	n.pzxid = n.czxid
	return n
}

// childrenRecordBytes is the size of a children record without an order record.
const childrenRecordBytes = 12

func encodeChildren(n *znode) []byte {
	b := binary.BigEndian.AppendUint32(nil, uint32(n.childrenCreated))
	return binary.BigEndian.AppendUint64(b, uint64(n.pzxid))
}

// decodeChildren sets the fields of a znode that encodeChildren has written.
func (n *znode) decodeChildren(kv client.KeyValue) {
	d := decoder{unread: kv.Value}
	n.childrenCreated = d.int32()
	n.pzxid = resolveZxid(d.int64(), kv.ModRevision)
	n.childrenRevision = kv.ModRevision
}

func parentOf(path string) string { return path[:max(1, strings.LastIndexByte(path, '/'))] }
func nameOf(path string) string   { return path[strings.LastIndexByte(path, '/')+1:] }

// isValidPath reports whether ZooKeeper accepts a path.
func isValidPath(path string) bool {
	if path == "/" {
		return true
	}
	if !strings.HasPrefix(path, "/") || strings.HasSuffix(path, "/") {
		return false
	}
	for name := range strings.SplitSeq(path[1:], "/") {
		if name == "" || name == "." || name == ".." {
			return false
		}
	}

	return !strings.ContainsFunc(path, func(c rune) bool {
		isControl := c < 0x20 || (c >= 0x7f && c <= 0x9f)
		isSurrogateOrPrivate := c >= 0xd800 && c <= 0xf8ff
		isSpecial := c >= 0xfff0 && c <= 0xffff
		return isControl || isSurrogateOrPrivate || isSpecial
	})
}
