package transport

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/test/harness/memnet"
)

// TestUnwantedTunnels: a plaintext tunnel is closed once its peer is removed or TLS is required, and not before.
func TestUnwantedTunnels(t *testing.T) {
	for _, reason := range []string{"removed", "TLS required"} {
		synctest.Test(t, func(t *testing.T) {
			var change atomic.Value
			c := stubCluster(t, memoryNetwork{memnet.New()}, "a", "b")
			a := c.open("a", nil, nil)
			defer a.Close()
			b := c.open("b", nil, func(cfg *Config) {
				cfg.Certificates = newCerts(t).node("b", 0)
				cfg.IsMember = func(string) bool { return change.Load() != "removed" }
				cfg.AllowsPlaintext = func() bool { return change.Load() != "TLS required" }
			})
			defer b.Close()

			target, server := net.Pipe()
			defer server.Close()
			b.HandleTunnels(func(context.Context, string) (net.Conn, error) { return target, nil })
			tunnel, err := a.DialTunnel(t.Context(), "b", "")
			if err != nil {
				t.Fatal(err)
			}
			defer tunnel.Close()

			var closed atomic.Bool
			go func() {
				_, _ = io.Copy(io.Discard, tunnel)
				closed.Store(true)
			}()
			for _, want := range []bool{false, true} {
				b.DropUnwantedPeers()
				time.Sleep(time.Second)
				if got := closed.Load(); got != want {
					t.Errorf("%s: the tunnel is closed: got %t, want %t", reason, got, want)
				}
				change.Store(reason)
			}
		})
	}
}
