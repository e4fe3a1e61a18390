package authz

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// A request may carry several credentials. identify uses the first of these that is present, and does not fall back to a
// later one if it is invalid:
//
//  1. The admin socket, whose callers are unrestricted.
//  2. A user on whose behalf a node makes the request. A gateway cannot present its client's certificate, so it names the
//     user, and vouches for that with the node's own certificate.
//  3. A token.
//  4. The client's certificate.
//
// A request with none of them belongs to the anonymous user.

// Request metadata keys.
const (
	authorizationKey  = "authorization" // "Bearer TOKEN"
	onBehalfOfUserKey = "kvd-for"       // the user for whom a node calls; only valid with a node's certificate
	onBehalfOfAddrKey = "kvd-from"      // the address of that user; only valid with a node's certificate
	gatewayKey        = "kvd-gateway"   // set by the gateways of a node, as opposed to other proxies
	userAgentKey      = "user-agent"

	// ClientVersionKey carries the version of a Go client.
	ClientVersionKey = "kvd-client"
)

// Login holds the credentials that a caller has presented: a token, a certificate, or none. It stays the same for the
// duration of a request or stream, whereas the caller's permissions may change.
type Login struct {
	auth *Authenticator

	token               string
	certificateIdentity secure.Identity
	certificateIssued   time.Time // when the certificate became valid
	onBehalfOfUser      string    // value of onBehalfOfUserKey
	socketUser          string    // OS user on the admin socket; empty for network connections
	maintainsStandby    bool      // the request has maintainsStandbyKey

	addr          string // address of the connection, or value of onBehalfOfAddrKey
	forwarded     bool   // by a node, on behalf of a client
	fromGateway   bool   // the request has gatewayKey
	shareKey      string // replaces addr in FairShareKey while authentication is disabled; optional
	overTLS       bool   // the connection has TLS
	clientVersion string // as the client reports it
	userAgent     string // program name of clients that report no version

	lastCaller      atomic.Pointer[Caller] // result of the latest check
	lastValidCaller atomic.Pointer[Caller] // result of the latest check that succeeded
}

type loginKey struct{}

// Login returns the credentials of a request's caller.
func (a *Authenticator) Login(ctx context.Context) *Login {
	if l, ok := ctx.Value(loginKey{}).(*Login); ok {
		return l
	}

	l := &Login{
		auth:           a,
		token:          bearerToken(MetadataValue(ctx, authorizationKey)),
		onBehalfOfUser: MetadataValue(ctx, onBehalfOfUserKey),
		clientVersion:  MetadataValue(ctx, ClientVersionKey),
		userAgent:      MetadataValue(ctx, userAgentKey),
	}

	if p, ok := peer.FromContext(ctx); ok {
		if p.Addr != nil {
			l.addr = p.Addr.String()
		}
		if info, ok := p.AuthInfo.(grpctls.Info); ok {
			l.certificateIdentity = info.Peer
			l.certificateIssued = info.IssuedAt
			l.overTLS = info.HasTLS()
			if from := MetadataValue(ctx, onBehalfOfAddrKey); from != "" && l.certificateIdentity.Node != "" {
				l.addr = from
				l.forwarded = true
			}
		}
	}

	l.maintainsStandby = MetadataValue(ctx, maintainsStandbyKey) != ""
	l.fromGateway = MetadataValue(ctx, gatewayKey) != ""
	isPlaintextGateway := l.fromGateway && !l.overTLS
	if isPlaintextGateway && !l.forwarded {
		// Without TLS a gateway cannot prove its identity, so the address that it forwards is not trusted. That address only
		// gets the fair share that another connection from the gateway's host would get.
		claimedAddr := MetadataValue(ctx, onBehalfOfAddrKey)
		l.shareKey = fmt.Sprintf("%s/%x", l.addr, crc32.ChecksumIEEE([]byte(claimedAddr)))
	}
	return l
}

// enforcedCaller is like callerByRules, but rejects requests that a removed node forwards on behalf of a user, because
// that node no longer learns of revoked certificates. The error is retryable, because this node may not have heard of a
// new member yet.
func (l *Login) enforcedCaller(rules *access.Rules) *Caller {
	node := l.certificateIdentity.Node
	nodeActsForUser := l.onBehalfOfUser != "" && node != ""
	if !nodeActsForUser || l.auth.rules.MayForward(node, l.fromGateway) {
		return l.callerByRules(rules)
	}
	err := apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE, "node %s is not a member of the cluster: use another node", node)
	return &Caller{login: l, loginErr: err}
}

// WithLogin returns a context that caches the request's credentials, so that they are parsed and verified only once.
func (a *Authenticator) WithLogin(ctx context.Context) context.Context {
	return context.WithValue(ctx, loginKey{}, a.Login(ctx))
}

// GatewayLogin returns the credentials of a gateway's client.
func (a *Authenticator) GatewayLogin(token, addr string, certificate grpctls.Info) *Login {
	return &Login{
		auth:                a,
		token:               token,
		certificateIdentity: certificate.Peer,
		certificateIssued:   certificate.IssuedAt,
		addr:                addr,
		overTLS:             certificate.HasTLS(),
	}
}

// Caller identifies the client by the rules that this node has, even while authentication is disabled.
func (l *Login) Caller() *Caller { return l.callerByRules(l.auth.rules.CachedRules()) }

// OverTLS reports whether the client's connection has TLS.
func (l *Login) OverTLS() bool { return l.overTLS }

// CheckPlaintextHop returns an error if relaying the client's traffic to an address without TLS would expose its token.
func (l *Login) CheckPlaintextHop(to net.Addr) error {
	if l.token != "" && to.Network() == "tcp" && !secure.IsLoopback(to.String()) {
		return secure.ErrTokenInClear
	}
	return nil
}

// AuditedCaller is like Caller, but still identifies a client whose credentials became invalid during its request. It is for
// attribution only, so the result has no permissions in that case.
func (l *Login) AuditedCaller() *Caller {
	c := l.Caller()
	valid := l.lastValidCaller.Load()
	if c.loginErr == nil || valid == nil {
		return c
	}
	revoked := *valid
	revoked.loginErr = c.loginErr
	return &revoked
}

// MetadataValue returns the request metadata for key. Multiple values are joined with commas, so sending two valid tokens
// yields an invalid one.
func MetadataValue(ctx context.Context, key string) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, key), ",")
}

// bearerToken returns the token in an "authorization" header. A header of any other form is returned unchanged, and later
// rejected as an invalid token.
func bearerToken(header string) string {
	if scheme, token, ok := strings.Cut(header, " "); ok && strings.EqualFold(scheme, "bearer") {
		return strings.TrimSpace(token)
	}
	return header
}

// callerByRules returns the caller by the given rules. It checks the login again only if the rules have changed, or the
// token has expired.
func (l *Login) callerByRules(rules *access.Rules) *Caller {
	if c := l.lastCaller.Load(); c != nil && c.rules == rules && !c.tokenExpired() {
		return c
	}
	c := l.identify(rules)
	l.lastCaller.Store(c)
	return c
}

// identify checks the login against the rules, even while authentication is disabled.
func (l *Login) identify(rules *access.Rules) *Caller {
	c := &Caller{login: l, rules: rules, onlyCountsDenials: rules.AuthMode() != kvdpb.AccessState_RIGHTS_ON}
	var err error
	switch {
	case l.socketUser != "":
		c.unrestricted = true
	case rules == access.Pending:
		c.loginErr = apierr.Errorf(kvdpb.Reason_REASON_UNAVAILABLE,
			"the node has not joined a cluster yet, or is waiting for its permissions: see its log")
		return c
	case l.onBehalfOfUser != "" && l.certificateIdentity.Node == "":
		err = fmt.Errorf("%w: acting on behalf of %.100q requires a node certificate", access.ErrLogin, l.onBehalfOfUser)
	case l.onBehalfOfUser != "":
		c.user, err = rules.UserByName(l.onBehalfOfUser)
	case l.token != "":
		c.user, c.token, err = rules.UserByToken(l.token, l.auth.now())
	case l.hasCertificate():
		c.user, err = rules.UserByCertificate(l.certificateIdentity, l.certificateIssued)
	default:
		c.user = rules.Anonymous()
	}
	// In observe mode, the ban also has to stop callers whose login has failed.
	c.ban = newWriteBan(rules, l.maintainsStandby && c.onlyCountsDenials)
	if err != nil {
		c.user = nil
		c.loginErr = apierr.Errorf(kvdpb.Reason_REASON_UNAUTHENTICATED, "%v", err)
		return c
	}

	c.ban = newWriteBan(rules, l.maintainsStandby && c.mayMaintainStandby())
	l.lastValidCaller.Store(c)
	return c
}

// FairShareKey returns the key under which the caller's share of the node's resources is accounted: the user name, or the
// address of an unauthenticated caller.
func (l *Login) FairShareKey() string { return l.fairShareKey(l.auth.rules.CachedRules()) }

func (l *Login) fairShareKey(rules *access.Rules) string {
	if rules.AuthMode() == kvdpb.AccessState_RIGHTS_OFF {
		return cmp.Or(l.shareKey, l.addr)
	}
	if c := l.callerByRules(rules); c.user != nil && c.user != rules.Anonymous() {
		return c.user.Name
	}
	return l.addr
}

// HTTPCaller identifies the client of an HTTP request by the node's cached rules. It returns nil if the node is still
// opening its data and has no rules yet.
func (a *Authenticator) HTTPCaller(r *http.Request) *Caller {
	rules := a.authorizedRequests.lastRules.Load()
	if rules == nil {
		return nil
	}
	if rules.AuthMode() == kvdpb.AccessState_RIGHTS_OFF {
		return unrestrictedCaller
	}
	return a.httpLogin(r).callerByRules(rules)
}

// httpLogin returns the credentials of an HTTP request. Clients that cannot send a bearer token may send it as the basic
// auth password, with any user name.
func (a *Authenticator) httpLogin(r *http.Request) *Login {
	l := &Login{
		auth:           a,
		token:          bearerToken(r.Header.Get(authorizationKey)),
		onBehalfOfUser: r.Header.Get(onBehalfOfUserKey),
		addr:           r.RemoteAddr,
		overTLS:        r.TLS != nil,
		userAgent:      r.UserAgent(),
	}

	if _, password, ok := r.BasicAuth(); ok {
		l.token = password
	}
	if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
		cert := r.TLS.PeerCertificates[0]
		l.certificateIdentity, _ = secure.IdentityOf(cert) // the handshake rejects a certificate without a unique name
		l.certificateIssued = cert.NotBefore
	}
	return l
}

// hasCertificate reports whether the client itself, rather than a forwarding node, presented a certificate.
func (l *Login) hasCertificate() bool {
	id := &l.certificateIdentity
	hasName := id.Node != "" || id.User != "" || len(id.Names) > 0
	return hasName && !l.forwarded
}
