package cluster

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"time"
)

// Config has the same fields as client.Config, which documents them.
type Config struct {
	Endpoints          []string
	Dial               func(ctx context.Context, addr string) (net.Conn, error)
	TLSDir             string
	TLS                *tls.Config
	Token              string
	TokenFile          string
	TokenFileOptional  bool
	Restorer           bool
	MaintainsStandby   bool
	Unary              bool
	DisableRawSyscalls bool
	Timeout            time.Duration
	AttemptTimeout     time.Duration
	ConnectTimeout     time.Duration
	MaxPending         int
	MaxPendingBytes    int
	CloseTimeout       time.Duration
	ReadFrom           ReadPolicy
	Zone               string
	Weights            map[string]int
	Trace              func(context.Context, Trace)
	Logger             *slog.Logger
}
