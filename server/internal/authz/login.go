package authz

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/secure"
	"github.com/kvd-io/kvd/proto/secure/grpctls"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// Metadata of a call.
const (
	authorizationKey  = "authorization" // "Bearer TOKEN"
	onBehalfOfUserKey = "kvd-for"       // the user for whom a node calls; only valid with a node's certificate
	onBehalfOfAddrKey = "kvd-from"      // the address of that user; only valid with a node's certificate
	userAgentKey      = "user-agent"
)

// Login is what a caller has presented: a token, a certificate, or nothing. It stays the same while a call or stream lasts,
// whereas the caller's rights may change.
type Login struct {
	Auth *Authenticator

	Token               string
	CertificateIdentity secure.Identity
	CertificateIssued   time.Time // when the certificate became valid
	OnBehalfOfUser      string    // value of onBehalfOfUserKey
	SocketUser          string    // user at the other end of the administrator's socket; empty: it came through a port

	Addr          string // address of the connection, or value of onBehalfOfAddrKey
	forwarded     bool   // by a node, on behalf of a client
	OverTLS       bool   // the connection has TLS
	clientVersion string // as the client reports it
	userAgent     string // program name of clients that report no version

	lastCaller atomic.Pointer[Caller] // result of the latest check
}

type LoginKey struct{}

// Login returns what the caller of a request has presented.
func (a *Authenticator) Login(ctx context.Context) *Login {
	if l, ok := ctx.Value(LoginKey{}).(*Login); ok {
		return l
	}
	l := &Login{
		Auth: a, Token: bearerToken(MetadataValue(ctx, authorizationKey)), OnBehalfOfUser: MetadataValue(ctx, onBehalfOfUserKey),
		clientVersion: MetadataValue(ctx, ClientVersionKey), userAgent: MetadataValue(ctx, userAgentKey),
	}
	if p, ok := peer.FromContext(ctx); ok {
		if p.Addr != nil {
			l.Addr = p.Addr.String()
		}
		if info, ok := p.AuthInfo.(grpctls.Info); ok {
			l.CertificateIdentity, l.CertificateIssued, l.OverTLS = info.Peer, info.NotBefore(), info.HasTLS()
			if from := MetadataValue(ctx, onBehalfOfAddrKey); from != "" && l.CertificateIdentity.Node != "" {
				l.Addr, l.forwarded = from, true
			}
		}
	}
	return l
}

// MetadataValue returns a value of the request's metadata. Several values are joined, which makes an invalid token of two
// valid ones.
func MetadataValue(ctx context.Context, key string) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, key), ",")
}

// bearerToken returns the token in the header "authorization". It returns a header of another form as it is, which is then
// refused as an invalid token.
func bearerToken(header string) string {
	if kind, token, ok := strings.Cut(header, " "); ok && strings.EqualFold(kind, "bearer") {
		return strings.TrimSpace(token)
	}
	return header
}

// CallerByRules returns the caller by the given rules. It checks the login again only if the rules have changed, or the
// token has expired.
func (l *Login) CallerByRules(rules *access.Rules) *Caller {
	if c := l.lastCaller.Load(); c != nil && c.Rules == rules && !c.tokenExpired() {
		return c
	}
	c := l.Identify(rules)
	l.lastCaller.Store(c)
	return c
}

// Identify checks the login against the rules, even while rights are off.
func (l *Login) Identify(rules *access.Rules) *Caller {
	c := &Caller{Login: l, Rules: rules, OnlyCountsDenials: rules.RightsMode() != kvdpb.AccessState_RIGHTS_ON}
	var err error
	switch {
	case l.SocketUser != "":
		c.Unrestricted = true
	case l.OnBehalfOfUser != "" && l.CertificateIdentity.Node == "":
		err = fmt.Errorf("%w: acting on behalf of %.100q requires a node certificate", access.ErrLogin, l.OnBehalfOfUser)
	case l.OnBehalfOfUser != "":
		c.User, err = rules.UserByName(l.OnBehalfOfUser)
	case l.Token != "":
		c.User, c.token, err = rules.UserByToken(l.Token, l.Auth.Now())
	case l.HasCertificate():
		c.User, err = rules.UserByCertificate(l.CertificateIdentity, l.CertificateIssued)
	default:
		c.User = rules.Anonymous()
	}
	if err != nil {
		c.User, c.LoginErr = nil, apierr.Errorf(kvdpb.Reason_REASON_UNAUTHENTICATED, "%v", err)
	}
	return c
}

// FairShareKey returns whose fair share of the node's resources the caller uses: the user's name, or the address of a caller
// who has not logged in.
func (l *Login) FairShareKey(rules *access.Rules) string {
	if rules.RightsMode() == kvdpb.AccessState_RIGHTS_OFF {
		return l.Addr
	}
	if c := l.CallerByRules(rules); c.User != nil && c.User != rules.Anonymous() {
		return c.User.Name
	}
	return l.Addr
}

// HTTPCaller returns who requests a page, by the rules that this node has. It returns nil while the node has none, because
// it is still opening its data.
func (a *Authenticator) HTTPCaller(r *http.Request) *Caller {
	rules := a.authorizedRequests.lastRules.Load()
	if rules == nil {
		return nil
	}
	if rules.RightsMode() == kvdpb.AccessState_RIGHTS_OFF {
		return UnrestrictedCaller
	}
	return a.HTTPLogin(r).CallerByRules(rules)
}

// HTTPLogin returns what the caller of a page has presented. Programs that cannot send a bearer token send it as the
// password of any user.
func (a *Authenticator) HTTPLogin(r *http.Request) *Login {
	l := &Login{
		Auth: a, Token: bearerToken(r.Header.Get(authorizationKey)), OnBehalfOfUser: r.Header.Get(onBehalfOfUserKey),
		Addr: r.RemoteAddr, OverTLS: r.TLS != nil, userAgent: r.UserAgent(),
	}
	if _, password, ok := r.BasicAuth(); ok {
		l.Token = password
	}
	if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
		cert := r.TLS.PeerCertificates[0]
		l.CertificateIdentity, _ = secure.IdentityOf(cert) // the handshake refuses a certificate without a unique name
		l.CertificateIssued = cert.NotBefore
	}
	return l
}

// HasCertificate reports whether the caller has shown a certificate of its own.
func (l *Login) HasCertificate() bool {
	return !l.forwarded && (l.CertificateIdentity.Node != "" || l.CertificateIdentity.User != "" || len(l.CertificateIdentity.Names) > 0)
}

// ClientVersionKey is the metadata key with the client's version.
const ClientVersionKey = "kvd-client"
