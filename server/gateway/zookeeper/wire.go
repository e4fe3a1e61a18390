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
		d.failed, d.unread = true, nil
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
	d.failed = d.failed || !utf8.ValidString(s)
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
	return decodeList(d, func() aclEntry { return aclEntry{d.int32(), d.string(), d.string()} })
}

// multiHeader decodes the header of a part of a multi. end is true behind the last part.
func (d *decoder) multiHeader() (op int32, end bool) {
	op, end = d.int32(), d.bool()
	d.int32() // an error code, which requests do not use
	return op, end || d.failed
}

// encoder appends jute to itself.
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
	e.multiHeader(-1, false, code)
	e.int32(code)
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
	opCreate, opDelete, opExists, opGetData, opSetData, opGetACL, opSetACL, opGetChildren, opSync = 1, 2, 3, 4, 5, 6, 7, 8, 9
	opPing, opGetChildren2, opCheck, opMulti, opCreate2                                           = 11, 12, 13, 14, 15
	opCheckWatches, opRemoveWatches, opCreateContainer, opCreateTTL, opMultiRead                  = 17, 18, 19, 21, 22
	opAuth, opSetWatches, opGetEphemerals, opCountDescendants, opSetWatches2                      = 100, 101, 103, 104, 105
	opSASL, opAddWatch, opWhoAmI, opCloseSession                                                  = 102, 106, 107, -11
)

// ZooKeeper's error codes.
const (
	codeRuntimeInconsistency, codeUnimplemented, codeBadArguments int32 = -2, -6, -8
	codeNoNode, codeNoAuth, codeBadVersion                        int32 = -101, -102, -103
	codeNoChildrenForEphemerals, codeNodeExists, codeNotEmpty     int32 = -108, -110, -111
	codeSessionExpired, codeInvalidACL, codeAuthFailed            int32 = -112, -114, -115
	codeNoWatcher, codeQuotaExceeded                              int32 = -121, -125
)

// ZooKeeper's event types, permissions and create modes.
const (
	eventCreated, eventDeleted, eventDataChanged, eventChildrenChanged int32 = 1, 2, 3, 4

	permRead, permWrite, permCreate, permDelete, permAdmin int32 = 1, 2, 4, 8, 16

	modeEphemeral, modeSequential, modeEphemeralSequential int32 = 1, 2, 3
	modeContainer, modeTTL, modeSequentialTTL              int32 = 4, 5, 6
)
