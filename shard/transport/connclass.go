package transport

import "strconv"

// connClass is the class of messages that a connection carries, so that urgent messages do not wait behind large ones. The
// numbers are part of the wire format. There and in metrics, a class is called a lane.
type connClass uint32

const (
	// classFast is for small and urgent messages: heartbeats, quorum checks, votes and calls.
	classFast connClass = 1
	// classSnapshot is for snapshots, which are large and not urgent.
	classSnapshot connClass = 2
	// classJoin is for one request of a node that may not be in the cluster map; see Transport.CallJoin.
	classJoin connClass = 3
	// classTunnel carries raw bytes instead of frames; see DialTunnel.
	classTunnel connClass = 4
	// classAppend is the first of the classes that carry appends. A shard always uses the same class.
	classAppend connClass = 16
)

// maxAppendClasses is the number of append classes that a node accepts.
const maxAppendClasses = 16

// appendClass returns the class of a shard's appends.
func appendClass(shard uint32) connClass { return classAppend + connClass(shard%appendConns) }

func (c connClass) valid() bool {
	switch c {
	case classFast, classSnapshot, classJoin, classTunnel:
		return true
	default:
		return c >= classAppend && c < classAppend+maxAppendClasses
	}
}

// String returns the name of the class in metrics and logs.
func (c connClass) String() string {
	switch c {
	case classFast:
		return "fast"
	case classSnapshot:
		return "snapshot"
	case classJoin:
		return "join"
	case classTunnel:
		return "tunnel"
	default:
		return "append" + strconv.Itoa(int(c-classAppend))
	}
}
