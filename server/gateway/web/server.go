// Package web serves the HTTP API below /v1/, and the dashboard at /ui/. It runs beside a node or in kvctl. It is a
// client of the cluster, so the nodes authorize and audit each call.
//
// This package is not a stable API; see docs/internals/formats.md.
package web

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/secure"
	"github.com/kvd-io/kvd/proto/secure/grpctls"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// maxCalls bounds the calls in progress, and maxWatches the watches, because kvd's own clients need the memory. The
	// callers on one host cannot use all of either: some always remain for other hosts.
	maxCalls   = 256
	maxWatches = 256
	// defaultTimeout is for calls without ?timeout=, and maxTimeout bounds all others.
	defaultTimeout = 10 * time.Second
	maxTimeout     = 5 * time.Minute
	// A body longer than maxUnverifiedBody is read only after a node has checked the caller's login.
	maxUnverifiedBody = 64 << 10
	// maxIgnoredBody is for calls that wait, but need no body. One that was sent all the same has to be read, because the
	// HTTP server notices only then that the caller disconnects.
	maxIgnoredBody = maxUnverifiedBody
)

// Config configures a Server.
type Config struct {
	// Client is the configuration for connections to the cluster. Callers with a login get a client with that login.
	Client client.Config
	// Node is the node beside which the server runs; nil: there is none, and all callers use the login of Client.
	Node gateway.Node
	// Secret is the token that callers have to send, instead of one of the cluster; empty: none.
	Secret string
	// ServeUnprotectedKeys serves keys, locks and queues even while rights are off, so that nothing protects them.
	ServeUnprotectedKeys bool
}

// Server answers requests below /v1/ and /ui/.
type Server struct {
	cfg        Config
	pages      http.Handler
	clients    *gateway.ClientPool
	callSlots  *share.Pool
	watchSlots *share.Pool
	bodyBytes  *share.Pool        // see maxBodyBytes
	inProgress notify.ActiveCount // calls, without watches

	stopCtx context.Context //nolint:containedctx // ends when watches and blocking calls have to end
	stop    context.CancelFunc
}

// Open returns a server. Close has to be called.
func Open(cfg Config) (*Server, error) {
	if err := cfg.Client.Validate(); err != nil {
		return nil, fmt.Errorf("web: %w", err)
	}
	s := &Server{
		cfg: cfg, pages: dashboardHandler(), clients: gateway.NewClientPool(cfg.Node, cfg.Client),
		callSlots: share.NewPool(maxCalls), watchSlots: share.NewPool(maxWatches), bodyBytes: share.NewPool(maxBodyBytes),
	}
	s.stopCtx, s.stop = context.WithCancel(context.Background())
	return s, nil
}

// closeTimeout bounds how long Close waits for calls.
const closeTimeout = 5 * time.Second

// Close ends watches, and calls that wait for a lock or a message. It waits for the other calls, and closes all
// clients.
func (s *Server) Close() {
	s.stop()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	s.inProgress.Wait(ctx)
	s.clients.Close()
}

// ServeHTTP implements http.Handler. It looks at the path as it was sent, because a key may have "//" or ".." in it.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	rest, ok := strings.CutPrefix(r.URL.EscapedPath(), "/v1/")
	if !ok {
		s.pages.ServeHTTP(w, r)
		return
	}
	if rest == "openapi.yaml" {
		serveOpenAPI(w)
		return
	}
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Content-Security-Policy", "sandbox; default-src 'none'") // keep browsers from running scripts in a value
	w.Header().Set("Cache-Control", "no-store")
	route, name, err := findRoute(r.Method, rest, r.URL.Query().Has("key"))
	if err != nil {
		writeError(w, r, err)
		return
	}
	if err := s.serve(w, r, route, name); err != nil {
		writeError(w, r, err)
	}
}

// serve executes a call.
func (s *Server) serve(w http.ResponseWriter, r *http.Request, route *route, name string) error {
	c := &call{ResponseWriter: gateway.DeadlineWriter{ResponseWriter: w}, request: r, resourceName: name}
	if err := c.parseParams(route); err != nil {
		return err
	}
	c.hidesKeys = !s.cfg.ServeUnprotectedKeys && s.cfg.Node != nil && s.cfg.Node.Rights() != kvdpb.AccessState_RIGHTS_ON
	if route.accessesData && c.hidesKeys {
		return errKeysNotServed
	}
	slots := s.watchSlots
	if !route.isLongLived {
		slots = s.callSlots
		defer s.inProgress.Begin()()
	}
	if s.stopCtx.Err() != nil { // after Begin: so Close waits for each call that passes this check
		return gateway.ErrStopping
	}
	host := share.HostOf(r.RemoteAddr)
	hasSlot := slots.Take(host, 1)
	if !hasSlot {
		return errTooManyCalls
	}
	defer func() {
		if hasSlot {
			slots.Return(host, 1)
		}
	}()
	caller := credentialsOf(r)
	if s.cfg.Secret != "" && subtle.ConstantTimeCompare([]byte(caller.Token), []byte(s.cfg.Secret)) == 0 {
		return errWrongSecret
	}
	login, err := gateway.ResolveLogin(r.Context(), s.cfg.Node, caller)
	if err != nil {
		return err
	}
	c.recheckLogin = func() error { return login.Recheck(r.Context(), s.cfg.Node, caller) }
	var done func(refused bool)
	c.client, done, err = s.clients.Acquire(login)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	defer context.AfterFunc(s.stopCtx, cancel)()
	c.waitCtx = ctx
	if !route.isLongLived {
		ctx, cancel = context.WithTimeout(r.Context(), c.timeout)
		defer cancel()
	}
	err = s.verifyLogin(ctx, c, login)
	if err == nil && route.maxBody > 0 {
		slots.Return(host, 1) // do not count against the limit while a slow caller sends
		var free func()
		free, err = s.readBody(c, host, route.maxBody)
		if err == nil {
			defer free()
		}
		hasSlot = slots.Take(host, 1)
		if !hasSlot {
			err = errors.Join(err, errTooManyCalls)
		}
	}
	if err == nil {
		err = route.serve(ctx, c)
	}
	// With an apiError, perhaps no node has checked the token yet. So do not keep the client in that case either:
	// otherwise a caller with invented tokens could fill the pool.
	done(errors.Is(err, client.ErrUnauthenticated) || errors.As(err, new(*apiError)))
	if c.statusSent { // the response has started, so it cannot become an error
		return nil
	}
	return err
}

// verifyLogin checks the login of a caller that sends a long body, because callers without a login must not fill the
// memory. For shorter bodies, the nodes check the login when they execute the call.
func (s *Server) verifyLogin(ctx context.Context, c *call, login gateway.Login) error {
	long := c.request.ContentLength < 0 || c.request.ContentLength > maxUnverifiedBody // negative: unknown
	if !long || s.cfg.Node == nil || s.cfg.Node.Rights() != kvdpb.AccessState_RIGHTS_ON {
		return nil
	}
	if login.Token == "" && login.User == "" {
		return errLoginRequired
	}
	_, err := c.client.WhoAmI(ctx)
	return err
}

// credentialsOf returns the credentials in a request. Programs that support only basic authentication can send the
// token as the password, with any user name. Any other value of Authorization counts as a token, which the nodes then
// refuse, even if the caller also has a certificate.
func credentialsOf(r *http.Request) gateway.Credentials {
	out := gateway.Credentials{Addr: r.RemoteAddr, Token: r.Header.Get("Authorization")}
	if kind, token, ok := strings.Cut(out.Token, " "); ok && strings.EqualFold(kind, "Bearer") {
		out.Token = strings.TrimSpace(token)
	} else if _, password, ok := r.BasicAuth(); ok {
		out.Token = password
	}
	if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
		cert := r.TLS.PeerCertificates[0]
		who, _ := secure.IdentityOf(cert) // the handshake has already checked the identity
		out.Certificate = grpctls.Info{Peer: who, IssuedAt: cert.NotBefore}
	}
	return out
}

const (
	// maxBodyBytes bounds the memory for all bodies. Each body counts as minBodyBytes at least.
	maxBodyBytes = 256 << 20
	minBodyBytes = 4 << 10
	// bodyTimeout bounds reading a body, unless the call's timeout is shorter.
	bodyTimeout = 30 * time.Second
)

// readBody reads the body of a call into c.body. It may have limit bytes. free has to be called when the body is no
// longer needed.
func (s *Server) readBody(c *call, host string, limit int) (free func(), err error) {
	size := limit
	if sent := c.request.ContentLength; sent >= 0 { // otherwise the length is unknown
		size = int(min(sent, int64(limit)))
	}
	size = max(size, minBodyBytes)
	if !s.bodyBytes.Take(host, size) {
		return nil, errTooManyCalls
	}
	free = func() { s.bodyBytes.Return(host, size) }
	control := http.NewResponseController(c.ResponseWriter)
	_ = control.SetReadDeadline(time.Now().Add(min(c.timeout, bodyTimeout))) // not all writers support deadlines
	c.body, err = io.ReadAll(http.MaxBytesReader(c.ResponseWriter, c.request.Body, int64(limit)))
	if err == nil {
		_ = control.SetReadDeadline(time.Time{}) // the HTTP server reads on, to notice when the caller disconnects
		return free, nil
	}
	free()
	if errors.As(err, new(*http.MaxBytesError)) {
		return nil, &apiError{http.StatusRequestEntityTooLarge, "value_too_large", fmt.Sprintf("the request body exceeds %d bytes", limit), 0}
	}
	return nil, badRequest("incomplete request body: %v", err)
}
