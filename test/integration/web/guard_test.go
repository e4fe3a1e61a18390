package web

import (
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/server"
)

func formatUint(n uint64) string { return strconv.FormatUint(n, 10) }

// TestForeignPages: web pages of other sites, or from other ports of this host, can neither read, write nor start a
// profile. The node recognizes them by the headers in which browsers name the origin of a request.
func TestForeignPages(t *testing.T) {
	addr := startNode(t, nil)
	call(t, http.MethodPut, addr, "/v1/keys/a", "secret").wantStatus(t, http.StatusOK)

	for _, site := range []string{"cross-site", "same-site"} {
		call(t, http.MethodGet, addr, "/v1/keys/a", "", "Sec-Fetch-Site", site).wantStatus(t, http.StatusForbidden)
		call(t, http.MethodPut, addr, "/v1/keys/a", "evil", "Sec-Fetch-Site", site).wantStatus(t, http.StatusForbidden)
		call(t, http.MethodGet, addr, "/v1/watch", "", "Sec-Fetch-Site", site).wantStatus(t, http.StatusForbidden)
		call(t, http.MethodGet, addr, "/debug/pprof/profile?seconds=1", "", "Sec-Fetch-Site", site).wantStatus(t, http.StatusForbidden)
	}
	call(t, http.MethodPost, addr, "/v1/txn", `{"then":[{"put":{"key":"a","value":"evil"}}]}`, "Origin", "http://evil.example").wantStatus(t, http.StatusForbidden)
	call(t, http.MethodGet, addr, "/v1/keys/a", "", "Host", "evil.example").wantStatus(t, http.StatusMisdirectedRequest)

	sameOrigin := call(t, http.MethodGet, addr, "/v1/keys/a", "", "Sec-Fetch-Site", "same-origin").wantStatus(t, http.StatusOK)
	if sameOrigin.body != "secret" {
		t.Errorf("the key has %q", sameOrigin.body)
	}
	if p := sameOrigin.Header.Get("Content-Security-Policy"); !strings.HasPrefix(p, "sandbox") || sameOrigin.Header.Get("X-Content-Type-Options") != "nosniff" {
		t.Errorf("a value that is an HTML page could run scripts: %v", sameOrigin.Header)
	}

	// Links from other sites may lead to the dashboard.
	ui := call(t, http.MethodGet, addr, "/ui/", "", "Sec-Fetch-Site", "cross-site").wantStatus(t, http.StatusOK)
	if p := ui.Header.Get("Content-Security-Policy"); !strings.Contains(p, "default-src 'none'") || !strings.Contains(p, "frame-ancestors 'none'") {
		t.Errorf("the page has the policy %q", p)
	}
}

// publicListener claims to listen on an address that other hosts can reach.
type publicListener struct{ net.Listener }

func (l publicListener) Addr() net.Addr {
	return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: l.Listener.Addr().(*net.TCPAddr).Port}
}

// TestUpgradeOpensNothing: before the API existed, the HTTP port only served metrics, so it may be open to other
// machines. It must not serve keys there until access control is on, or the operator allows it.
func TestUpgradeOpensNothing(t *testing.T) {
	for _, allowed := range []bool{false, true} {
		var local string
		startNode(t, func(cfg *server.Config) {
			cfg.HTTPKeys, cfg.ListenHTTP = allowed, "127.0.0.1:0"
			cfg.Insecure = allowed
			ports := 0
			cfg.Listen = func(network, addr string) (net.Listener, error) {
				l, err := net.Listen(network, addr)
				ports++
				if err != nil || ports != 3 { // the HTTP port is opened third
					return l, err
				}
				local = l.Addr().String()
				return publicListener{l}, nil
			}
		})

		want := http.StatusForbidden
		if allowed {
			want = http.StatusOK
		}
		call(t, http.MethodPut, local, "/v1/keys/a", "1").wantStatus(t, want)
		call(t, http.MethodGet, local, "/v1/locks", "").wantStatus(t, want)
		call(t, http.MethodGet, local, "/v1/access", "").wantStatus(t, want) // roles contain names of keys
		call(t, http.MethodGet, local, "/metrics", "").wantStatus(t, http.StatusOK)
		call(t, http.MethodGet, local, "/v1/cluster", "").wantStatus(t, http.StatusOK)
	}
}
