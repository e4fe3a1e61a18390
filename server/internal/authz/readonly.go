package authz

import (
	"bytes"
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// Permissions cannot make a standby read-only: it may have no authentication, and applications may be administrators. So a
// standby, and a read-only cluster without authentication, ban the writes of all callers before they check any permission. The
// exceptions are:
//
//   - A mirror's transactions, which move its cursor: see Caller.IsMirror.
//   - The leases of callers that identify themselves with maintainsStandbyKey. These are mirrors, and the ZooKeeper gateway,
//     which may also write the records of sessions, because its clients need a session even to read.
//
// With authentication, both also require an administrator or a node. Without it, the ban only prevents mistakes, because any
// caller can lift it.

// maintainsStandbyKey is the metadata by which a caller claims the second exception.
const maintainsStandbyKey = "kvd-maintains-standby"

var (
	errStandby = apierr.Errorf(kvdpb.Reason_REASON_DENIED,
		"the cluster is a read-only standby: write to its source, or promote it with `kvctl mirror promote`")
	errDemoted = apierr.Errorf(kvdpb.Reason_REASON_DENIED,
		"the cluster is read-only because its standby was promoted: write to that cluster")
	errReadOnly = apierr.Errorf(kvdpb.Reason_REASON_DENIED,
		"the cluster is read-only: `kvctl auth read-only off` allows writes again")
)

// writeBan says which of a caller's writes are denied regardless of its permissions. The zero value denies none.
type writeBan struct {
	reason           *apierr.Error
	maintainsStandby bool
	syncing          bool // reads are denied too: see sync.go
}

// newWriteBan returns the ban for a caller. maintainsStandby is whether it has a valid claim to the exception for leases.
func newWriteBan(rules *access.Rules, maintainsStandby bool) writeBan {
	switch {
	case rules.Standby():
		return writeBan{reason: errStandby, maintainsStandby: maintainsStandby, syncing: rules.Syncing()}
	case !rules.ReadOnly() || rules.AuthMode() == kvdpb.AccessState_RIGHTS_ON:
		return writeBan{}
	case rules.Demoted():
		return writeBan{reason: errDemoted, maintainsStandby: maintainsStandby}
	default:
		return writeBan{reason: errReadOnly, maintainsStandby: maintainsStandby}
	}
}

// check returns an error if writes are banned.
func (b writeBan) check() error {
	if b.reason == nil {
		return nil
	}
	return b.reason
}

// checkKey returns an error if writing or deleting a key is banned.
func (b writeBan) checkKey(key []byte) error {
	if b.maintainsStandby && isZooKeeperSession(key) {
		return nil
	}
	return b.check()
}

// checkTxn returns an error if either branch of a transaction has a banned write, or if reads are denied.
func (b writeBan) checkTxn(req *kvdpb.TxnRequest) error {
	if b.reason == nil {
		return nil
	}
	for op := range req.Ops() {
		if op.GetGet() != nil || op.GetRange() != nil {
			continue
		}
		key, _, isRange := op.Span()
		if isRange || b.checkKey(key) != nil {
			return b.reason
		}
	}
	return b.checkRead()
}

func isZooKeeperSession(key []byte) bool {
	tag, name, _ := bytes.Cut(key, []byte("}"))
	return bytes.HasPrefix(tag, []byte(kvdpb.ZooKeeperKeyPrefix)) && bytes.HasPrefix(name, []byte(kvdpb.ZooKeeperSessionPrefix))
}

// CheckLeasesWritable returns an error if the cluster's mode keeps the caller from granting, renewing and revoking leases.
func (c *Caller) CheckLeasesWritable() error {
	if err := c.ban.check(); err != nil && !c.ban.maintainsStandby {
		return err
	}
	return c.checkNotDemoted()
}

// mayMaintainStandby reports whether the caller's claim with maintainsStandbyKey would be valid.
func (c *Caller) mayMaintainStandby() bool {
	return c.onlyCountsDenials || c.HasClusterGrant(kvdpb.Grant_KIND_ADMIN) || c.Name() == kvdpb.ZooKeeperNodesUser
}

// bannedCallers has one *Caller for each writeBan, because InterceptUnary compares callers by their address.
var bannedCallers sync.Map

// bannedCaller is unrestrictedCaller for a read-only cluster.
func (l *Login) bannedCaller(rules *access.Rules) *Caller {
	ban := newWriteBan(rules, l.maintainsStandby)
	found, _ := bannedCallers.LoadOrStore(ban, &Caller{unrestricted: true, ban: ban})
	c, _ := found.(*Caller)
	return c
}
