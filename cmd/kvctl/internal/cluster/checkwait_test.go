package cluster

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestHealthWait: check health --wait shows the problems until the cluster is healthy. Errors that waiting cannot fix end it
// immediately.
func TestHealthWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stderr strings.Builder
		a := &cli.App{Stderr: &stderr}
		responses := []client.Health{{Problems: []string{"node n3 is unreachable"}}, {Problems: []string{"node n3 is unreachable"}}, {Healthy: true}}
		polls := 0
		h, err := awaitHealth(t.Context(), a, time.Minute, func(context.Context) (client.Health, error) {
			polls++
			if polls == 1 {
				return client.Health{}, client.ErrUnavailable
			}
			return responses[polls-2], nil
		})
		if err != nil || !h.Healthy || polls != 4 || strings.Count(stderr.String(), "waiting: node n3 is unreachable\n") != 1 {
			t.Errorf("%+v, %v after %d questions; it said %q", h, err, polls, stderr.String())
		}

		if _, err := awaitHealth(t.Context(), a, time.Minute, func(context.Context) (client.Health, error) {
			return client.Health{}, client.ErrDenied
		}); !errors.Is(err, client.ErrDenied) {
			t.Error(err)
		}

		f := startFakeCluster(t, &fakeCluster{nodeStatus: &kvdpb.NodeStatusResponse{Node: "n1", NotReady: "it copies data"}})
		for _, limit := range [][]string{{"--wait=700ms"}, {"--wait", "--timeout=700ms"}} {
			status, out, errs := f.kvctl(t.Context(), append([]string{"check", "health"}, limit...)...)
			if status != cli.ExitFailed || !strings.Contains(out, "it copies data") || !strings.Contains(errs, "waiting: node n1 is not ready: it copies data") {
				t.Errorf("%q: status %d, stdout %q, stderr %q", limit, status, out, errs)
			}
		}

		if status, _, errs := f.kvctl(t.Context(), "check", "health", "--wait", "60s"); status != cli.ExitUsage || !strings.Contains(errs, "use --wait=60s") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
		if status, _, errs := f.kvctl(t.Context(), "check", "ready", "--wait"); status != cli.ExitUsage || !strings.Contains(errs, "--wait=1m") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
	})
}
