package client

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// RoleChange creates a role or changes its permissions.
type RoleChange struct {
	Name          string
	Grant, Revoke []Permission
	// RawPrefixes allows grants on prefixes that are empty, or end in a letter, a digit or *. Otherwise they fail with ErrInvalid,
	// because tenant1 also matches tenant10/, and * is no wildcard.
	RawPrefixes bool
}

// UserChange changes or creates a user.
type UserChange struct {
	Name                                string
	Create                              bool // true: the user must not exist yet; false: it must exist
	AddRoles, RemoveRoles               []string
	AddCertificates, RemoveCertificates []string // see User
	Disabled                            *bool
	RefuseOldCertificates               bool      // reject certificates that were issued before now
	Token                               *NewToken // also create a token for the user; may be nil
}

// NewToken describes a token to create.
type NewToken struct {
	Note string
	Ends time.Time // expiry time; zero if the token never expires
}

// AccessChanged is the result of an access control change.
type AccessChanged struct {
	Token, TokenID string   // the new token and its id; the token cannot be read again later
	Notes          []string // remarks for the operator
	Nodes          []string // nodes that already apply the change
	Late           []LaggingNode
}

// LaggingNode is a node that has not applied a change yet.
type LaggingNode struct {
	Node string
	Why  string
	// Shards lists the shards for which the node may enforce the old permissions while it is partitioned from the
	// others.
	Shards []uint32
}

// The methods below change users, roles, tokens and access settings. They require the admin permission, or the socket in a
// node's data directory as the endpoint. They return once all reachable nodes have applied the change. The result lists
// the nodes that have not applied it yet.
//
// Errors:
//   - ErrOutcomeUnknown: nodes have stopped responding, and the change may have been made
//   - ErrRefused, with the reason in the message
//   - all errors of WhoAmI
//
// After any error other than ErrOutcomeUnknown, nothing has changed. Most changes are retried on other nodes if one does
// not respond. Those that create a token fail instead, because the token is lost with the response.

// UpdateRole creates a role or changes its permissions.
func (a *Admin) UpdateRole(ctx context.Context, change RoleChange) (AccessChanged, error) {
	op := "change role " + change.Name
	grants := grantsOf(change.Grant)
	for _, g := range grants {
		if err := g.CheckPrefix(); err != nil && !change.RawPrefixes {
			return AccessChanged{}, rawPrefixError(op, err, "RawPrefixes")
		}
	}

	return a.changeAccess(ctx, op, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{
		Name:   change.Name,
		Grant:  grants,
		Revoke: grantsOf(change.Revoke),
	}}})
}

// rawPrefixError completes an error of kvdpb.CheckPrefix with the field that allows the prefix.
func rawPrefixError(op string, cause error, field string) error {
	message := fmt.Sprintf("%v; if that is intended, set %s (kvctl: --raw-prefix)", cause, field)
	return &Error{Op: op, Err: &explainedError{Kind: ErrInvalid, Message: message}}
}

// DeleteRole deletes a role and revokes it from its users.
func (a *Admin) DeleteRole(ctx context.Context, name string) (AccessChanged, error) {
	return a.changeAccess(ctx, "delete role "+name, &kvdpb.AccessChange{What: &kvdpb.AccessChange_DeleteRole{DeleteRole: name}})
}

// UpdateUser changes or creates a user.
func (a *Admin) UpdateUser(ctx context.Context, change UserChange) (AccessChanged, error) {
	return a.changeAccess(ctx, "change user "+change.Name, &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{
		Name:                  change.Name,
		Create:                change.Create,
		AddRoles:              change.AddRoles,
		RemoveRoles:           change.RemoveRoles,
		AddCertificates:       change.AddCertificates,
		RemoveCertificates:    change.RemoveCertificates,
		Disabled:              change.Disabled,
		RefuseOldCertificates: change.RefuseOldCertificates,
		Token:                 change.Token.toProto(change.Name),
	}}})
}

// DeleteUser deletes a user and all of the user's tokens. A new user with the same name inherits nothing.
func (a *Admin) DeleteUser(ctx context.Context, name string) (AccessChanged, error) {
	return a.changeAccess(ctx, "delete user "+name, &kvdpb.AccessChange{What: &kvdpb.AccessChange_DeleteUser{DeleteUser: name}})
}

// CreateToken creates another token for a user.
func (a *Admin) CreateToken(ctx context.Context, user string, t NewToken) (AccessChanged, error) {
	return a.changeAccess(ctx, "add token", &kvdpb.AccessChange{What: &kvdpb.AccessChange_AddToken{AddToken: t.toProto(user)}})
}

// RevokeToken revokes the token with the given id.
func (a *Admin) RevokeToken(ctx context.Context, id string) (AccessChanged, error) {
	return a.changeAccess(ctx, "revoke token", &kvdpb.AccessChange{What: &kvdpb.AccessChange_RevokeToken{RevokeToken: id}})
}

// SetAccessMode enables or disables authentication. To prevent a lockout, only an administrator who is authenticated by
// token or certificate can enable it.
func (a *Admin) SetAccessMode(ctx context.Context, mode AccessMode) (AccessChanged, error) {
	enumValue, ok := kvdpb.AccessState_Rights_value[permissionsPrefix+strings.ToUpper(string(mode))]
	if !ok {
		return AccessChanged{}, &Error{Op: "set authentication mode",
			Err: &explainedError{Kind: ErrInvalid, Message: "the mode must be AccessOff, AccessObserve or AccessOn"}}
	}

	modeChange := &kvdpb.AccessChange_Rights{Rights: kvdpb.AccessState_Rights(enumValue)}
	return a.changeAccess(ctx, "set authentication to "+string(mode), &kvdpb.AccessChange{What: modeChange})
}

// RequireTLS sets whether nodes reject plaintext connections.
func (a *Admin) RequireTLS(ctx context.Context, require bool) (AccessChanged, error) {
	op, tls := "allow plaintext", kvdpb.AccessState_TLS_ALLOW
	if require {
		op, tls = "require TLS", kvdpb.AccessState_TLS_REQUIRE
	}
	return a.changeAccess(ctx, op, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Tls{Tls: tls}})
}

// SetReadOnly sets whether only administrators may write and acquire locks. Without AccessOn, that denies all clients except
// mirrors. If the result lists no late nodes, all in-flight writes by other users have completed.
func (a *Admin) SetReadOnly(ctx context.Context, readOnly bool) (AccessChanged, error) {
	op := "make the cluster writable"
	if readOnly {
		op = "make the cluster read-only"
	}
	return a.changeAccess(ctx, op, &kvdpb.AccessChange{What: &kvdpb.AccessChange_ReadOnly{ReadOnly: readOnly}})
}

func (t *NewToken) toProto(user string) *kvdpb.Token {
	if t == nil {
		return nil
	}
	pb := &kvdpb.Token{User: user, Note: t.Note}
	if !t.Ends.IsZero() {
		pb.EndsMs = uint64(max(t.Ends.UnixMilli(), 1)) // 0 would never expire
	}
	return pb
}

func (a *Admin) changeAccess(ctx context.Context, op string, change *kvdpb.AccessChange) (AccessChanged, error) {
	// A token is lost with its response, so a change that creates one is not retried.
	kind := cluster.RepeatableChange
	if change.GetAddToken() != nil || change.GetUser().GetToken() != nil {
		kind = cluster.OneTimeChange
	}
	change.Id = rand.Uint64() | 1 // never zero

	var resp *kvdpb.ChangeAccessResponse
	err := a.callAccess(ctx, op, kind,
		func(ctx context.Context, cl kvdpb.AccessClient, h *kvdpb.Header) (_ *kvdpb.ResponseHeader, err error) {
			resp, err = cl.ChangeAccess(ctx, &kvdpb.ChangeAccessRequest{Header: h, Change: change})
			return resp.GetHeader(), err
		})
	if err != nil {
		return AccessChanged{}, err
	}

	result := AccessChanged{
		Token:   resp.Token,
		TokenID: resp.TokenId,
		Notes:   resp.Notes,
		Nodes:   resp.Nodes,
	}
	for _, l := range resp.Late {
		result.Late = append(result.Late, LaggingNode{Node: l.Node, Why: l.Why, Shards: l.Shards})
	}
	return result, nil
}

// BackupAccess returns all users, roles and token hashes as JSON, for RestoreAccess. It requires the backup permission.
// It returns the same errors as WhoAmI.
func (a *Admin) BackupAccess(ctx context.Context) ([]byte, error) {
	var records *kvdpb.AccessRecords
	err := a.callAccess(ctx, "back up permissions", cluster.ReadOnly,
		func(ctx context.Context, cl kvdpb.AccessClient, h *kvdpb.Header) (_ *kvdpb.ResponseHeader, err error) {
			records, err = cl.GetAccessRecords(ctx, &kvdpb.GetAccessRecordsRequest{Header: h})
			return nil, err
		})
	if err != nil {
		return nil, err
	}
	return protojson.Marshal(records)
}

// RestoreAccess restores the result of BackupAccess into a cluster that has no users, which makes the old tokens and
// certificates valid again. It requires the admin permission or a node's admin socket. It returns the same errors as
// UpdateRole.
func (a *Admin) RestoreAccess(ctx context.Context, backup []byte) (AccessChanged, error) {
	records := new(kvdpb.AccessRecords)
	if err := protojson.Unmarshal(backup, records); err != nil {
		return AccessChanged{}, &Error{Op: "restore permissions",
			Err: &explainedError{Kind: ErrInvalid, Message: fmt.Sprintf("not a backup of users and roles: %v", err)}}
	}
	return a.changeAccess(ctx, "restore permissions", &kvdpb.AccessChange{What: &kvdpb.AccessChange_Restore{Restore: records}})
}
