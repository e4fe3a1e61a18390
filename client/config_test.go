package client

import (
	"context"
	"crypto/tls"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/internal/timing"
)

func TestConfigValidate(t *testing.T) {
	for _, c := range []struct {
		name string
		cfg  Config
		want string // substring of the error; empty if the configuration is valid
	}{
		{"good", Config{Endpoints: []string{"127.0.0.1:7400", "[::1]:7400"}}, ""},
		{"none", Config{}, "no endpoints"},
		{"no port", Config{Endpoints: []string{"localhost"}}, "HOST:PORT"},
		{"one without port", Config{Endpoints: []string{"a:1", "b"}}, `"b"`},
		{"empty port", Config{Endpoints: []string{"127.0.0.1:"}}, "port from 1 to 65535"},
		{"port out of range", Config{Endpoints: []string{"127.0.0.1:99999"}}, "port from 1 to 65535"},
		{"named port", Config{Endpoints: []string{"a:http"}}, ""},
		{"zone", Config{Endpoints: []string{"[fe80::1%eth0]:7400"}}, ""},
		{"socket", Config{Endpoints: []string{"unix:/var/lib/kvd/admin.sock"}}, ""},
		{"no socket", Config{Endpoints: []string{"unix:"}}, "HOST:PORT"},
		{"TLS twice", Config{Endpoints: []string{"a:1"}, TLSDir: "certs", TLS: new(tls.Config)}, "mutually exclusive"},
		{"two tokens", Config{Endpoints: []string{"a:1"}, Token: "kvd_a", TokenFile: "token"}, "mutually exclusive"},
		{"token with its line's end", Config{Endpoints: []string{"a:1"}, Token: "kvd_a\n"}, "spaces"},
		{"connect timeout", Config{Endpoints: []string{"a:1"}, ConnectTimeout: -1}, "negative"},
		{"timeout", Config{Endpoints: []string{"a:1"}, Timeout: -1}, "negative"},
		{"pending", Config{Endpoints: []string{"a:1"}, MaxPending: -1}, "negative"},
		{"pending bytes", Config{Endpoints: []string{"a:1"}, MaxPendingBytes: -1}, "negative"},
		{"close timeout", Config{Endpoints: []string{"a:1"}, CloseTimeout: -1}, "negative"},
		{"short attempts", Config{Endpoints: []string{"a:1"}, AttemptTimeout: time.Millisecond}, "at least 10ms"},
		{"negative attempts", Config{Endpoints: []string{"a:1"}, AttemptTimeout: -time.Second}, "at least 10ms"},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := c.cfg.Validate()
			if c.want == "" {
				if err != nil {
					t.Fatal(err)
				}
				return
			}
			if err == nil || !strings.Contains(err.Error(), c.want) {
				t.Fatalf("%v, want %q in it", err, c.want)
			}
			if _, err := New(c.cfg); err == nil {
				t.Fatal("New takes it")
			}
		})
	}
}

func TestConfigDefaults(t *testing.T) {
	cfg := Config{Endpoints: []string{"a:1"}}.withDefaults()
	if cfg.Dial == nil || cfg.Logger == nil || cfg.Timeout != DefaultTimeout || cfg.AttemptTimeout != timing.ClientAttempt ||
		cfg.MaxPending != defaultMaxPending || cfg.MaxPendingBytes != defaultMaxPendingBytes || cfg.CloseTimeout != defaultCloseTimeout {
		t.Errorf("defaults are %+v", cfg)
	}
	cfg = Config{Timeout: 1, AttemptTimeout: 2, MaxPending: 3, MaxPendingBytes: 4, CloseTimeout: 5}.withDefaults()
	if cfg.Timeout != 1 || cfg.AttemptTimeout != 2 || cfg.MaxPending != 3 || cfg.MaxPendingBytes != 4 || cfg.CloseTimeout != 5 {
		t.Errorf("what was given became %+v", cfg)
	}
}

// TestDialGetsName: Config.Dial may know names that DNS does not, so it gets them unresolved.
func TestDialGetsName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var dialed atomic.Value
		c, err := New(Config{Endpoints: []string{"localhost:7400"}, Dial: func(_ context.Context, addr string) (net.Conn, error) {
			dialed.Store(addr)
			return nil, net.ErrClosed
		}})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		synctest.Wait()
		if got := dialed.Load(); got != "localhost:7400" {
			t.Errorf("Dial got %v, want localhost:7400", got)
		}
	})
}
