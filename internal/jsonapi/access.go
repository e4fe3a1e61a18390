package jsonapi

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// User is a user, as kvctl user prints it.
type User struct {
	User              string   `json:"user"`
	Roles             []string `json:"roles"`
	Certificates      []string `json:"certificates"`       // additional certificate names that map to the user
	CertificatesSince *string  `json:"certificates_since"` // older certificates are rejected; null accepts all
	Disabled          bool     `json:"disabled"`
	Tokens            []Token  `json:"tokens"`
}

// NewUser converts a user, including the elements of tokens that belong to it.
func NewUser(u client.User, tokens []client.UserToken) User {
	return User{
		User:              u.Name,
		Roles:             append([]string{}, u.Roles...),
		Certificates:      append([]string{}, u.Certificates...),
		CertificatesSince: TimeOrNil(u.CertificatesSince),
		Disabled:          u.Disabled,
		Tokens:            NewTokens(TokensOf(tokens, u.Name)),
	}
}

// Token is a token without its secret.
type Token struct {
	ID      string  `json:"id"`
	User    string  `json:"user"`
	Note    string  `json:"note"`
	Created *string `json:"created"`
	Expires *string `json:"expires"` // null if it never expires
}

// NewTokens converts tokens.
func NewTokens(tokens []client.UserToken) []Token {
	out := make([]Token, len(tokens))
	for i, t := range tokens {
		out[i] = Token{
			ID:      t.ID,
			User:    t.User,
			Note:    t.Note,
			Created: TimeOrNil(t.Created),
			Expires: TimeOrNil(t.Ends),
		}
	}
	return out
}

// TokensOf returns the tokens of a user.
func TokensOf(tokens []client.UserToken, user string) (owned []client.UserToken) {
	for _, t := range tokens {
		if t.User == user {
			owned = append(owned, t)
		}
	}
	return owned
}

// Role is a role, as kvctl role prints it.
type Role struct {
	Role   string   `json:"role"`
	Rights []string `json:"rights"`
	Users  []string `json:"users"`
}

// NewRole returns a role with the users that have it.
func NewRole(r client.Role, users []client.User) Role {
	out := Role{Role: r.Name, Rights: FormatPermissions(r.Rights), Users: []string{}}
	for _, u := range users {
		if slices.Contains(u.Roles, r.Name) {
			out.Users = append(out.Users, u.Name)
		}
	}
	return out
}

// AllRoles returns the roles of a cluster, including the built-in ones.
func AllRoles(access client.Access) []client.Role {
	roles := slices.Clone(access.Roles)
	for _, name := range []string{"admin", "backup", "operate", "view"} {
		roles = append(roles, client.Role{Name: name, Rights: []client.Permission{{Kind: name}}})
	}
	return roles
}

// Caller is a client that has sent requests to a node.
type Caller struct {
	Node          string  `json:"node"`
	User          string  `json:"user"`
	Addr          string  `json:"address"`
	Version       string  `json:"version"`
	TLS           bool    `json:"tls"`
	RejectedCalls uint64  `json:"refused"`
	Example       string  `json:"example"`
	LastCall      *string `json:"last"`
}

// NewCallers converts callers.
func NewCallers(callers []client.Caller) []Caller {
	out := make([]Caller, len(callers))
	for i, c := range callers {
		out[i] = Caller{
			Node:          c.Node,
			User:          c.User,
			Addr:          c.Addr,
			Version:       c.Version,
			TLS:           !c.Plaintext,
			RejectedCalls: c.Refused,
			Example:       c.Example,
			LastCall:      TimeOrNil(c.Last),
		}
	}
	return out
}

// TimeOrNil returns a time for JSON, or nil for the zero time.
func TimeOrNil(t time.Time) *string {
	if t.IsZero() {
		return nil
	}
	return new(t.UTC().Format(time.RFC3339))
}

// FormatPermissions formats permissions as strings such as "read shop/".
func FormatPermissions(permissions []client.Permission) []string {
	texts := make([]string, len(permissions))
	for i, r := range permissions {
		texts[i] = r.String()
	}
	return texts
}

// Login describes the user that a node has authenticated the caller as, and that user's permissions.
type Login struct {
	User       string   `json:"user"`
	Credential string   `json:"credential"`
	Roles      []string `json:"roles"`
	Rights     []string `json:"rights"`
	Mode       string   `json:"mode"` // "off", "observe" or "on"; only "on" denies requests
	Node       string   `json:"node"`
	TLS        bool     `json:"tls"`
	// ReadOnly is set if the cluster denies the caller's writes regardless of its permissions, as a standby does.
	ReadOnly bool `json:"read_only,omitempty"`
}

// NewLogin converts the caller's identity.
func NewLogin(me client.Identity) Login {
	isAdmin := me.Mode == client.AccessOn && slices.Contains(me.Rights, client.Permission{Kind: "admin"})
	return Login{
		User:       me.User,
		Credential: me.Credential,
		Roles:      append([]string{}, me.Roles...),
		Rights:     FormatPermissions(me.Rights),
		Mode:       string(me.Mode),
		Node:       me.Node,
		TLS:        me.TLS,
		ReadOnly:   me.Standby || me.Demoted || (me.ReadOnly && !isAdmin),
	}
}

// Access lists a cluster's users and roles.
type Access struct {
	Mode       string `json:"mode"`
	RequireTLS bool   `json:"require_tls"`
	Users      []User `json:"users"`
	Roles      []Role `json:"roles"`
}

// NewAccess converts all users with their tokens, and all roles.
func NewAccess(access client.Access) Access {
	out := Access{
		Mode:       string(access.Mode),
		RequireTLS: access.RequireTLS,
		Users:      []User{},
		Roles:      []Role{},
	}
	for _, u := range access.Users {
		out.Users = append(out.Users, NewUser(u, access.Tokens))
	}
	for _, r := range AllRoles(access) {
		out.Roles = append(out.Roles, NewRole(r, access.Users))
	}
	return out
}
