package authz

import (
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// Caller is who makes a call, with its permissions by one version of the rules. It is immutable.
//
// Methods named require return a permission, without which service.route returns no replica. Single operations are
// authorized with MayAccessKey and MayAccessRange.
type Caller struct {
	Login             *Login        // nil while rights are off
	Rules             *access.Rules // nil while rights are off
	User              *access.User  // nil: the login failed, or the caller is unrestricted
	token             *kvdpb.Token  // the one used to log in, or nil
	LoginErr          *apierr.Error // why the login failed
	Unrestricted      bool          // every permission is granted
	OnlyCountsDenials bool          // denials are counted, and nothing is denied
}

// UnrestrictedCaller makes all calls while rights are off.
var UnrestrictedCaller = &Caller{Unrestricted: true}

// Permission is the result of an authorization. Its zero value denies the request, so that nothing is served without one.
type Permission struct {
	Granted bool
	denial  error // why the request is denied
}

// errUnauthorized denies what nobody has authorized, which is a bug.
var errUnauthorized = apierr.Errorf(kvdpb.Reason_REASON_INTERNAL, "the request was not authorized: this is a bug")

// Err returns why the request is denied, or nil.
func (p Permission) Err() error {
	switch {
	case p.Granted:
		return nil
	case p.denial != nil:
		return p.denial
	default:
		return errUnauthorized
	}
}

// permissionUnless returns the permission for a request with a denial. It is granted if denial is nil.
func (c *Caller) permissionUnless(denial *apierr.Error) Permission {
	err := c.Enforce(denial)
	return Permission{Granted: err == nil, denial: err}
}

// RequireLoginUnlessObserving is for requests whose operations are authorized one by one, later. Without a login all of
// them would be denied, so this requires one. In observe mode the operations count the denials.
func (c *Caller) RequireLoginUnlessObserving() Permission {
	if c.OnlyCountsDenials {
		return Permission{Granted: true}
	}
	return c.RequireLogin()
}

// RequireLogin grants the request to everybody who has logged in.
func (c *Caller) RequireLogin() Permission {
	if c.HasLogin() {
		return Permission{Granted: true}
	}
	return c.permissionUnless(c.newLoginRequiredError(""))
}

// HasLogin reports whether the caller has logged in, or need not.
func (c *Caller) HasLogin() bool { return c.Unrestricted || (c.LoginErr == nil && c.User.ID != 0) }

func (c *Caller) RequireRead(key []byte) Permission {
	return c.permissionUnless(c.keyDenial(kvdpb.Grant_KIND_READ, key))
}

func (c *Caller) RequireLock(name []byte) Permission {
	return c.permissionUnless(c.keyDenial(kvdpb.Grant_KIND_LOCK, name))
}

func (c *Caller) RequireReadRange(start, end []byte) Permission {
	return c.permissionUnless(c.rangeDenial(kvdpb.Grant_KIND_READ, start, end))
}

func (c *Caller) RequireWriteRange(start, end []byte) Permission {
	return c.permissionUnless(c.rangeDenial(kvdpb.Grant_KIND_WRITE, start, end))
}

// RequireView is for those who may see the state of the cluster.
func (c *Caller) RequireView() Permission {
	return c.permissionUnless(c.ClusterDenial(kvdpb.Grant_KIND_VIEW))
}

// RequireOperate is for those who may run the cluster.
func (c *Caller) RequireOperate() Permission {
	return c.permissionUnless(c.ClusterDenial(kvdpb.Grant_KIND_OPERATE))
}

// RequireBackup is for those who may back up the cluster, and so read all keys.
func (c *Caller) RequireBackup() Permission {
	return c.permissionUnless(c.ClusterDenial(kvdpb.Grant_KIND_BACKUP))
}

// RequireCompare is for those who may compare replicas, either as operators or to verify a backup.
func (c *Caller) RequireCompare() Permission {
	if c.HasClusterGrant(kvdpb.Grant_KIND_BACKUP) {
		return c.RequireBackup()
	}
	return c.RequireOperate()
}

// RequireAdmin is for those who may change users and rights.
func (c *Caller) RequireAdmin() Permission {
	return c.permissionUnless(c.ClusterDenial(kvdpb.Grant_KIND_ADMIN))
}

// MayAccessKey reports whether the caller may read, write or lock a key. Everybody with a login may read the records that a
// keyspace of etcd's API has about itself.
func (c *Caller) MayAccessKey(kind kvdpb.Grant_Kind, key []byte) bool {
	if c.Unrestricted {
		return true
	}
	if c.LoginErr != nil {
		return false
	}
	return c.User.MayAccess(kind, key) || (kind == ReadGrant && c.User.ID != 0 && kvdpb.IsKeyspaceRecord(key))
}

// keyDenial returns why the caller may not read, write or lock a key, or nil if it may.
func (c *Caller) keyDenial(kind kvdpb.Grant_Kind, key []byte) *apierr.Error {
	if c.MayAccessKey(kind, key) {
		return nil
	}
	return c.newKeyDenial(kind, key)
}

// MayAccessRange reports whether the caller may read or write all keys of a range.
func (c *Caller) MayAccessRange(kind kvdpb.Grant_Kind, start, end []byte) bool {
	return c.Unrestricted || (c.LoginErr == nil && c.User.MayAccessRange(kind, start, end))
}

// rangeDenial returns why the caller may not read or write all keys of a range, or nil if it may.
func (c *Caller) rangeDenial(kind kvdpb.Grant_Kind, start, end []byte) *apierr.Error {
	if c.MayAccessRange(kind, start, end) {
		return nil
	}
	return c.newRangeDenial(kind, start, end)
}

// HasClusterGrant reports whether the caller may view, operate or administrate the cluster.
func (c *Caller) HasClusterGrant(kind kvdpb.Grant_Kind) bool {
	return c.Unrestricted || (c.LoginErr == nil && c.User.HasClusterGrant(kind))
}

// ClusterDenial returns why the caller may not view, operate or administrate the cluster, or nil if it may.
func (c *Caller) ClusterDenial(kind kvdpb.Grant_Kind) *apierr.Error {
	if c.HasClusterGrant(kind) {
		return nil
	}
	return c.newClusterDenial(kind)
}

// Enforce counts a denial and returns it. In observe mode, it only counts. nil is no denial.
func (c *Caller) Enforce(denial *apierr.Error) error {
	if denial == nil {
		return nil
	}
	c.Login.Auth.CallerRecords.addDenial(c, denial)
	if c.OnlyCountsDenials {
		return nil
	}
	return denial
}

// tokenExpired reports whether the caller's token has expired since the login was checked.
func (c *Caller) tokenExpired() bool {
	return c.token.GetEndsMs() != 0 && uint64(c.Login.Auth.Now().UnixMilli()) >= c.token.EndsMs
}

// Name returns the name of the caller's user, or "" if the login failed.
func (c *Caller) Name() string {
	switch {
	case c.User != nil:
		return c.User.Name
	case c.Login != nil && c.Login.SocketUser != "":
		return "socket"
	case c.Unrestricted:
		return access.Anonymous
	default:
		return ""
	}
}

// Credential describes how the caller has logged in, for people.
func (c *Caller) Credential() string {
	switch l := c.Login; {
	case l == nil || c.LoginErr != nil:
		return ""
	case l.SocketUser != "":
		return "socket"
	case l.OnBehalfOfUser != "":
		return "node " + l.CertificateIdentity.Node
	case c.token != nil:
		return "token " + c.token.Id
	case c.User != nil && c.User != c.Rules.Anonymous():
		return "certificate"
	default:
		return ""
	}
}
