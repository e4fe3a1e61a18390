package zookeeper

import (
	"encoding/binary"
	"unicode/utf8"
)

// decoder reads jute, ZooKeeper's wire encoding. After the first error all methods return zero values, and failed is
// set.
type decoder struct {
	unread []byte
	failed bool
}

func (d *decoder) bytes(n int) []byte {
	if n < 0 || n > len(d.unread) || d.failed {
		d.failed = true
		d.unread = nil
		return nil
	}
	out := d.unread[:n:n]
	d.unread = d.unread[n:]
	return out
}

func (d *decoder) int32() int32 {
	if b := d.bytes(4); b != nil {
		return int32(binary.BigEndian.Uint32(b))
	}
	return 0
}

func (d *decoder) int64() int64 {
	if b := d.bytes(8); b != nil {
		return int64(binary.BigEndian.Uint64(b))
	}
	return 0
}

func (d *decoder) bool() bool {
	b := d.bytes(1)
	return b != nil && b[0] != 0
}

// buffer returns nil for jute's null buffer (length -1), which clients distinguish from an empty one.
func (d *decoder) buffer() []byte {
	if n := d.int32(); n >= 0 {
		return d.bytes(int(n))
	}
	return nil
}

func (d *decoder) string() string {
	s := string(d.buffer())
	if !utf8.ValidString(s) {
		d.failed = true
	}
	return s
}

// decodeList decodes a list. Each element has at least 4 bytes, so the input bounds the size of the list, whatever
// length it claims to have.
func decodeList[T any](d *decoder, decode func() T) (list []T) {
	for n := d.int32(); n > 0 && !d.failed; n-- {
		list = append(list, decode())
	}
	return list
}

func (d *decoder) acl() []aclEntry {
	return decodeList(d, func() aclEntry {
		return aclEntry{permissions: d.int32(), scheme: d.string(), id: d.string()}
	})
}

// multiHeader decodes the header of one part of a multi. end is true after the last part.
func (d *decoder) multiHeader() (op int32, end bool) {
	op = d.int32()
	end = d.bool()
	d.int32() // an error code, which requests do not use
	return op, end || d.failed
}

// encoder is a buffer whose methods append jute-encoded values.
type encoder []byte

func (e *encoder) int32(v int32) { *e = binary.BigEndian.AppendUint32(*e, uint32(v)) }
func (e *encoder) int64(v int64) { *e = binary.BigEndian.AppendUint64(*e, uint64(v)) }

func (e *encoder) string(s string) {
	e.int32(int32(len(s)))
	*e = append(*e, s...)
}

func (e *encoder) buffer(b []byte) {
	if b == nil {
		e.int32(-1)
		return
	}
	e.int32(int32(len(b)))
	*e = append(*e, b...)
}

func (e *encoder) bool(v bool) {
	if v {
		*e = append(*e, 1)
	} else {
		*e = append(*e, 0)
	}
}

func (e *encoder) strings(list []string) {
	e.int32(int32(len(list)))
	for _, s := range list {
		e.string(s)
	}
}

func (e *encoder) acl(list []aclEntry) {
	e.int32(int32(len(list)))
	for _, a := range list {
		e.int32(a.permissions)
		e.string(a.scheme)
		e.string(a.id)
	}
}

func (e *encoder) multiHeader(op int32, end bool, code int32) {
	e.int32(op)
	e.bool(end)
	e.int32(code)
}

// multiError encodes the result of a part of a multi that has failed.
func (e *encoder) multiError(code int32) {
	e.multiHeader(-1 /* op */, false /* end */, code)
	e.int32(code)
}

// multiEnd encodes the header that terminates a multi.
func (e *encoder) multiEnd() {
	e.multiHeader(-1 /* op */, true /* end */, -1 /* code */)
}

// stat encodes a znode's Stat. For a znode that was just written, revision is the write's revision; see resolveZxid.
func (e *encoder) stat(n *znode, revision uint64) {
	e.int64(resolveZxid(n.czxid, revision))
	e.int64(resolveZxid(n.mzxid, revision))
	e.int64(n.ctime)
	e.int64(n.mtime)
	e.int32(n.version)
	e.int32(2*n.childrenCreated - n.childCount) // cversion: one for each creation, one for each deletion
	e.int32(n.aclVersion)
	e.int64(max(n.owner, 0)) // clients treat a znode with an owner as ephemeral
	e.int32(int32(len(n.data)))
	e.int32(n.childCount)
	e.int64(resolveZxid(n.pzxid, revision))
}

// ZooKeeper's operation codes.
const (
	opCreate           = 1
	opDelete           = 2
	opExists           = 3
	opGetData          = 4
	opSetData          = 5
	opGetACL           = 6
	opSetACL           = 7
	opGetChildren      = 8
	opSync             = 9
	opPing             = 11
	opGetChildren2     = 12
	opCheck            = 13
	opMulti            = 14
	opCreate2          = 15
	opCheckWatches     = 17
	opRemoveWatches    = 18
	opCreateContainer  = 19
	opCreateTTL        = 21
	opMultiRead        = 22
	opAuth             = 100
	opSetWatches       = 101
	opSASL             = 102
	opGetEphemerals    = 103
	opCountDescendants = 104
	opSetWatches2      = 105
	opAddWatch         = 106
	opWhoAmI           = 107
	opCloseSession     = -11
)

// ZooKeeper's error codes.
const (
	codeRuntimeInconsistency    int32 = -2
	codeUnimplemented           int32 = -6
	codeBadArguments            int32 = -8
	codeNoNode                  int32 = -101
	codeNoAuth                  int32 = -102
	codeBadVersion              int32 = -103
	codeNoChildrenForEphemerals int32 = -108
	codeNodeExists              int32 = -110
	codeNotEmpty                int32 = -111
	codeSessionExpired          int32 = -112
	codeInvalidACL              int32 = -114
	codeAuthFailed              int32 = -115
	codeNoWatcher               int32 = -121
	codeQuotaExceeded           int32 = -125
)

// ZooKeeper's event types, permissions and create modes.
const (
	eventCreated         int32 = 1
	eventDeleted         int32 = 2
	eventDataChanged     int32 = 3
	eventChildrenChanged int32 = 4

	permRead   int32 = 1
	permWrite  int32 = 2
	permCreate int32 = 4
	permDelete int32 = 8
	permAdmin  int32 = 16

	modeEphemeral           int32 = 1
	modeSequential          int32 = 2
	modeEphemeralSequential int32 = 3
	modeContainer           int32 = 4
	modeTTL                 int32 = 5
	modeSequentialTTL       int32 = 6
)
