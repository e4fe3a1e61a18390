package authz

import (
	"cmp"
	"strings"

	"github.com/kvd-io/kvd/proto/keykind"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// Caller is a client's identity and its permissions under one version of the rules. It is immutable.
//
// The Require methods return a Permission, without which a handler gets no replica. Single operations are
// authorized with MayAccessKey and MayAccessRange.
type Caller struct {
	login             *Login        // nil while authentication is disabled
	rules             *access.Rules // nil while authentication is disabled
	user              *access.User  // nil if the caller is unidentified or unrestricted
	token             *kvdpb.Token  // the token that authenticated the caller, or nil
	loginErr          *apierr.Error // why the login failed
	unrestricted      bool          // every permission is granted
	onlyCountsDenials bool          // observe mode: denials are counted but not enforced
	ban               writeBan      // applies even if unrestricted or onlyCountsDenials is set
}

// unrestrictedCaller is the caller of every request while authentication is disabled and the cluster is writable.
var unrestrictedCaller = &Caller{unrestricted: true}

// User returns the caller's user, or nil if the caller is unidentified or unrestricted.
func (c *Caller) User() *access.User { return c.user }

// Unrestricted reports whether the caller has every permission, because authentication is disabled or it uses the admin socket.
func (c *Caller) Unrestricted() bool { return c.unrestricted }

// OnlyCountsDenials reports whether denials are counted instead of enforced, as in observe mode.
func (c *Caller) OnlyCountsDenials() bool { return c.onlyCountsDenials }

// Addr returns the client's address, or "" if the caller was not identified because authentication is disabled.
func (c *Caller) Addr() string {
	if c.login == nil {
		return ""
	}
	return c.login.addr
}

// Permission is the result of an authorization. Its zero value denies the request, so that nothing is served without one.
type Permission struct {
	granted bool
	denial  error // why the request is denied
}

// errUnauthorized denies a request that no check has authorized, which indicates a bug.
var errUnauthorized = apierr.Errorf(kvdpb.Reason_REASON_INTERNAL, "the request was not authorized: this is a bug")

// Err returns why the request is denied, or nil.
func (p Permission) Err() error {
	switch {
	case p.granted:
		return nil
	case p.denial != nil:
		return p.denial
	default:
		return errUnauthorized
	}
}

// permissionUnless returns a Permission that is granted unless there is a denial to enforce.
func (c *Caller) permissionUnless(denial *apierr.Error) Permission {
	err := c.enforce(denial)
	return Permission{granted: err == nil, denial: err}
}

// RequireLoginUnlessObserving is for requests whose operations are authorized one by one, later. Without a login all of
// them would be denied, so this requires one. In observe mode the operations count the denials.
func (c *Caller) RequireLoginUnlessObserving() Permission {
	if c.onlyCountsDenials {
		return Permission{granted: true}
	}
	return c.RequireLogin()
}

// RequireLogin allows any authenticated caller.
func (c *Caller) RequireLogin() Permission {
	if c.HasLogin() {
		return Permission{granted: true}
	}
	return c.permissionUnless(c.newLoginRequiredError("" /* prefix */))
}

// HasLogin reports whether the caller is authenticated or unrestricted.
func (c *Caller) HasLogin() bool {
	if c.unrestricted {
		return true
	}
	return c.loginErr == nil && c.user.ID != 0
}

// RequireRead requires permission to read a key.
func (c *Caller) RequireRead(key []byte) Permission {
	err := cmp.Or(c.enforce(c.keyDenial(kvdpb.Grant_KIND_READ, key)), c.ban.checkGet(key))
	return Permission{granted: err == nil, denial: err}
}

// RequireLock requires permission to use a lock.
func (c *Caller) RequireLock(name []byte) Permission {
	return c.permissionUnless(c.keyDenial(kvdpb.Grant_KIND_LOCK, name))
}

// RequireReadRange requires permission to read all keys of a range.
func (c *Caller) RequireReadRange(start, end []byte) Permission {
	return c.readPermissionUnless(c.rangeDenial(kvdpb.Grant_KIND_READ, start, end))
}

// RequireWriteRange requires permission to write all keys of a range.
func (c *Caller) RequireWriteRange(start, end []byte) Permission {
	if err := c.ban.check(); err != nil {
		return Permission{denial: err}
	}
	return c.permissionUnless(c.rangeDenial(kvdpb.Grant_KIND_WRITE, start, end))
}

// RequireClusterGrant requires a permission on the cluster as a whole.
func (c *Caller) RequireClusterGrant(kind kvdpb.Grant_Kind) Permission {
	return c.permissionUnless(c.clusterDenial(kind))
}

// RequireView requires permission to view the state of the cluster.
func (c *Caller) RequireView() Permission {
	return c.RequireClusterGrant(kvdpb.Grant_KIND_VIEW)
}

// RequireOperate requires permission to operate the cluster.
func (c *Caller) RequireOperate() Permission {
	return c.RequireClusterGrant(kvdpb.Grant_KIND_OPERATE)
}

// RequireBackup requires permission to back up the cluster, which implies reading all keys.
func (c *Caller) RequireBackup() Permission {
	return c.RequireClusterGrant(kvdpb.Grant_KIND_BACKUP)
}

// RequireCompare requires permission to compare replicas. Either the operate or the backup grant suffices.
func (c *Caller) RequireCompare() Permission {
	if c.HasClusterGrant(kvdpb.Grant_KIND_BACKUP) {
		return c.RequireBackup()
	}
	return c.RequireOperate()
}

// RequireAdmin allows callers who may change users and permissions.
func (c *Caller) RequireAdmin() Permission {
	return c.RequireClusterGrant(kvdpb.Grant_KIND_ADMIN)
}

// MayAccessKey reports whether the caller may read, write or lock a key. Any authenticated caller may read the metadata
// records of an etcd keyspace.
func (c *Caller) MayAccessKey(kind kvdpb.Grant_Kind, key []byte) bool {
	if c.unrestricted {
		return true
	}
	if c.loginErr != nil {
		return false
	}
	if c.user.MayAccess(kind, key) {
		return true
	}
	if prefix, part, ok := keykind.MessagesOf(key); ok {
		// A producer has to learn whether a name is in use. It must not create a next job, which would replace the current one.
		record := keykind.Of(key, 0 /* lease */)
		if kind == createGrant && (record == keykind.NextJob || record == keykind.NextMessage) {
			return false
		}
		checksName := kind == ReadGrant && (record == keykind.JobLocation || record == keykind.NextJob)
		mayPush := c.user.MayAccessQueuePart(createGrant, prefix, part) || c.user.MayAccessQueuePart(writeGrant, prefix, part)
		return c.user.MayAccessQueuePart(kind, prefix, part) || (checksName && mayPush)
	}
	isAuthenticatedRead := kind == ReadGrant && c.user.ID != 0
	return isAuthenticatedRead && kvdpb.IsKeyspaceRecord(key)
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
	if c.unrestricted {
		return true
	}
	return c.loginErr == nil && c.user.MayAccessRange(kind, start, end)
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
	if c.unrestricted {
		return true
	}
	return c.loginErr == nil && c.user.HasClusterGrant(kind)
}

// clusterDenial returns why the caller may not view, operate or administrate the cluster, or nil if it may.
func (c *Caller) clusterDenial(kind kvdpb.Grant_Kind) *apierr.Error {
	if c.HasClusterGrant(kind) {
		return nil
	}
	return c.newClusterDenial(kind)
}

// enforce records a denial and returns it. It returns nil in observe mode, or if denial is nil.
func (c *Caller) enforce(denial *apierr.Error) error {
	if denial == nil {
		return nil
	}
	c.login.auth.callerRecords.addDenial(c, denial)
	if c.onlyCountsDenials {
		return nil
	}
	return denial
}

// tokenExpired reports whether the caller's token has expired since the login was checked.
func (c *Caller) tokenExpired() bool {
	return c.token.GetEndsMs() != 0 && uint64(c.login.auth.now().UnixMilli()) >= c.token.EndsMs
}

// Name returns the name of the caller's user, or "" if the login failed.
func (c *Caller) Name() string {
	switch {
	case c.user != nil:
		return c.user.Name
	case c.login != nil && c.login.socketUser != "":
		return "socket"
	case c.unrestricted:
		return access.Anonymous
	default:
		return ""
	}
}

// Credential returns a human-readable description of how the caller authenticated.
func (c *Caller) Credential() string {
	l := c.login
	unidentified := c.loginErr != nil && c.user == nil
	switch {
	case l == nil || unidentified:
		return ""
	case l.socketUser != "":
		return "socket"
	case l.onBehalfOfUser != "":
		return "node " + l.certificateIdentity.Node
	case c.token != nil:
		return "token " + c.token.Id
	case c.user != nil && c.user != c.rules.Anonymous():
		return "certificate"
	default:
		return ""
	}
}

// AuditCredential is Credential in the format of the audit log, such as token:ID.
func (c *Caller) AuditCredential() string {
	credential := strings.Replace(c.Credential(), " ", ":", 1)
	if c.login != nil && c.login.socketUser != "" {
		credential += ":" + c.login.socketUser
	}
	return credential
}
