package secure_test

import (
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/secure"
)

// TestLoopbackPortRejectsOtherSites: a port on loopback accepts only requests for names of its host and for allowed
// names, and writes only from pages of these names.
func TestLoopbackPortRejectsOtherSites(t *testing.T) {
	hostname, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	short, _, _ := strings.Cut(hostname, ".")
	const (
		addr    = "127.0.0.1:7402"
		allowed = "kvd.example.com"
	)
	site := secure.Site{OwnHosts: []string{"n1.example"}, AllowedHosts: []string{allowed}, AllowedHostsSetting: "--names"}
	ok := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})
	port := site.RequireLocalHost(site.BlockCrossOrigin(ok), &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 7402})

	for _, c := range []struct {
		host, origin string
		want         int
	}{
		{addr, "", 200}, {"localhost:7402", "", 200}, {"kvd.localhost", "", 200}, {"N1.example.", "", 200}, {allowed + ":80", "", 200},
		{hostname, "", 200}, {strings.ToUpper(short) + ":7402", "", 200}, {"host.docker.internal:7402", "", 200}, {"host.containers.internal", "", 200},
		{"evil.example", "", 421}, {"host.evil.example", "", 421}, {"evil.internal", "", 421}, {"www." + allowed, "", 421}, {hostname + ".evil.example", "", 421},

		{allowed, "http://" + allowed, 200},
		{addr, "http://" + allowed, 200}, // the proxy has replaced the name
		{addr, "http://" + allowed + ":8080", 200},
		{allowed + ":7402", "http://" + allowed + ":8080", 403}, // another port of that host
		{addr, "http://evil.example", 403}, {addr, "http://n1.example", 403}, {addr, "http://localhost:3000", 403},
		{addr, "http://" + hostname, 403}, {addr, "null", 403},
	} {
		r := httptest.NewRequest(http.MethodPut, "/", nil)
		r.Host = c.host
		if c.origin != "" {
			r.Header.Set("Origin", c.origin)
		}

		w := httptest.NewRecorder()
		port.ServeHTTP(w, r)
		if w.Code != c.want {
			t.Errorf("a page of %q writes to %q: status %d, want %d: %s", c.origin, c.host, w.Code, c.want, w.Body)
		}
		if says := strings.Contains(w.Body.String(), "--names"); says != (c.want != 200) {
			t.Errorf("a page of %q writes to %q: whether the setting is named is wrong: %s", c.origin, c.host, w.Body)
		}

		r.Header.Set("Sec-Fetch-Site", "cross-site")
		w = httptest.NewRecorder()
		port.ServeHTTP(w, r)
		if w.Code == 200 {
			t.Errorf("a page of another site writes to %q", c.host)
		}
	}
}
