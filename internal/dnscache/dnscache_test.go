package dnscache

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// Dials succeed although DNS is slower than their timeout or fails, follow a new address, and cause few lookups.
func TestDial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type phase struct {
			name      string
			response  []string
			delay     time.Duration
			listening string
			maxFailed int
		}

		var current atomic.Pointer[phase]
		var lookups atomic.Int32
		d := New(func(ctx context.Context, _ string) ([]string, error) {
			lookups.Add(1)
			time.Sleep(current.Load().delay)
			if ctx.Err() != nil {
				return nil, ctx.Err()
			}
			return current.Load().response, nil
		}, func(ctx context.Context, addr string) (net.Conn, error) {
			if addr == current.Load().listening {
				return new(net.TCPConn), nil
			}
			<-ctx.Done()
			return nil, ctx.Err()
		})

		for _, p := range []phase{
			{"missing", nil, 0, "", 600},
			{"slow", []string{"192.0.2.1"}, 5 * time.Second, "192.0.2.1:1", 2},
			{"failing", nil, 0, "192.0.2.1:1", 0},
			{"moved", []string{"192.0.2.2"}, 0, "192.0.2.2:1", 0},
			{"second address", []string{"192.0.2.2", "192.0.2.3"}, 0, "192.0.2.3:1", 0},
		} {
			current.Store(&p)
			lookups.Store(0)
			failed := 0
			for range 600 {
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				if _, err := d.Dial(ctx, "peer:1"); err != nil {
					failed++
				}
				cancel()
				time.Sleep(100 * time.Millisecond)
			}

			if failed > p.maxFailed {
				t.Errorf("%s: %d dials failed, want at most %d", p.name, failed, p.maxFailed)
			}
			if p.response == nil && lookups.Load() > 20 {
				t.Errorf("%s: got %d lookups in a minute, want at most 20", p.name, lookups.Load())
			}
			time.Sleep(time.Minute)
		}
	})
}
