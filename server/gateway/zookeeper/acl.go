package zookeeper

import (
	"context"
	"crypto/sha1" //nolint:gosec // ZooKeeper's clients compute the same hashes
	"crypto/tls"
	"encoding/base64"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// A request must pass two independent checks: the cluster's permissions on the znode's key, and ZooKeeper's own ACL, which
// is stored in the znode and enforced by this gateway. ACL entries are matched against the connection's identities:
//
//	scheme   id                 source
//	ip       10.0.0.7           the client's address
//	digest   alice:certificate  a client certificate of the cluster user alice
//	digest   alice:HASH         an auth request with "alice:PASSWORD"
//
// Unless authentication is disabled, a password that is a kvd token of alice also becomes the connection's credential for
// the cluster's permissions. If permissions are enforced, any other password is rejected.
//
// The entry world:anyone matches every connection.

const (
	// maxACLEntries bounds an ACL, which is searched for each event.
	maxACLEntries = 1000
	// maxIdentities and maxCredentialBytes bound the logins of a connection.
	maxIdentities      = 100
	maxCredentialBytes = 4096
)

// aclEntry grants permissions to the callers whose identity matches scheme and id.
type aclEntry struct {
	permissions int32
	scheme, id  string
}

// sizeOfACL returns the memory that an ACL takes.
func sizeOfACL(acl []aclEntry) (size int) {
	const entryBytes = 40 // an aclEntry without its string data
	for _, a := range acl {
		size += entryBytes + len(a.scheme) + len(a.id)
	}
	return size
}

// identity is a principal that ACL entries are matched against. A connection can have several.
type identity struct {
	scheme, id string
	// isUser is set if the cluster has authenticated the caller as this user. ACL entries are then matched by user name alone:
	// their password hash is the hash of a kvd token, and rotating the token must not lock the user out.
	isUser bool
}

func (i identity) matches(a aclEntry) bool {
	switch {
	case a.scheme != i.scheme:
		return false
	case i.isUser:
		return userOf(a.id) == userOf(i.id)
	case a.scheme == "ip":
		ip, err := netip.ParseAddr(i.id)
		network, valid := parseNetwork(a.id)
		return err == nil && valid && network.Contains(ip.Unmap().WithZone(""))
	}
	return a.id == i.id
}

// userOf returns the user name in a digest id, which has the form USER:HASH.
func userOf(id string) string {
	user, _, _ := strings.Cut(id, ":")
	return user
}

// parseNetwork parses the id of an ACL with the scheme ip: an address, or a network such as 10.0.0.0/8.
func parseNetwork(id string) (network netip.Prefix, ok bool) {
	if ip, err := netip.ParseAddr(id); err == nil {
		return netip.PrefixFrom(ip, ip.BitLen()), true
	}
	network, err := netip.ParsePrefix(id)
	return network, err == nil
}

// hasPermission reports whether an ACL grants the connection any of the given permission bits. A nil conn stands for the
// gateway itself, which has all permissions.
func (c *conn) hasPermission(acl []aclEntry, permissions int32) bool {
	if c == nil || len(acl) == 0 {
		return true
	}
	return slices.ContainsFunc(acl, func(a aclEntry) bool {
		if a.permissions&permissions == 0 {
			return false
		}
		if a.scheme == "world" && a.id == "anyone" {
			return true
		}
		return slices.ContainsFunc(c.identities, func(i identity) bool { return i.matches(a) })
	})
}

// mayReadNode reports whether both the cluster's permissions and the znode's ACL let the connection read a znode.
func (c *conn) mayReadNode(path string, acl []aclEntry) bool {
	return c.mayRead(c.server.prefix+nodeKey(path)) && c.hasPermission(acl, permRead)
}

// hidePasswords returns an ACL without the hashes of passwords.
func hidePasswords(acl []aclEntry) []aclEntry {
	hidden := slices.Clone(acl)
	for i := range hidden {
		if hidden[i].scheme == "digest" {
			hidden[i].id = userOf(hidden[i].id) + ":x"
		}
	}
	return hidden
}

// resolveACL returns an ACL as it is stored: without duplicates, and with the connection's own identities in place of
// the scheme "auth". It returns false if the ACL is invalid.
func (c *conn) resolveACL(acl []aclEntry) (resolved []aclEntry, ok bool) {
	if len(acl) > maxACLEntries {
		return nil, false
	}

	for _, a := range acl {
		_, isNetwork := parseNetwork(a.id)
		switch {
		case a.scheme == "auth":
			before := len(resolved)
			for _, i := range c.identities {
				if i.scheme != "ip" {
					resolved = append(resolved, aclEntry{a.permissions, i.scheme, i.id})
				}
			}
			if len(resolved) == before || len(resolved) > maxACLEntries {
				return nil, false
			}

		case a.scheme == "world" && a.id == "anyone",
			a.scheme == "digest" && strings.Count(a.id, ":") == 1,
			a.scheme == "ip" && isNetwork:
			if !slices.Contains(resolved, a) {
				resolved = append(resolved, a)
			}

		default:
			return nil, false
		}
	}

	return resolved, len(resolved) > 0 && len(resolved) <= maxACLEntries
}

// certificateOf returns the client's certificate, if any, and whether the connection uses TLS.
func certificateOf(nc net.Conn) (info grpctls.Info, secured bool) {
	tlsConn, ok := nc.(*tls.Conn)
	if !ok || len(tlsConn.ConnectionState().PeerCertificates) == 0 {
		return info, ok
	}
	cert := tlsConn.ConnectionState().PeerCertificates[0]
	peer, _ := secure.IdentityOf(cert) // the handshake has already checked the identity
	return grpctls.Info{Peer: peer, IssuedAt: cert.NotBefore}, true
}

// loginByCertificate identifies the caller before its first call. It fails if the certificate belongs to no user.
func (c *conn) loginByCertificate(ctx context.Context) error {
	c.credentials.Addr = c.netConn.RemoteAddr().String()
	c.credentials.Certificate, c.overTLS = certificateOf(c.netConn)
	c.identities = []identity{{scheme: "ip", id: c.host}}
	login, err := gateway.ResolveLogin(ctx, c.server.cfg.Node, c.credentials)
	if login.User != "" {
		c.certificateUser = login.User
		c.identities = append(c.identities, identity{scheme: "digest", id: login.User + ":certificate", isUser: true})
	}
	c.applyCredentials()
	return err
}

// recheckCertificate closes a connection that has added a token, if its certificate is no longer valid. The cluster checks only
// the token then, but ACLs would still match the certificate's user.
func (c *conn) recheckCertificate() {
	if c.credentials.Token == "" {
		return
	}
	login := gateway.Login{User: c.certificateUser}
	if err := login.Recheck(c.ctx, c.server.cfg.Node, gateway.Credentials{Certificate: c.credentials.Certificate}); err != nil {
		c.closeWithReason("authentication failed", "error", err)
	}
}

// applyCredentials rebuilds the read authorizer and the read auditor from the connection's current credentials.
func (c *conn) applyCredentials() {
	node := c.server.cfg.Node
	creds := c.credentials
	c.mayRead = node.KeyReader(creds.Token, creds.Addr, creds.Certificate)
	c.recordRead = node.ReadAuditor(creds.Token, creds.Addr, creds.Certificate)
}

// rejectSASL responds to a SASL token so that the client fails once and does not retry. The Java client ignores the code
// and needs a null token for that; Kazoo needs the code. The connection stays open, or clients would report its loss
// instead.
func (c *conn) rejectSASL(reply *encoder) int32 {
	c.server.warn(
		"a ZooKeeper client tried to authenticate with SASL, which is not supported: use the scheme digest or a certificate",
		"host", c.host)
	reply.buffer(nil)
	return codeAuthFailed
}

// login handles an auth request. If authentication is enabled, the digest scheme requires the name and a token of a
// cluster user. Otherwise it accepts any name and password, which only matter for ACLs.
//
// On success, the caller must call add to give the connection the new identity.
func (c *conn) login(d *decoder) (add func(), code int32) {
	d.int32() // the auth type, which is unused
	scheme := d.string()
	credentials := string(d.buffer())
	if len(credentials) > maxCredentialBytes || len(c.identities) >= maxIdentities {
		return nil, codeAuthFailed
	}

	if scheme == "ip" || scheme == "world" {
		return func() {}, 0
	}
	if scheme != "digest" {
		return nil, codeAuthFailed
	}

	hash := sha1.Sum([]byte(credentials)) //nolint:gosec // see the import
	user, token, _ := strings.Cut(credentials, ":")
	id := identity{scheme: scheme, id: user + ":" + base64.StdEncoding.EncodeToString(hash[:])}

	authState := c.server.cfg.Node.Rights()
	if authState != kvdpb.AccessState_RIGHTS_OFF {
		var err error
		id.isUser, err = c.checkToken(user, token)
		if err != nil {
			c.closeWithReason("cannot verify the credentials", "error", err)
			return nil, codeAuthFailed
		}
		if !id.isUser && authState == kvdpb.AccessState_RIGHTS_ON {
			return nil, codeAuthFailed
		}
	}

	return func() {
		if !slices.Contains(c.identities, id) {
			c.identities = append(slices.Clip(c.identities), id)
		}
		if id.isUser {
			c.credentials.Token = token
			c.applyCredentials()
		}
	}, 0
}

// checkToken reports whether a token belongs to a user. The cluster checks it, so that failed logins are in its audit log.
func (c *conn) checkToken(user, token string) (bool, error) {
	ip, err := netip.ParseAddr(c.host)
	isLoopback := err == nil && ip.IsLoopback()
	if !c.overTLS && !isLoopback {
		c.server.warn("rejected the token of a ZooKeeper client: tokens require TLS", "host", c.host)
		return false, nil
	}

	ctx, cancel := context.WithTimeout(c.ctx, callTimeout)
	defer cancel()
	login, err := gateway.ResolveLogin(ctx, c.server.cfg.Node, gateway.Credentials{Token: token, Addr: c.credentials.Addr})
	if err != nil || token == "" {
		return false, err
	}

	userClient, release, err := c.server.clients.Acquire(login)
	if err != nil {
		if errors.Is(err, gateway.ErrInvalidToken) {
			err = nil
		}
		return false, err
	}

	caller, err := userClient.Admin().WhoAmI(ctx)
	rejected := errors.Is(err, client.ErrUnauthenticated)
	release(rejected)
	if rejected {
		return false, nil
	}
	return err == nil && caller.User == user, err
}
