package server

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
	"github.com/kvd-io/kvd/shard/access"
)

// Metadata of a call.
const (
	authorizationKey  = "authorization" // "Bearer TOKEN"
	onBehalfOfUserKey = "kvd-for"       // the user for whom a node calls; only valid with a node's certificate
	onBehalfOfAddrKey = "kvd-from"      // the address of that user; only valid with a node's certificate
	userAgentKey      = "user-agent"
)

// login is what a caller has presented: a token, a certificate, or nothing. It stays the same while a call or stream lasts,
// whereas the caller's rights may change.
type login struct {
	auth *authenticator

	token               string
	certificateIdentity secure.Identity
	certificateIssued   time.Time // when the certificate became valid
	onBehalfOfUser      string    // value of onBehalfOfUserKey
	socketUser          string    // user at the other end of the administrator's socket; empty: it came through a port

	addr          string // address of the connection, or value of onBehalfOfAddrKey
	forwarded     bool   // by a node, on behalf of a client
	overTLS       bool   // the connection has TLS
	clientVersion string // as the client reports it
	userAgent     string // program name of clients that report no version

	lastCaller atomic.Pointer[caller] // result of the latest check
}

type loginKey struct{}

// login returns what the caller of a request has presented.
func (a *authenticator) login(ctx context.Context) *login {
	if l, ok := ctx.Value(loginKey{}).(*login); ok {
		return l
	}
	l := &login{
		auth: a, token: bearerToken(metadataValue(ctx, authorizationKey)), onBehalfOfUser: metadataValue(ctx, onBehalfOfUserKey),
		clientVersion: metadataValue(ctx, clientVersionKey), userAgent: metadataValue(ctx, userAgentKey),
	}
	if p, ok := peer.FromContext(ctx); ok {
		if p.Addr != nil {
			l.addr = p.Addr.String()
		}
		if info, ok := p.AuthInfo.(grpctls.Info); ok {
			l.certificateIdentity, l.certificateIssued, l.overTLS = info.Peer, info.NotBefore(), info.HasTLS()
			if from := metadataValue(ctx, onBehalfOfAddrKey); from != "" && l.certificateIdentity.Node != "" {
				l.addr, l.forwarded = from, true
			}
		}
	}
	return l
}

// metadataValue returns a value of the request's metadata. Several values are joined, which makes an invalid token of two
// valid ones.
func metadataValue(ctx context.Context, key string) string {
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

// callerByRules returns the caller by the given rules. It checks the login again only if the rules have changed, or the
// token has expired.
func (l *login) callerByRules(rules *access.Rules) *caller {
	if c := l.lastCaller.Load(); c != nil && c.rules == rules && !c.tokenExpired() {
		return c
	}
	c := l.identify(rules)
	l.lastCaller.Store(c)
	return c
}

// identify checks the login against the rules, even while rights are off.
func (l *login) identify(rules *access.Rules) *caller {
	c := &caller{login: l, rules: rules, onlyCountsDenials: rules.RightsMode() != kvdpb.AccessState_RIGHTS_ON}
	var err error
	switch {
	case l.socketUser != "":
		c.unrestricted = true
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
	if err != nil {
		c.user, c.loginErr = nil, apiErrorf(kvdpb.Reason_REASON_UNAUTHENTICATED, "%v", err)
	}
	return c
}

// fairShareKey returns whose fair share of the node's resources the caller uses: the user's name, or the address of a caller
// who has not logged in.
func (l *login) fairShareKey(rules *access.Rules) string {
	if rules.RightsMode() == kvdpb.AccessState_RIGHTS_OFF {
		return l.addr
	}
	if c := l.callerByRules(rules); c.user != nil && c.user != rules.Anonymous() {
		return c.user.Name
	}
	return l.addr
}

// httpCaller returns who requests a page, by the rules that this node has. It returns nil while the node has none, because
// it is still opening its data.
func (a *authenticator) httpCaller(r *http.Request) *caller {
	rules := a.authorizedRequests.lastRules.Load()
	if rules == nil {
		return nil
	}
	if rules.RightsMode() == kvdpb.AccessState_RIGHTS_OFF {
		return unrestrictedCaller
	}
	return a.httpLogin(r).callerByRules(rules)
}

// httpLogin returns what the caller of a page has presented. Programs that cannot send a bearer token send it as the
// password of any user.
func (a *authenticator) httpLogin(r *http.Request) *login {
	l := &login{
		auth: a, token: bearerToken(r.Header.Get(authorizationKey)), onBehalfOfUser: r.Header.Get(onBehalfOfUserKey),
		addr: r.RemoteAddr, overTLS: r.TLS != nil, userAgent: r.UserAgent(),
	}
	if _, password, ok := r.BasicAuth(); ok {
		l.token = password
	}
	if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
		cert := r.TLS.PeerCertificates[0]
		l.certificateIdentity, _ = secure.IdentityOf(cert) // the handshake refuses a certificate without a unique name
		l.certificateIssued = cert.NotBefore
	}
	return l
}
