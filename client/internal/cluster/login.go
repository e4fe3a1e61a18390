package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"io/fs"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

const (
	// tokenMetadataKey is the metadata key of the client's token.
	tokenMetadataKey = "authorization"
	loginScheme      = "Bearer "
	// onBehalfOfKey is the metadata key for the user that a node impersonates.
	onBehalfOfKey = "kvd-for"
	// callerAddrKey is the metadata key for the address of that user.
	callerAddrKey = "kvd-from"
	// gatewayKey marks the requests of a node's gateways, which may name a user only while the node is a member.
	gatewayKey = "kvd-gateway"
	// restorerKey marks the requests of a client with Config.Restorer.
	restorerKey = "kvd-restorer"
	// maintainsStandbyKey marks the requests of a client that may change the leases of a standby.
	maintainsStandbyKey = "kvd-maintains-standby"
	// tokenFileInterval is how often Config.TokenFile is read.
	tokenFileInterval = 10 * time.Second
)

// login holds the credentials that the client attaches to each RPC and stream.
type login struct {
	metadata    []string // alternating keys and values
	token       string
	activeSince time.Time     // when it replaced its predecessor; zero for the first login
	replaced    chan struct{} // closed when another login has replaced this one
}

func newLogin(token string) *login {
	l := &login{
		metadata: []string{versionMetadataKey, release.Version},
		token:    token,
		replaced: make(chan struct{}),
	}
	if token != "" {
		l.metadata = append(l.metadata, tokenMetadataKey, loginScheme+token)
	}
	return l
}

// newLoginFor returns the login of a node that acts on behalf of a user, identified by name or token. from is the user's
// address.
func newLoginFor(user, from, token string) *login {
	l := newLogin(token)
	if user != "" {
		l.metadata = append(l.metadata, onBehalfOfKey, user)
	}
	if from != "" {
		l.metadata = append(l.metadata, callerAddrKey, from)
	}
	return l
}

// logins holds the client's current login and refreshes it from the token file.
type logins struct {
	file    string // Config.TokenFile
	current atomic.Pointer[login]

	mu          sync.Mutex // guards lastErrText, and changes of current
	lastErrText string     // last error reading the file, to log each error only once
}

// openLogins returns the logins for the token in cfg or in its token file. An optional token file need not exist yet.
func openLogins(cfg *Config) (*logins, error) {
	ls := &logins{file: cfg.TokenFile}
	token := cfg.Token
	if ls.file != "" {
		var err error
		token, err = secure.ReadToken(ls.file)
		if cfg.TokenFileOptional && errors.Is(err, fs.ErrNotExist) {
			ls.lastErrText = err.Error()
		} else if err != nil {
			return nil, err
		}
	}
	ls.current.Store(newLogin(token))
	return ls, nil
}

// reload reads the token file, and replaces the current login if the token has changed.
func (ls *logins) reload(log *slog.Logger) {
	if ls.file == "" {
		return
	}

	ls.mu.Lock()
	defer ls.mu.Unlock()
	token, err := secure.ReadToken(ls.file)
	if err != nil {
		if ls.lastErrText != err.Error() {
			ls.lastErrText = err.Error()
			log.Warn("cannot read the token file: using the previous token", "error", err)
		}
		return
	}

	ls.lastErrText = ""
	if prev := ls.current.Load(); token != prev.token {
		next := newLogin(token)
		next.activeSince = time.Now()
		ls.current.Store(next)
		close(prev.replaced)
		log.Info("using the new token from the token file", "file", ls.file)
	}
}

// watchTokenFile reloads the token file every tokenFileInterval, until the client is closed.
func (c *Cluster) watchTokenFile() {
	ticker := time.NewTicker(tokenFileInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-c.ctx.Done():
			return
		}
		c.logins.reload(c.cfg.Logger)
	}
}

// certRotation tracks when the client last closed its connections to make them use a new certificate.
type certRotation struct {
	// oldest is the oldest client certificate that a connection may still be using, or nil.
	oldest atomic.Pointer[tls.Certificate]
	// reconnectedAt is when oldest last changed, in nanoseconds since Cluster.started, or 0 if it never has.
	reconnectedAt atomic.Int64
}

// loginJustChanged reports whether the token or the certificate changed so recently that a node may have rejected the
// previous one, in which case a retry may succeed.
func (c *Cluster) loginJustChanged() bool {
	c.logins.reload(c.cfg.Logger)
	c.reconnectIfCertificateChanged()

	window := c.MaxAttemptTimeout()
	reconnectedAt := time.Duration(c.certRotation.reconnectedAt.Load())
	if time.Since(c.logins.current.Load().activeSince) < window {
		return true
	}
	return reconnectedAt > 0 && time.Since(c.started)-reconnectedAt < window
}

// reconnectIfCertificateChanged closes all connections if they may use an outdated client certificate. A new certificate
// takes effect only with a new handshake.
func (c *Cluster) reconnectIfCertificateChanged() {
	if c.certs == nil {
		return
	}
	_ = c.certs.Reload() // it logs its own errors
	oldest := c.certRotation.oldest.Load()
	current := c.certs.Certificate()
	if oldest == current {
		return
	}

	// Store this first, so that other rejected calls also retry.
	c.certRotation.reconnectedAt.Store(int64(time.Since(c.started)))
	if c.certRotation.oldest.CompareAndSwap(oldest, current) {
		// Hold mu, so that no link escapes by passing from an endpoint to a member.
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, n := range c.AllNodes() {
			n.resetConnection()
		}
	}
}

// accessError returns the node's error if a request was denied because of its credentials or permissions, and nil
// otherwise. A denied request has no effect.
func accessError(err error) *kvdpb.Error {
	detail, _ := NodeErrorFromStatus(err)
	switch detail.GetReason() {
	case kvdpb.Reason_REASON_UNAUTHENTICATED, kvdpb.Reason_REASON_DENIED:
		return detail
	}
	return nil
}

// login returns the login for calls to the node. An administrator socket needs no token: file permissions protect it.
func (n *Node) login() *login {
	if n.adminSocket != "" {
		return n.cluster.anonymousLogin
	}
	return n.cluster.logins.current.Load()
}

// LoginReplaced returns a channel that is closed when the current login is replaced.
func (n *Node) LoginReplaced() <-chan struct{} { return n.login().replaced }

// addLogin attaches the client's credentials to ctx or, in a proxy, the requesting user's credentials.
func (l *link) addLogin(ctx context.Context) (context.Context, error) {
	current := l.node().login()
	if user, ok := ctx.Value(userKey{l.node().cluster}).(*login); ok {
		if user.token != "" && !l.private.Load() {
			return nil, tokenInClearError()
		}
		current = user
	}
	if l.node().cluster.cfg.Restorer {
		ctx = metadata.AppendToOutgoingContext(ctx, restorerKey, "true")
	}
	if l.node().cluster.cfg.MaintainsStandby {
		ctx = metadata.AppendToOutgoingContext(ctx, maintainsStandbyKey, "true")
	}
	return metadata.AppendToOutgoingContext(ctx, current.metadata...), nil
}

// loginUnary is an interceptor that attaches credentials to unary RPCs.
func (l *link) loginUnary(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	l.assertMayCarry(method)
	ctx, err := l.addLogin(ctx)
	if err != nil {
		return err
	}
	return invoke(ctx, method, req, reply, conn, opts...)
}

// loginStream is an interceptor that attaches credentials to streams.
func (l *link) loginStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	l.assertMayCarry(method)
	ctx, err := l.addLogin(ctx)
	if err != nil {
		return nil, err
	}
	return open(ctx, desc, conn, method, opts...)
}

// versionMetadataKey is the metadata key for the version of the client library.
const versionMetadataKey = "kvd-client"
