// Package web serves the HTTP API below /v1/, and the dashboard at /ui/. It runs in a node or in kvctl. It is a client of
// the cluster, so the nodes authorize and audit each request.
//
// This package is not a stable API; see docs/internals/formats.md.
package web

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/admission"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// maxCalls bounds the requests that execute concurrently, because the smallest responses are not charged.
	// Others queue. No host can use all slots.
	maxCalls = 256
	// defaultTimeout is for calls without ?timeout=, and maxTimeout bounds all others.
	defaultTimeout = 10 * time.Second
	maxTimeout     = 5 * time.Minute
)

// Config configures a Server.
type Config struct {
	// Client is the configuration for connections to the cluster. Callers with a login get a client with that login.
	Client client.Config
	// Node is the node that hosts the server. If it is nil, all callers use the credentials of Client.
	Node gateway.Node
	// KeyIssuer is the same node. If it is nil, the server neither issues idempotency keys nor accepts issued ones.
	KeyIssuer KeyIssuer
	// LastMap returns the latest cluster map of that node, or nil. It is optional.
	LastMap func() *kvdpb.ClusterMap
	// Clients is the pool shared by the node's gateways. If nil, the server creates its own.
	Clients *gateway.ClientPool
	// Budget is the node's memory budget. If nil, the server creates its own.
	Budget *memory.Budget
	// Metrics is optional.
	Metrics gateway.Metrics
	// Secret, if set, is the token that callers must send instead of a cluster token.
	Secret string
	// ServeUnprotectedKeys serves keys, locks and queues even while authentication is disabled and nothing protects them.
	ServeUnprotectedKeys bool
}

// Server handles requests below /v1/ and /ui/.
type Server struct {
	cfg         Config
	pages       http.Handler
	clients     *gateway.ClientPool
	callSlots   *share.Pool
	memory      *gateway.Memory
	metrics     gateway.Recorder
	consumers   sharedValues[string, *consumerLine] // by queue prefix
	holderWaits holderWaits
	inProgress  notify.ActiveCount // in-flight requests, excluding watches

	stopCtx context.Context //nolint:containedctx // canceled to terminate watches and blocking requests
	stop    context.CancelFunc
}

// Open returns a new server. The caller must Close it.
func Open(cfg Config) (*Server, error) {
	if err := cfg.Client.Validate(); err != nil {
		return nil, fmt.Errorf("web: %w", err)
	}

	s := &Server{
		cfg:     cfg,
		pages:   dashboardHandler(),
		clients: cfg.Clients.OrNew(cfg.Node, cfg.Client, cfg.Budget),
		memory:  gateway.NewMemory(cfg.Budget, "http"),
		metrics: cfg.Metrics.For("http"),
	}
	s.callSlots = share.NewPool(maxCalls, s.memory.Budget.Meter, admission.HTTPRequests)
	s.stopCtx, s.stop = context.WithCancel(context.Background())
	return s, nil
}

// closeTimeout bounds how long Close waits for calls.
const closeTimeout = 5 * time.Second

// Close cancels watches and requests that are waiting for a lock or a message. It waits for other in-flight requests, and
// then detaches from the client pool.
func (s *Server) Close() {
	s.stop()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	s.inProgress.Wait(ctx)
	s.clients.Detach()
}

// ServeHTTP implements http.Handler. It routes on the uncleaned path, because a key may contain "//" or "..".
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	rest, ok := strings.CutPrefix(r.URL.EscapedPath(), "/v1/")
	if !ok {
		s.pages.ServeHTTP(w, r)
		return
	}
	if rest == "openapi.yaml" {
		serveOpenAPI(w, r)
		return
	}

	w.Header().Set("X-Content-Type-Options", "nosniff")
	// Prevent browsers from running scripts in a stored value.
	w.Header().Set("Content-Security-Policy", "sandbox; default-src 'none'")
	w.Header().Set("Cache-Control", "no-store")

	route, name, err := findRoute(r.Method, rest, r.URL.Query().Has("key"))
	start := time.Now()
	outcome := gateway.OK
	if err == nil {
		err = s.serve(w, r, route, name)
	}
	if err != nil {
		outcome = gateway.OutcomeOfStatus(r.Context(), toAPIError(err).HTTPStatus)
		if errors.Is(err, gateway.ErrNotMember) && isFromDashboard(r) {
			s.writeNotMember(w)
			return
		}
		writeError(w, r, err)
	}
	if !isFromDashboard(r) {
		s.metrics.Record(outcome, start, route != nil && route.isTimed())
	}
}

// serve admits, authenticates and executes a request. It returns an error only if no response has been sent.
func (s *Server) serve(w http.ResponseWriter, r *http.Request, route *route, name string) error {
	exchange := s.exchangeFor(w, r, route)
	defer exchange.Close()
	c := &call{
		Exchange:     exchange,
		server:       s,
		memory:       s.memory,
		consumers:    &s.consumers,
		holderWaits:  &s.holderWaits,
		node:         s.cfg.Node,
		issuer:       s.cfg.KeyIssuer,
		request:      r.WithContext(exchange.Response.Bind(r.Context())),
		resourceName: name,
	}
	if err := c.parseParams(route); err != nil {
		return err
	}
	if err := c.checkHeaders(route); err != nil {
		return err
	}

	if err := gateway.CheckMember(s.cfg.Node); err != nil {
		// A load balancer may choose another node for the next connection.
		w.Header().Set("Connection", "close")
		return err
	}

	c.hidesKeys = !s.cfg.ServeUnprotectedKeys && s.cfg.Node != nil && s.cfg.Node.Rights() != kvdpb.AccessState_RIGHTS_ON
	if route.accessesData && c.hidesKeys {
		return errKeysNotServed
	}

	if !route.isLongLived {
		endRequest := s.inProgress.Begin()
		defer endRequest()
	}
	// Check after Begin, so that Close waits for every request that passes.
	if s.stopCtx.Err() != nil {
		return gateway.ErrStopping
	}

	caller := credentialsOf(r)
	if s.cfg.Secret != "" && subtle.ConstantTimeCompare([]byte(caller.Token), []byte(s.cfg.Secret)) == 0 {
		return errWrongSecret
	}
	login, err := gateway.ResolveLogin(r.Context(), s.cfg.Node, caller)
	if err != nil {
		return err
	}
	c.credentials = login.WithoutHost()
	c.recheckLogin = func() error { return login.Recheck(r.Context(), s.cfg.Node, caller) }

	ctx := c.request.Context()
	if route.mayWait() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithCancel(ctx)
		defer cancel()
		stop := context.AfterFunc(s.stopCtx, cancel)
		defer stop()
	}
	c.waitCtx = ctx
	c.stopCtx = s.stopCtx
	if !route.isLongLived {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(c.request.Context(), c.timeout)
		defer cancel()
	}

	if err := c.AcquireSlot(ctx); err != nil {
		return err
	}
	var release func(rejected bool)
	c.client, release, err = s.clients.Acquire(login)
	if err != nil {
		return err
	}

	err = s.execute(ctx, c, route, login)
	// After an apiError, the token may not have reached any node. Discard the client in that case too, or a caller with
	// made-up tokens could fill the pool.
	rejected := errors.Is(err, client.ErrUnauthenticated) || errors.As(err, new(*apiError))
	release(rejected)
	if c.statusSent { // the response has started, so it cannot become an error
		return nil
	}
	if err != nil && toAPIError(err).HTTPStatus < http.StatusInternalServerError {
		c.offerNextKey()
	}
	return err
}

func (s *Server) exchangeFor(w http.ResponseWriter, r *http.Request, route *route) *gateway.Exchange {
	if batched, ok := w.(*batchedResponse); ok {
		return batched.exchange
	}
	if route.isLongLived {
		return s.memory.NewExchange(w, r, nil /* slots */)
	}
	return s.memory.NewExchange(w, r, s.callSlots)
}

// execute reads the body, and runs the route within the limits for memory and concurrency.
func (s *Server) execute(ctx context.Context, c *call, route *route, login gateway.Login) error {
	if err := s.verifyLogin(ctx, c, login); err != nil {
		return err
	}
	if err := c.receiveBody(ctx, route); err != nil {
		return err
	}

	if c.IsRead() && !route.isLongLived {
		return c.Collect(ctx, func() error { return route.serve(ctx, c) })
	}
	if err := c.AcquireSlot(ctx); err != nil {
		return err
	}
	if err := c.claimIdempotencyKey(ctx, route); err != nil {
		return err
	}
	return c.makeFinal(ctx, route.serve(ctx, c))
}

// verifyLogin authenticates a caller before its large body is read, so that unauthenticated callers cannot exhaust memory.
// Requests with small bodies are authenticated by the nodes that execute them.
func (s *Server) verifyLogin(ctx context.Context, c *call, login gateway.Login) error {
	if !c.MayHaveLargeBody() {
		return nil
	}
	authEnabled := s.cfg.Node != nil && s.cfg.Node.Rights() == kvdpb.AccessState_RIGHTS_ON
	if !authEnabled {
		return nil
	}

	if login.Token == "" && login.User == "" {
		return errLoginRequired
	}
	_, err := c.client.Admin().WhoAmI(ctx)
	return err
}

// credentialsOf returns the credentials in a request. Clients that support only basic authentication can send the token as
// the password, with any user name. Any other Authorization value counts as a token, which the nodes then reject, even if
// the caller also has a certificate.
func credentialsOf(r *http.Request) gateway.Credentials {
	creds := gateway.Credentials{Addr: r.RemoteAddr, Token: r.Header.Get("Authorization")}
	if scheme, token, ok := strings.Cut(creds.Token, " "); ok && strings.EqualFold(scheme, "Bearer") {
		creds.Token = strings.TrimSpace(token)
	} else if _, password, ok := r.BasicAuth(); ok {
		creds.Token = password
	}

	if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
		cert := r.TLS.PeerCertificates[0]
		identity, _ := secure.IdentityOf(cert) // the handshake has already checked the identity
		creds.Certificate = grpctls.Info{Peer: identity, IssuedAt: cert.NotBefore}
	}
	return creds
}

func (c *call) receiveBody(ctx context.Context, route *route) error {
	if route.maxBody == 0 {
		return c.checkNoBody(ctx, route)
	}
	return c.readBody(ctx, route.maxBody)
}

// readBody reads at most limit bytes into c.body, within the request's timeout.
func (c *call) readBody(ctx context.Context, limit int) (err error) {
	c.body, err = c.ReadBody(ctx, limit, c.timeout)
	if err == nil || errors.Is(err, memory.ErrOverloaded) {
		return err
	}
	if errors.As(err, new(*http.MaxBytesError)) {
		return &apiError{
			HTTPStatus: http.StatusRequestEntityTooLarge,
			Reason:     "value_too_large",
			Message:    fmt.Sprintf("the request body exceeds %d bytes", limit),
		}
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return &apiError{
			HTTPStatus: http.StatusServiceUnavailable,
			Reason:     "deadline",
			Message: fmt.Sprintf("only %d bytes of the request body arrived within the timeout of %v: retry with a longer ?timeout= (at most %v)",
				len(c.body), c.timeout, maxTimeout),
		}
	}
	return badRequest("incomplete request body: %v", err)
}
