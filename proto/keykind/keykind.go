// Package keykind recognizes the keys that queues and gateways reserve. To the core of a node these are ordinary keys, but
// quotas, full disks and permission errors treat some kinds specially. Only the name can identify them, because released
// clients and etcd clients write them without any mark.
//
// This package is not a stable API; see docs/internals/formats.md.
package keykind

import (
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
)

// Kind is the purpose of a key.
type Kind uint8

// The kinds of keys.
const (
	Ordinary Kind = iota
	// LockWaiter is named after its lease, like the keys of etcd locks and elections.
	LockWaiter
	// QueueTimer is the visibility timeout or the delay of messages.
	QueueTimer
	// JobLocation exists while the name of a job is in use.
	JobLocation
	// JobName holds the name of a message.
	JobName
	// DeadLetterReason says why a message has failed.
	DeadLetterReason
	// NextJob exists while a name has a job that follows its taken one.
	NextJob
	// NextMessage holds the payload of that job.
	NextMessage
	// QueueData is any other key of a queue.
	QueueData
	// EtcdCompaction holds the revision to which a keyspace is compacted.
	EtcdCompaction
	// EtcdLease records a lease whose ID a client has chosen.
	EtcdLease
	// ZooKeeperSession is a session, or the exclusive right of a node to write the tree.
	ZooKeeperSession
	// ZooKeeperData is any other key of a tree.
	ZooKeeperData
	// ConsulSecret is only for nodes.
	ConsulSecret
	// ConsulSession is a record of a session.
	ConsulSession
	// ConsulAlive exists while a health check passes.
	ConsulAlive
	// ConsulHolder names the holder of a lock.
	ConsulHolder
	// ConsulLockDelay exists while a lock cannot be acquired.
	ConsulLockDelay
	// ConsulCatalog is a service, a catalog node or a check.
	ConsulCatalog
	// ConsulData is any other key of a datacenter.
	ConsulData
)

const etcdRoot = "{etcd/"

// layout describes the keys of one kind. Empty fields match any key.
type layout struct {
	kind    Kind
	root    string // begins the key
	prefix  string // follows the tag
	suffix  string
	matches func(key string, lease uint64) bool
	grant   grantScope
}

// layouts is the table of reserved keys. The first match wins.
var layouts = []layout{
	{kind: QueueTimer, root: queue.Root, matches: inQueuePart(queue.Timers)},
	{kind: JobLocation, root: queue.Root, matches: inQueuePart(queue.Locations)},
	{kind: JobName, root: queue.Root, matches: inQueuePart(queue.Names)},
	{kind: DeadLetterReason, root: queue.Root, matches: inQueuePart(queue.Reasons)},
	{kind: NextJob, root: queue.Root, matches: inQueuePart(queue.NextJobs)},
	{kind: NextMessage, root: queue.Root, matches: inQueuePart(queue.NextMessages)},
	{kind: QueueData, root: queue.Root, matches: isInQueue},

	{kind: EtcdCompaction, root: etcdRoot, prefix: kvdpb.SpaceCompactedKey, matches: isKeyspaceRecord},
	{kind: EtcdLease, root: etcdRoot, prefix: kvdpb.SpaceLeasePrefix, grant: wholeKind},
	{kind: LockWaiter, root: etcdRoot, matches: mayEndInChosenLease},

	{kind: ZooKeeperSession, root: kvdpb.ZooKeeperKeyPrefix, prefix: kvdpb.ZooKeeperSessionPrefix, grant: wholeKind},
	{kind: ZooKeeperData, root: kvdpb.ZooKeeperKeyPrefix, grant: wholeObject},

	{kind: ConsulSecret, root: kvdpb.ConsulKeyPrefix + "}"},
	{kind: ConsulSession, root: kvdpb.ConsulKeyPrefix, prefix: kvdpb.ConsulSessionPrefix, grant: wholeKind},
	{kind: ConsulAlive, root: kvdpb.ConsulKeyPrefix, suffix: kvdpb.ConsulAliveSuffix, grant: wholeObject},
	{kind: ConsulHolder, root: kvdpb.ConsulKeyPrefix, suffix: kvdpb.ConsulHolderSuffix, grant: wholeObject},
	{kind: ConsulLockDelay, root: kvdpb.ConsulKeyPrefix, suffix: kvdpb.ConsulLockDelaySuffix, grant: wholeObject},
	{kind: ConsulCatalog, root: kvdpb.ConsulKeyPrefix, prefix: kvdpb.ConsulCatalogPrefix, grant: wholeObject},
	{kind: ConsulData, root: kvdpb.ConsulKeyPrefix, grant: wholeObject},

	{kind: LockWaiter, matches: endsInLease},
}

// Of returns the kind of a key that is attached to a lease, which is 0 if there is none.
func Of(key []byte, lease uint64) Kind { return layoutOf(string(key), lease).kind }

// InQueue reports whether keys of this kind belong to a queue.
func (k Kind) InQueue() bool { return k >= QueueTimer && k <= QueueData }

// InZooKeeper reports whether keys of this kind belong to a ZooKeeper tree.
func (k Kind) InZooKeeper() bool { return k == ZooKeeperSession || k == ZooKeeperData }

func layoutOf(key string, lease uint64) layout {
	_, name, _ := strings.Cut(key, "}")
	for _, l := range layouts {
		hasForm := strings.HasPrefix(key, l.root) && strings.HasPrefix(name, l.prefix) && strings.HasSuffix(name, l.suffix)
		if hasForm && (l.matches == nil || l.matches(key, lease)) {
			return l
		}
	}
	return layout{kind: Ordinary}
}

func inQueuePart(want string) func(string, uint64) bool {
	return func(key string, _ uint64) bool {
		_, part, _, ok := queue.Split(key)
		return ok && part == want
	}
}

func isInQueue(key string, _ uint64) bool { return queueName(key) != "" }

func isKeyspaceRecord(key string, _ uint64) bool { return kvdpb.IsKeyspaceRecord([]byte(key)) }

func lastSegment(key string) string { return key[strings.LastIndexByte(key, '/')+1:] }

func endsInLease(key string, lease uint64) bool {
	id, err := strconv.ParseUint(lastSegment(key), 16, 64)
	return lease != 0 && err == nil && id == lease
}

// minChosenLeaseDigits is the length of the shortest name that mayEndInChosenLease accepts.
const minChosenLeaseDigits = 10

// mayEndInChosenLease is endsInLease for etcd clients, which can know a lease by an ID that they have chosen.
func mayEndInChosenLease(key string, lease uint64) bool {
	name := lastSegment(key)
	_, err := strconv.ParseUint(name, 16, 64)
	return lease != 0 && err == nil && len(name) >= minChosenLeaseDigits
}
