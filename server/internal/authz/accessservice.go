package authz

import (
	"cmp"
	"context"
	"fmt"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// WhoAmI describes the caller of a request, even while authentication is disabled. The permission is for information about
// the node and the cluster, which unauthenticated callers do not get while authentication is enabled.
func (a *Authenticator) WhoAmI(ctx context.Context) (*kvdpb.WhoAmIResponse, Permission, error) {
	rules := a.rules.CachedRules()
	l := a.Login(ctx)
	c := l.identify(rules)
	credential := c.Credential()
	if c.loginErr != nil {
		claimsUser := l.token != "" || l.onBehalfOfUser != ""
		if claimsUser || rules.AuthMode() != kvdpb.AccessState_RIGHTS_OFF {
			return nil, Permission{}, c.loginErr
		}
		// While authentication is disabled, a certificate may be for TLS alone.
		c = &Caller{login: l, rules: rules, user: rules.Anonymous()}
		credential = fmt.Sprintf("the certificate of %v, which does not identify a user", l.certificateIdentity)
	}

	resp := &kvdpb.WhoAmIResponse{
		User:            c.Name(),
		Credential:      credential,
		Rights:          rules.AuthMode(),
		Tls:             l.overTLS,
		ReadOnly:        rules.ReadOnly(),
		Demoted:         rules.Demoted(),
		Standby:         rules.Standby(),
		AwaitingRestore: rules.AwaitingRestore(),
	}
	if c.user != nil {
		resp.Roles = c.user.Roles()
		resp.Grants = c.user.Grants()
	} else { // the admin socket
		resp.Roles = []string{"admin"}
		resp.Grants = []*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_ADMIN}}
	}

	granted := c.HasLogin() || rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON
	return resp, Permission{granted: granted}, nil
}

// AuthorizeAccessChange authorizes a change to access control. actor describes the caller, for the log.
//
// Only administrators change users and permissions, even while authentication is disabled: otherwise the first caller could
// take over the cluster. The exceptions are:
//
//   - Operators may change quotas.
//   - Unless authentication is enabled, any caller may make a change that grants no access.
//   - As long as there is no administrator, any caller may require TLS, and callers with a certificate of the cluster may
//     allow plaintext again.
func (a *Authenticator) AuthorizeAccessChange(ctx context.Context, change *kvdpb.AccessChange) (actor string, perm Permission) {
	actor, err := a.authorizeChange(ctx, change)
	return actor, Permission{granted: err == nil, denial: err}
}

func (a *Authenticator) authorizeChange(ctx context.Context, change *kvdpb.AccessChange) (actor string, err error) {
	login := a.Login(ctx)
	if login.socketUser != "" {
		if change.GetRights() == kvdpb.AccessState_RIGHTS_ON {
			return "", apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
				"authentication cannot be enabled through the admin socket, to prevent a lockout: use --endpoints HOST:PORT with an "+
					"administrator's token or certificate")
		}
		return "the socket (" + login.socketUser + ")", nil
	}
	if change.GetQuota() != nil { // a quota grants no access
		caller := a.Caller(ctx)
		return caller.Name(), cmp.Or(caller.RequireOperate().Err(), caller.checkNotDemoted())
	}

	rules, err := a.rules.CurrentRules(ctx)
	if err != nil {
		return "", err
	}
	caller := login.identify(rules)
	tls, isTLS := change.What.(*kvdpb.AccessChange_Tls)
	switch {
	case rules.AuthMode() == kvdpb.AccessState_RIGHTS_ON:
		if err := caller.RequireAdmin().Err(); err != nil {
			return "", err
		}
	case grantsNoAccess(change, rules):
		return cmp.Or(caller.Name(), access.Anonymous), nil
	case isTLS && !rules.HasAdministrator(): // there may be no users yet
		if tls.Tls != kvdpb.AccessState_TLS_REQUIRE && !login.hasCertificate() {
			return "", apierr.Errorf(kvdpb.Reason_REASON_DENIED,
				"without TLS, anyone who can reach the nodes could impersonate one: connect with a certificate from this cluster "+
					"(--tls-dir), or use a node's admin socket: `kvctl --endpoints unix:DATA_DIR/admin.sock`")
		}
		return cmp.Or(caller.Name(), login.certificateIdentity.String()), nil
	case caller.loginErr != nil:
		return "", caller.loginErr
	case !caller.user.HasClusterGrant(kvdpb.Grant_KIND_ADMIN):
		return "", apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s may not change users or permissions, even while authentication is "+
			"disabled: authenticate as an administrator, or use a node's admin socket: `kvctl --endpoints unix:DATA_DIR/admin.sock`",
			caller.user.Name)
	}

	if err := a.checkChangeIsSafe(change, caller, rules); err != nil {
		return "", err
	}

	if caller.Credential() == "" {
		return caller.Name(), nil
	}
	return caller.Name() + " by " + caller.Credential(), nil
}

// grantsNoAccess reports whether a change leaves the users of a cluster without authentication alone.
func grantsNoAccess(change *kvdpb.AccessChange, rules *access.Rules) bool {
	switch c := change.What.(type) {
	case *kvdpb.AccessChange_ReadOnly, *kvdpb.AccessChange_Demote, *kvdpb.AccessChange_Standby, *kvdpb.AccessChange_Sync,
		*kvdpb.AccessChange_Switchover:
		return true
	case *kvdpb.AccessChange_Restore:
		return !rules.AwaitingRestore() && !c.Restore.AffectsUsers()
	case *kvdpb.AccessChange_CompleteRestore:
		return !rules.AwaitingRestore()
	}
	return false
}

// checkChangeIsSafe rejects an administrator's change if it would lock the caller out, or if it edits the users of a
// demoted cluster, that is, one whose standby has taken over.
func (a *Authenticator) checkChangeIsSafe(change *kvdpb.AccessChange, caller *Caller, rules *access.Rules) error {
	if rules.Demoted() && changesUsers(change) {
		return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
			"%s, or change this one alone through a node's admin socket: `kvctl --endpoints unix:DATA_DIR/admin.sock`", demotedReason)
	}

	if next := change.GetReplace(); next != nil {
		nextRules := access.NewRules(access.NewRecords(0 /* revision */, next))
		if !caller.login.identify(nextRules).HasClusterGrant(kvdpb.Grant_KIND_ADMIN) {
			return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
				"the new users would lock out %s: use credentials that belong to an administrator in both clusters", caller.Name())
		}
	}

	if change.GetRestore().GetMerge() && !a.remainsAdministrator(caller, change, rules) {
		return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
			"the users and roles of the backup would lock out %s: use the token of a user with the built-in role admin", caller.Name())
	}

	if change.GetRights() == kvdpb.AccessState_RIGHTS_ON && caller.Credential() == "" {
		return apierr.Errorf(kvdpb.Reason_REASON_REFUSED,
			"to prevent a lockout, only an administrator can enable authentication: use an administrator's token or certificate")
	}
	return nil
}

// remainsAdministrator reports whether a change leaves the caller an administrator. An invalid change does, because the meta shard
// rejects it.
func (a *Authenticator) remainsAdministrator(caller *Caller, change *kvdpb.AccessChange, rules *access.Rules) bool {
	writes, _, err := access.PrepareChange(rules.Records(), change, a.now())
	if err != nil {
		return true
	}
	next, err := rules.Records().Apply(rules.Revision()+1, writes)
	return err != nil || caller.login.identify(access.NewRules(next)).HasClusterGrant(kvdpb.Grant_KIND_ADMIN)
}

// changesUsers reports whether a change edits a single user, role or token. A mirror replaces them all instead.
func changesUsers(change *kvdpb.AccessChange) bool {
	switch change.What.(type) {
	case *kvdpb.AccessChange_Role, *kvdpb.AccessChange_DeleteRole, *kvdpb.AccessChange_User, *kvdpb.AccessChange_DeleteUser,
		*kvdpb.AccessChange_AddToken, *kvdpb.AccessChange_RevokeToken:
		return true
	}
	return false
}
