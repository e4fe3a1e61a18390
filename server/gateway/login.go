package gateway

import (
	"context"

	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Credentials are what a caller presents.
type Credentials struct {
	Token       string       // empty if the caller sent no token
	Certificate grpctls.Info // IssuedAt is zero without a certificate
	Addr        string       // HOST:PORT of the caller
}

// Login identifies a caller to the pool. Callers with equal logins share a client and its streams to the nodes.
type Login struct {
	Token string
	User  string // the client certificate's user
	// Host is the caller's host, used for the audit log and for per-host fair shares. It is empty if the other nodes would not
	// trust this node to forward it.
	Host string
	// MaintainsStandby is set for the node's own requests that keep ZooKeeper sessions, which a standby has to accept.
	MaintainsStandby bool
}

// WithoutHost returns the credentials of the login.
func (l Login) WithoutHost() Login { return Login{Token: l.Token, User: l.User} }

// ResolveLogin returns the login for a caller's credentials: its token, or else the user of its certificate. The nodes
// check tokens, not this function.
//
// While authentication is disabled, credentials are ignored and callers differ only by host.
// Errors: ErrNotMember, ErrUnknownCertificate, ErrPermissionsUnavailable.
func ResolveLogin(ctx context.Context, node Node, creds Credentials) (Login, error) {
	if node == nil {
		return Login{}, nil
	}

	// Check membership first: a node that has not loaded the permissions reports that authentication is disabled.
	if err := CheckMember(node); err != nil {
		return Login{}, err
	}
	if node.Rights() == kvdpb.AccessState_RIGHTS_OFF {
		return Login{Host: share.HostOf(creds.Addr)}, nil
	}

	login := Login{Token: creds.Token}
	if node.Vouches() {
		login.Host = share.HostOf(creds.Addr)
	}
	if login.Token != "" || creds.Certificate.IssuedAt.IsZero() {
		return login, nil
	}

	var err error
	login.User, err = node.UserOf(ctx, creds.Certificate)
	if err != nil {
		return Login{}, ErrPermissionsUnavailable
	}
	if login.User == "" && node.Rights() == kvdpb.AccessState_RIGHTS_ON {
		return Login{}, ErrUnknownCertificate
	}
	return login, nil
}

// Recheck returns an error if the caller's certificate no longer belongs to the login's user. Streams call it before
// each response. Tokens and disabled users need no such check: the nodes end their streams themselves.
func (l Login) Recheck(ctx context.Context, node Node, creds Credentials) error {
	if l.User == "" || node.Rights() != kvdpb.AccessState_RIGHTS_ON {
		return nil
	}
	current, err := ResolveLogin(ctx, node, creds)
	if err == nil && current.User != l.User {
		err = ErrUnknownCertificate
	}
	return err
}
