// Package probe runs Consul health checks over HTTP, TCP or gRPC.
//
// A user who registers a check chooses its target and can read the response. To prevent server-side request forgery, a
// Caller connects only to the host that registered the check and to networks that the operator allows. It checks the
// resolved address immediately before connecting, so DNS names, redirects and unusual address notations cannot bypass the
// restriction.
//
// This package is not a stable API; see docs/internals/formats.md.
package probe

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"
)

const (
	// DefaultTimeout is for checks without a timeout, and MaxTimeout bounds all others.
	DefaultTimeout = 10 * time.Second
	MaxTimeout     = time.Minute
	// MaxOutput bounds the output of a check.
	MaxOutput = 4 << 10
)

// Status is the status of a check, with Consul's names.
type Status string

const (
	Passing  Status = "passing"
	Warning  Status = "warning"
	Critical Status = "critical"
)

// Target is what a check calls. Exactly one of HTTP, TCP and GRPC is set.
type Target struct {
	HTTP   string              `json:",omitempty"` // URL
	Method string              `json:",omitempty"` // default: GET
	Header map[string][]string `json:",omitempty"`
	Body   string              `json:",omitempty"`

	TCP  string `json:",omitempty"` // HOST:PORT
	GRPC string `json:",omitempty"` // HOST:PORT, or HOST:PORT/SERVICE

	TLS           bool          `json:",omitempty"` // applies to TCP and GRPC
	TLSServerName string        `json:",omitempty"`
	TLSSkipVerify bool          `json:",omitempty"`
	Timeout       time.Duration `json:",omitempty"`
}

// Validate returns an error if the target cannot be called.
func (t *Target) Validate() error {
	switch {
	case t.HTTP != "":
		_, err := t.httpRequest(context.Background())
		return err
	case t.TCP != "":
		_, _, err := net.SplitHostPort(t.TCP)
		return err
	default:
		_, _, err := net.SplitHostPort(t.grpcAddr())
		return err
	}
}

// Caller calls the targets of checks. It is safe for concurrent use.
type Caller struct {
	// Networks are allowed for all checks, besides the host that has registered the check.
	Networks []netip.Prefix
	// Resolver looks up host names. If nil, the default resolver is used.
	Resolver *net.Resolver
}

// Call probes the target once. ownHost is the address or name of the host that registered the check. The output is visible
// to API users.
func (c *Caller) Call(ctx context.Context, ownHost string, t *Target) (status Status, output string) {
	timeout := t.Timeout
	if timeout <= 0 {
		timeout = DefaultTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, min(timeout, MaxTimeout))
	defer cancel()

	d := &dialer{Caller: c, ownHost: ownHost}
	switch {
	case t.HTTP != "":
		status, output = d.callHTTP(ctx, t)
	case t.TCP != "":
		status, output = d.callTCP(ctx, t)
	default:
		status, output = d.callGRPC(ctx, t)
	}
	return status, output[:min(len(output), MaxOutput)]
}

func (d *dialer) callTCP(ctx context.Context, t *Target) (Status, string) {
	conn, err := d.dial(ctx, "tcp", t.TCP)
	if err != nil {
		return Critical, err.Error()
	}
	defer conn.Close()

	if t.TLS {
		host, _, _ := net.SplitHostPort(t.TCP) // valid, because dial has parsed it, too
		if err := tls.Client(conn, t.tlsConfig(host)).HandshakeContext(ctx); err != nil {
			return Critical, err.Error()
		}
	}
	return Passing, fmt.Sprintf("TCP connect %s: Success", t.TCP)
}

// tlsConfig returns the configuration for a connection to host. The node's own certificate is not part of it.
func (t *Target) tlsConfig(host string) *tls.Config {
	if t.TLSServerName != "" {
		host = t.TLSServerName
	}
	return &tls.Config{
		ServerName:         host,
		InsecureSkipVerify: t.TLSSkipVerify, //nolint:gosec // configured by the check
		MinVersion:         tls.VersionTLS12,
	}
}

var (
	// Users read these errors in the output of a check.
	errNotAllowed   = errors.New("health checks may only connect to the host that registered them and to the networks in kvd start --consul-checks")
	errNeverAllowed = errors.New("health checks must not connect to link-local, multicast or unspecified addresses")
)

// rejectionReason returns the error for an address that dialer.allows rejected.
func rejectionReason(addr netip.Addr) error {
	if isNeverAllowed(addr) {
		return errNeverAllowed
	}
	return errNotAllowed
}
