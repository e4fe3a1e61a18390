package cluster

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

var errTest = errors.New("error of the test")

// testErrors replaces the errors of package client. Each error of a node means Expired.
var testErrors = ErrorConstructors{
	ClassifyNodeError:      func(*kvdpb.Error) (Decision, error) { return Expired, errTest },
	NewUnreachableError:    func(_, _ string, cause error) error { return cause },
	NewOutcomeUnknownError: func(_ *UnsettledWrite, cause error) error { return &ExplainedError{Kind: cause, Message: "unknown"} },
}

func newCluster(t *testing.T, cfg Config) *Cluster {
	t.Helper()
	c, err := New(cfg, testErrors, nil)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func newTestConfig(endpoint string, dial func(context.Context, string) (net.Conn, error)) Config {
	return Config{
		Endpoints:       []string{endpoint},
		Dial:            dial,
		Timeout:         10 * time.Second,
		AttemptTimeout:  time.Second,
		MaxPending:      1000,
		MaxPendingBytes: 1 << 20,
		CloseTimeout:    time.Second,
		Logger:          slog.New(slog.DiscardHandler),
	}
}

// unstartedCluster returns a Cluster without goroutines.
func unstartedCluster(state *sharedState) *Cluster {
	state.root = &Cluster{sharedState: state, lifetime: context.Background()}
	return state.root
}
