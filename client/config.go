package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client/contexts"
	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/limits"
)

// Default values for Config.
const (
	DefaultTimeout         = timing.ClientRequest
	defaultMaxPending      = 65_536
	defaultMaxPendingBytes = 64 << 20
	defaultCloseTimeout    = 5 * time.Second
)

// Limits enforced by the cluster. The client checks them before it sends a request.
const (
	MaxKeySize   = limits.MaxKeyBytes
	MaxValueSize = limits.MaxValueBytes
)

const maxPort = 1<<16 - 1

// minAttemptTimeout is the lower bound for AttemptTimeout. The client checks its attempts ten times per timeout, but at
// most once per millisecond.
const minAttemptTimeout = 10 * time.Millisecond

// Config configures a Client. Only Endpoints is required.
type Config struct {
	// Endpoints lists the client addresses (HOST:PORT) of one or more nodes of the same cluster (see ErrMixedClusters). One
	// reachable node is enough to discover the others, and relays connections to those that the client cannot reach. Each
	// address of a DNS name counts as an endpoint, and the name is resolved again while no node responds. An admin socket
	// (unix:PATH) serves only operations on users, roles and tokens.
	Endpoints []string

	// Dial opens connections. If nil, the client uses TCP. If Dial establishes TLS itself, leave TLSDir and TLS empty.
	// It receives DNS names unresolved, so each name counts as one endpoint.
	Dial func(ctx context.Context, addr string) (net.Conn, error)

	// TLSDir enables TLS. It is a directory that contains the cluster's CA certificate (ca.crt) and optionally a client
	// certificate (tls.crt and tls.key), or the path of the CA file itself. The files are reloaded when they change.
	TLSDir string

	// TLS is a custom TLS configuration to use instead of TLSDir. A node's certificate must be valid for the host or
	// for kvd:node/NAME, where NAME is the name of any node.
	TLS *tls.Config

	// Token is the user's authentication token. Alternatively, TokenFile names a file that contains it and is reloaded
	// when it changes. Tokens are sent only over TLS, loopback and Unix sockets.
	Token     string
	TokenFile string

	// TokenFileOptional lets the client start before TokenFile exists. Until then it has no token.
	TokenFileOptional bool

	// Restorer lets an administrator access a cluster that was started with --await-restore.
	//
	// Experimental: intended for restores. It may change or be removed in any release.
	Restorer bool

	maintainsStandby bool // see Admin.ConnectAsMirror

	// Unary disables batching and sends each operation as a separate RPC, which is slower. Writes are still executed at
	// most once.
	Unary bool

	// DisableRawSyscalls makes the client read and write connections through their net.Conn methods. By default, on
	// Linux, it uses raw system calls on TCP sockets, including those from Dial. These bypass the Go scheduler and save
	// about a quarter of the CPU time, but Go's execution tracer and the Read and Write methods of a type that embeds
	// *net.TCPConn do not see them.
	DisableRawSyscalls bool

	// Timeout bounds an operation whose context has no deadline. The default is DefaultTimeout.
	Timeout time.Duration

	// AttemptTimeout is how long a node may be unresponsive before the operation is retried on another node. It grows up to
	// fourfold while attempts time out, and with the latency of an overloaded node. If a node is alive but slow, the operation
	// waits until its deadline. The default is 1 s.
	AttemptTimeout time.Duration

	// ConnectTimeout is how long operations wait while all nodes are unreachable before they fail with ErrUnavailable,
	// even if their deadlines are later. It does not apply to watches and lock waits. If zero, operations wait until
	// their deadlines.
	ConnectTimeout time.Duration

	// MaxPending and MaxPendingBytes limit the in-flight operations across all goroutines. Further operations block
	// until their deadline and then fail with ErrOverloaded. KeepAlive is exempt. The defaults are 65,536
	// and 64 MiB.
	MaxPending      int
	MaxPendingBytes int

	// CloseTimeout is how long Close waits for running operations. The default is 5 s.
	CloseTimeout time.Duration

	// ReadFrom selects the replica that serves Stale reads. Unless it is AnyReplica, it also applies to reads with
	// AtRevision or PageToken, which fall back to the leader if the replica has not reached the revision.
	//
	// Zone is the application's zone, as in 'kvd start --zone'. NearestReplica prefers nodes in the same zone. Weights
	// maps node names to weights for WeightedReplicas. Unlisted nodes have a weight of 1.
	ReadFrom ReadPolicy
	Zone     string
	Weights  map[string]int

	// Trace, if not nil, is called with the caller's context at the end of each read, write, lock operation and lease
	// operation: see Trace.Op. It runs before the operation returns, so it must be fast, and it may be called concurrently.
	Trace func(context.Context, Trace)

	// Logger logs cluster map changes and unreachable nodes. If it is nil, only the warnings are logged, to slog.Default.
	// Watches, lock waits and queue consumers outlast an outage without an error, so only the log shows it: once no node has
	// been reachable for four times AttemptTimeout, there is a warning for each cause, which is repeated hourly.
	Logger *slog.Logger
}

// Validate returns an error if the configuration is invalid.
func (c *Config) Validate() error {
	if len(c.Endpoints) == 0 {
		return errors.New("client: no endpoints: specify the client address (HOST:PORT) of at least one node")
	}
	for _, e := range c.Endpoints {
		if path, ok := strings.CutPrefix(e, cluster.SocketPrefix); ok && path != "" {
			continue
		}
		if strings.Contains(e, "/") && c.Dial == nil {
			return fmt.Errorf("client: endpoint %q: expected HOST:PORT, without a scheme or a path", e)
		}
		_, port, err := net.SplitHostPort(e)
		if err != nil {
			return fmt.Errorf("client: endpoint %q: expected HOST:PORT: %w", e, err)
		}
		n, err := strconv.Atoi(port)
		outOfRange := err == nil && (n < 1 || n > maxPort)
		if port == "" || outOfRange {
			return fmt.Errorf("client: endpoint %q: expected HOST:PORT, with a port from 1 to %d", e, maxPort)
		}
	}

	switch {
	case c.TLSDir != "" && c.TLS != nil:
		return errors.New("client: TLSDir and TLS are mutually exclusive")
	case c.Token != "" && c.TokenFile != "":
		return errors.New("client: Token and TokenFile are mutually exclusive")
	case strings.ContainsFunc(c.Token, func(r rune) bool { return r <= ' ' || r > '~' }):
		return errors.New("client: Token contains spaces or other invalid characters")
	}

	negativeTimeout := c.Timeout < 0 || c.ConnectTimeout < 0 || c.CloseTimeout < 0
	negativeLimit := c.MaxPending < 0 || c.MaxPendingBytes < 0
	if negativeTimeout || negativeLimit {
		return errors.New("client: timeouts and limits must not be negative")
	}
	if c.ReadFrom > LeastBusyReplica {
		return fmt.Errorf("client: unknown ReadPolicy %d", c.ReadFrom)
	}
	for node, weight := range c.Weights {
		if weight < 0 || weight > maxWeight {
			return fmt.Errorf("client: node %s has weight %d: must be 0 to %d", node, weight, maxWeight)
		}
	}
	if c.AttemptTimeout != 0 && c.AttemptTimeout < minAttemptTimeout {
		return fmt.Errorf("client: attempt timeout %v: must be at least %v", c.AttemptTimeout, minAttemptTimeout)
	}
	return nil
}

// withDefaults returns the configuration with defaults for zero values.
func (c Config) withDefaults() Config {
	if c.Dial == nil {
		var d net.Dialer
		c.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			return d.DialContext(ctx, "tcp", addr)
		}
	}

	if c.Timeout == 0 {
		c.Timeout = DefaultTimeout
	}
	if c.AttemptTimeout == 0 {
		c.AttemptTimeout = timing.ClientAttempt
	}
	if c.MaxPending == 0 {
		c.MaxPending = defaultMaxPending
	}
	if c.MaxPendingBytes == 0 {
		c.MaxPendingBytes = defaultMaxPendingBytes
	}
	if c.CloseTimeout == 0 {
		c.CloseTimeout = defaultCloseTimeout
	}
	c.Endpoints = slices.Clone(c.Endpoints)
	if c.Logger == nil {
		c.Logger = slog.New(defaultLogHandler{})
	}
	return c
}

// clusterConfig converts the configuration for the routing layer.
func (c Config) clusterConfig() cluster.Config {
	return cluster.Config{
		Endpoints:          c.Endpoints,
		Dial:               c.Dial,
		TLSDir:             c.TLSDir,
		TLS:                c.TLS,
		Token:              c.Token,
		TokenFile:          c.TokenFile,
		TokenFileOptional:  c.TokenFileOptional,
		Restorer:           c.Restorer,
		MaintainsStandby:   c.maintainsStandby,
		Unary:              c.Unary,
		DisableRawSyscalls: c.DisableRawSyscalls,
		Timeout:            c.Timeout,
		AttemptTimeout:     c.AttemptTimeout,
		ConnectTimeout:     c.ConnectTimeout,
		MaxPending:         c.MaxPending,
		MaxPendingBytes:    c.MaxPendingBytes,
		CloseTimeout:       c.CloseTimeout,
		ReadFrom:           c.ReadFrom,
		Zone:               c.Zone,
		Weights:            c.Weights,
		Trace:              convertTraceHook(c.Trace),
		Logger:             c.Logger,
	}
}

// FromContext returns the configuration of the named kvctl context (see 'kvctl context'). It reads the file named by KVCTL_CONFIG,
// which defaults to ~/.config/kvctl/config.yaml.
//
// If the name is empty, it selects the context as kvctl does: the one in KVCTL_CONTEXT, or else the current one. A command that
// kvctl runs, as with 'kvctl lock', has an empty KVCTL_CONTEXT, and gets the endpoints and credentials of that kvctl.
func FromContext(name string) (Config, error) {
	if selected, isSet := os.LookupEnv("KVCTL_CONTEXT"); isSet && name == "" {
		if selected == "" {
			return fromKvctlVariables()
		}
		name = selected
	}

	if path, isSet := os.LookupEnv("KVCTL_CONFIG"); isSet && path == "" {
		return Config{}, &explainedError{Kind: ErrInvalid, Message: "KVCTL_CONFIG is empty: set a value or unset it"}
	}
	path, err := contexts.Path(os.Getenv)
	if err != nil {
		return Config{}, err
	}
	file, err := contexts.Load(path, os.Getenv)
	if err != nil {
		return Config{}, err
	}
	c, err := file.Context(name)
	return Config{Endpoints: c.Endpoints, TLSDir: c.TLSDir + c.CA, TokenFile: c.TokenFile}, err
}

// fromKvctlVariables returns the configuration that kvctl uses without a context.
func fromKvctlVariables() (Config, error) {
	endpoints := os.Getenv("KVCTL_ENDPOINTS")
	if endpoints == "" {
		return Config{}, &explainedError{Kind: ErrInvalid, Message: "KVCTL_CONTEXT is empty: set a value or unset it"}
	}

	cfg := Config{TLSDir: cmp.Or(os.Getenv("KVCTL_TLS_DIR"), os.Getenv("KVCTL_CA")), Token: os.Getenv("KVCTL_TOKEN")}
	if cfg.Token == "" {
		cfg.TokenFile = os.Getenv("KVCTL_TOKEN_FILE")
	}
	for text := range strings.SplitSeq(endpoints, ",") {
		endpoint, err := contexts.ParseEndpoint(text)
		if err != nil {
			return Config{}, &explainedError{Kind: ErrInvalid, Message: "KVCTL_ENDPOINTS: " + err.Error()}
		}
		cfg.Endpoints = append(cfg.Endpoints, endpoint)
	}
	return cfg, nil
}

// ReadPolicy selects the replica that serves a read (see Config.ReadFrom). If that replica fails, the client tries
// another.
type ReadPolicy = cluster.ReadPolicy

// Policies for Config.ReadFrom.
const (
	// AnyReplica sends all stale reads to one replica, which each client picks at random. Reads at a revision go to the
	// leader.
	AnyReplica = cluster.ReadFromAny
	// NearestReplica chooses the replica with the lowest latency, in Config.Zone if possible.
	NearestReplica = cluster.ReadFromNearest
	// ReplicasInTurn selects replicas in round-robin order.
	ReplicasInTurn = cluster.ReadFromEachInTurn
	// RandomReplica chooses at random for each read.
	RandomReplica = cluster.ReadFromRandom
	// WeightedReplicas chooses at random for each read, with the probabilities in Config.Weights.
	WeightedReplicas = cluster.ReadByWeight
	// LeastBusyReplica selects the replica with the fewest in-flight reads from this client.
	LeastBusyReplica = cluster.ReadFromLeastBusy
)

// maxWeight is the highest weight in Config.Weights.
const maxWeight = 1_000_000
