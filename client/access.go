package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Permission is a permission granted by a role.
type Permission struct {
	// Kind is the type of permission. For a prefix of keys and locks it is read, write, create, lock or audit; audit
	// records all requests by the role's users for these keys in the audit log. The cluster-wide kinds are view,
	// operate, admin and backup.
	Kind   string
	Prefix string
	Exact  bool // only for the key that is equal to Prefix
}

// String formats the permission, for example as "read shop/", "write =shop/open" or "admin".
func (r Permission) String() string { return r.grant().DisplayText() }

func (r Permission) grant() *kvdpb.Grant {
	return &kvdpb.Grant{Kind: grantKindOf(r.Kind), Prefix: []byte(r.Prefix), Exact: r.Exact}
}

// grantKindOf returns the kind with the given name. For an unknown name it returns KIND_UNSPECIFIED, which nodes reject.
func grantKindOf(name string) kvdpb.Grant_Kind {
	return kvdpb.Grant_Kind(kvdpb.Grant_Kind_value["KIND_"+strings.ToUpper(name)])
}

// OnKeys reports whether the permission applies to keys or locks rather than to the whole cluster.
func (r Permission) OnKeys() bool { return grantKindOf(r.Kind).AppliesToKeys() }

// Known reports whether Kind is valid.
func (r Permission) Known() bool { return grantKindOf(r.Kind) != kvdpb.Grant_KIND_UNSPECIFIED }

func permissionsOf(grants []*kvdpb.Grant) []Permission {
	permissions := make([]Permission, len(grants))
	for i, g := range grants {
		permissions[i] = Permission{Kind: g.Kind.DisplayName(), Prefix: string(g.Prefix), Exact: g.Exact}
	}
	return permissions
}

func grantsOf(permissions []Permission) []*kvdpb.Grant {
	grants := make([]*kvdpb.Grant, len(permissions))
	for i, r := range permissions {
		grants[i] = r.grant()
	}
	return grants
}

// Identity describes the identity of this client.
type Identity struct {
	User       string // "anonymous" if unauthenticated
	Credential string // "token ID", "certificate", "socket", or empty
	Roles      []string
	Rights     []Permission // the permissions from all roles
	Mode       AccessMode
	Node       string // the node that responded
	TLS        bool   // whether the connection uses TLS
	ReadOnly   bool   // only administrators may write, or only mirrors unless Mode is AccessOn
	Demoted    bool   // ReadOnly applies to administrators too, except for mirrors
	Standby    bool   // the cluster follows another one, and only mirrors may write

	AwaitingRestore bool // the cluster is closed to clients until it has been restored
}

// AccessMode specifies whether nodes enforce permissions.
type AccessMode string

// Access modes.
const (
	AccessOff     AccessMode = "off"     // nodes allow everything
	AccessObserve AccessMode = "observe" // nodes allow everything, but count what they would deny
	AccessOn      AccessMode = "on"
)

const permissionsPrefix = "RIGHTS_"

func modeOf(r kvdpb.AccessState_Rights) AccessMode {
	return AccessMode(strings.ToLower(strings.TrimPrefix(r.String(), permissionsPrefix)))
}

// Access contains the users, roles and authentication settings of a cluster.
type Access struct {
	Mode       AccessMode
	RequireTLS bool // nodes reject connections without TLS
	ReadOnly   bool // only administrators may write
	Roles      []Role
	Users      []User
	Tokens     []UserToken // oldest first
}

// Role is a set of permissions. Every cluster also has the built-in roles admin, operate, view and backup.
type Role struct {
	Name   string
	Rights []Permission
}

// User is an identity that clients can authenticate as.
type User struct {
	Name  string
	Roles []string
	// Certificates lists the names that identify the user in certificates from external CAs: cn:NAME, dns:HOST or
	// spiffe://PATH.
	Certificates []string
	// CertificatesSince, if not zero, revokes all certificates issued before this time.
	CertificatesSince time.Time
	Disabled          bool
}

// UserToken describes an authentication token. It does not include the secret.
type UserToken struct {
	ID      string
	User    string
	Note    string
	Created time.Time
	Ends    time.Time // expiry time; zero if the token never expires
}

// Caller is a client that has sent requests without TLS or without the required permissions in the last hour.
type Caller struct {
	Node      string
	User      string
	Addr      string // without the port
	Version   string // version that the client reports
	Plaintext bool
	Refused   uint64 // number of requests that were denied, or would be with AccessOn
	Example   string // the last of these requests
	Last      time.Time
}

// Callers is the result of Admin.NoncompliantClients.
type Callers struct {
	All    []Caller
	Silent []string // nodes that did not respond
	// Since is the start of the period that the list covers: one hour ago, or later if a node has restarted. The list
	// omits the clients of Silent nodes.
	Since time.Time
}

// WhoAmI returns the identity of this client. Errors: ErrUnavailable and ErrClosed.
func (a *Admin) WhoAmI(ctx context.Context) (Identity, error) {
	var resp *kvdpb.WhoAmIResponse
	err := a.callAccess(ctx, "who am I", cluster.ReadOnly,
		func(ctx context.Context, cl kvdpb.AccessClient, h *kvdpb.Header) (_ *kvdpb.ResponseHeader, err error) {
			resp, err = cl.WhoAmI(ctx, &kvdpb.WhoAmIRequest{Header: h})
			return resp.GetHeader(), err
		})
	if err != nil {
		return Identity{}, err
	}

	return Identity{
		User:            resp.User,
		Credential:      resp.Credential,
		Roles:           resp.Roles,
		Rights:          permissionsOf(resp.Grants),
		Mode:            modeOf(resp.Rights),
		Node:            resp.Node,
		TLS:             resp.Tls,
		ReadOnly:        resp.ReadOnly,
		Demoted:         resp.Demoted,
		Standby:         resp.Standby,
		AwaitingRestore: resp.AwaitingRestore,
	}, nil
}

// AccessControl returns all users, roles and tokens. It requires the admin permission. It returns the same errors as WhoAmI.
func (a *Admin) AccessControl(ctx context.Context) (Access, error) {
	var resp *kvdpb.GetAccessResponse
	err := a.callAccess(ctx, "read permissions", cluster.ReadOnly,
		func(ctx context.Context, cl kvdpb.AccessClient, h *kvdpb.Header) (_ *kvdpb.ResponseHeader, err error) {
			resp, err = cl.GetAccess(ctx, &kvdpb.GetAccessRequest{Header: h})
			return resp.GetHeader(), err
		})
	if err != nil {
		return Access{}, err
	}

	access := Access{
		Mode:       modeOf(resp.State.GetRights()),
		RequireTLS: resp.State.GetTls() == kvdpb.AccessState_TLS_REQUIRE,
		ReadOnly:   resp.State.GetReadOnly(),
	}
	for _, r := range resp.Roles {
		access.Roles = append(access.Roles, Role{Name: r.Name, Rights: permissionsOf(r.Grants)})
	}
	for _, u := range resp.Users {
		access.Users = append(access.Users, User{
			Name:              u.Name,
			Roles:             u.Roles,
			Certificates:      u.Certificates,
			CertificatesSince: timeFromMillis(u.CertificatesSinceMs),
			Disabled:          u.Disabled,
		})
	}
	for _, t := range resp.Tokens {
		access.Tokens = append(access.Tokens, UserToken{
			ID:      t.Id,
			User:    t.User,
			Note:    t.Note,
			Created: timeFromMillis(t.CreatedMs),
			Ends:    timeFromMillis(t.EndsMs),
		})
	}
	slices.SortStableFunc(access.Tokens, func(a, b UserToken) int { return a.Created.Compare(b.Created) })

	return access, nil
}

// NoncompliantClients returns the clients that lack TLS or the required permissions. It queries all nodes, or only the local node
// if the only endpoint is an admin socket. It returns the same errors as WhoAmI.
func (a *Admin) NoncompliantClients(ctx context.Context) (Callers, error) {
	var mu sync.Mutex // guards found
	var found Callers
	unreachable, err := a.client.cluster.QueryAllAccess(ctx, func(ctx context.Context, cl kvdpb.AccessClient) error {
		resp, err := cl.GetCallers(ctx, &kvdpb.GetCallersRequest{Header: a.client.cluster.Header(0)})

		mu.Lock()
		defer mu.Unlock()
		for _, caller := range resp.GetCallers() {
			found.All = append(found.All, Caller{
				Node:      resp.Node,
				User:      caller.User,
				Addr:      caller.Address,
				Version:   caller.Version,
				Plaintext: caller.Plaintext,
				Refused:   caller.Refused,
				Example:   caller.Example,
				Last:      timeFromMillis(caller.LastMs),
			})
		}
		if since := timeFromMillis(resp.GetSinceMs()); since.After(found.Since) {
			found.Since = since
		}
		return err
	})
	if err != nil {
		return Callers{}, &Error{Op: "read callers", Err: err}
	}

	found.Silent = unreachable
	slices.SortFunc(found.All, func(a, b Caller) int { return b.Last.Compare(a.Last) })
	return found, nil
}

// callAccess makes an RPC of the Access service.
func (a *Admin) callAccess(
	ctx context.Context, op string, kind cluster.ChangeKind,
	rpc func(context.Context, kvdpb.AccessClient, *kvdpb.Header) (*kvdpb.ResponseHeader, error),
) error {
	err := a.client.cluster.QueryAccess(ctx, kind, func(ctx context.Context, cl kvdpb.AccessClient) error {
		header, err := rpc(ctx, cl, a.client.cluster.Header(0))
		a.client.cluster.ObserveHeader(header)
		return err
	})

	switch {
	case err == nil:
		return nil
	case errors.Is(err, cluster.ErrMaybeExecuted):
		err = fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
	return &Error{Op: op, Err: err}
}
