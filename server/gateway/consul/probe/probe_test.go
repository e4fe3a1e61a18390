package probe

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
)

// ownHost has registered the checks, and otherHost has not. TestMain may choose other addresses.
var ownHost, otherHost = "127.0.0.2", "127.0.0.3"

// cloudCredentials is the address at which hosts in a cloud request credentials.
const cloudCredentials = "169.254.169.254"

// listen opens a port on a loopback address.
func listen(t *testing.T, host string) net.Listener {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", net.JoinHostPort(host, "0"))
	if err != nil {
		t.Skipf("this host has no address %s: %v", host, err)
	}
	t.Cleanup(func() { l.Close() })
	return l
}

// httpService serves HTTP on an address and counts the calls.
func httpService(t *testing.T, host string, handler http.HandlerFunc) (port string, calls *atomic.Int32) {
	t.Helper()
	calls = new(atomic.Int32)
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		handler(w, r)
	}))
	s.Listener = listen(t, host)
	s.Start()
	t.Cleanup(s.Close)
	_, port, _ = net.SplitHostPort(s.Listener.Addr().String())
	return port, calls
}

func respond(status int, text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		_, _ = io.WriteString(w, text)
	}
}

// resolverFor returns a resolver for the given names. Each query for a name returns the next of its addresses; the last
// one is repeated.
func resolverFor(t *testing.T, addrsByName map[string][]string) *net.Resolver {
	t.Helper()
	port, err := new(net.ListenConfig).ListenPacket(t.Context(), "udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { port.Close() })

	go func() {
		data := make([]byte, 1500)
		for {
			n, from, err := port.ReadFrom(data)
			if err != nil {
				return
			}
			var m dnsmessage.Message
			if m.Unpack(data[:n]) != nil || len(m.Questions) != 1 {
				continue
			}

			m.Response = true
			m.Additionals = nil
			q := m.Questions[0]
			if name := strings.TrimSuffix(q.Name.String(), "."); q.Type == dnsmessage.TypeA && len(addrsByName[name]) > 0 {
				m.Answers = []dnsmessage.Resource{{
					Header: dnsmessage.ResourceHeader{Name: q.Name, Type: q.Type, Class: q.Class},
					Body:   &dnsmessage.AResource{A: netip.MustParseAddr(addrsByName[name][0]).As4()},
				}}
				if len(addrsByName[name]) > 1 {
					addrsByName[name] = addrsByName[name][1:]
				}
			}
			out, _ := m.Pack()
			_, _ = port.WriteTo(out, from)
		}
	}()

	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "udp", port.LocalAddr().String())
	}}
}

// TestHTTP: 2xx passes, 429 warns, and everything else is critical.
func TestHTTP(t *testing.T) {
	for status, want := range map[int]Status{200: Passing, 204: Passing, 429: Warning, 404: Critical, 500: Critical} {
		port, _ := httpService(t, ownHost, respond(status, ""))
		if got, output := new(Caller).Call(t.Context(), ownHost, &Target{HTTP: "http://localhost:" + port, Timeout: MaxTimeout}); got != want {
			t.Errorf("status %d: %s, %s", status, got, output)
		}
	}

	port, _ := httpService(t, ownHost, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		fmt.Fprint(w, r.Method, r.Host, r.Header.Get("X-A"), string(body), strings.Repeat("x", 2*MaxOutput))
	})
	_, output := new(Caller).Call(t.Context(), ownHost, &Target{
		HTTP:    "http://127.0.0.1:" + port,
		Method:  "POST",
		Header:  map[string][]string{"x-a": {"b"}, "host": {"example"}},
		Body:    "body",
		Timeout: MaxTimeout,
	})
	if !strings.Contains(output, "200 OK Output: POSTexamplebbodyxxx") || len(output) != MaxOutput {
		t.Errorf("got %d bytes: %.100s", len(output), output)
	}
}

// TestOnlyOwnHost tries to make a check call another host than the one that has registered it.
func TestOnlyOwnHost(t *testing.T) {
	otherPort, reached := httpService(t, otherHost, respond(200, "secret"))
	ownPort, _ := httpService(t, ownHost, func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, "http://"+net.JoinHostPort(otherHost, otherPort)+"/", http.StatusFound)
	})
	resolver := resolverFor(t, map[string][]string{
		"other.test":  {otherHost},
		"second.test": {ownHost, otherHost},
		"own.test":    {ownHost},
	})
	c := &Caller{Resolver: resolver}
	try := func(host string) (Status, string) {
		return c.Call(t.Context(), ownHost, &Target{HTTP: "http://" + host + ":" + otherPort, Timeout: MaxTimeout})
	}

	b := netip.MustParseAddr(otherHost).As4()
	number := binary.BigEndian.Uint32(b[:])
	if _, output := try(otherHost); !strings.Contains(output, otherHost+": health checks may only connect") || !strings.Contains(output, "--consul-checks") {
		t.Errorf("the output does not explain the rejection: %s", output)
	}
	for _, host := range []string{
		otherHost,
		"other.test",                 // a name that resolves to it
		"[::ffff:" + otherHost + "]", // the address within one of IPv6
		fmt.Sprintf("[::ffff:%x:%x]", number>>16, number&0xffff),
		fmt.Sprint(number), // other spellings, which some systems accept
		fmt.Sprintf("0x%x.%d", b[0], number&0xffffff),
		fmt.Sprintf("0%o.%d.%d.%d", b[0], b[1], b[2], b[3]),
	} {
		if status, output := try(host); status != Critical || strings.Contains(output, "secret") {
			t.Errorf("%s was called: %s", host, output)
		}
	}

	if status, _ := c.Call(t.Context(), ownHost, &Target{HTTP: "http://own.test:" + ownPort}); status != Critical {
		t.Error("a redirect is no healthy service")
	}
	try("second.test") // the first answer is the host's address, and the second is not
	try("second.test")
	for _, target := range []Target{{TCP: otherHost + ":" + otherPort}, {GRPC: otherHost + ":" + otherPort}, {GRPC: "other.test:" + otherPort + "/x"}} {
		if status, output := c.Call(t.Context(), ownHost, &target); status != Critical {
			t.Errorf("%+v: %s", target, output)
		}
	}
	if n := reached.Load(); n != 0 {
		t.Fatalf("the other host was called %d times", n)
	}

	c.Networks = []netip.Prefix{netip.MustParsePrefix(otherHost + "/32")}
	if status, output := try("other.test"); status != Passing {
		t.Errorf("the operator allows it: %s", output)
	}
}

// TestCloudCredentialsAreRejected: no check can call the credential service of a cloud, even if the operator allows all
// networks.
func TestCloudCredentialsAreRejected(t *testing.T) {
	port, calls := httpService(t, cloudCredentials, respond(200, "secret"))
	c := &Caller{
		Networks: []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")},
		Resolver: resolverFor(t, map[string][]string{"cloud.test": {cloudCredentials}}),
	}
	for _, registrant := range []string{ownHost, cloudCredentials} {
		for _, host := range []string{cloudCredentials, "[::ffff:" + cloudCredentials + "]", "cloud.test", "localhost"} {
			if status, output := c.Call(t.Context(), registrant, &Target{HTTP: "http://" + host + ":" + port, Timeout: time.Second}); status != Critical {
				t.Errorf("%s was called for %s: %s", host, registrant, output)
			}
		}
	}
	if n := calls.Load(); n != 0 {
		t.Errorf("it was called %d times", n)
	}
}

// TestAllowedAddresses checks the address rules without connecting. Some addresses are rejected even if all networks are
// allowed.
func TestAllowedAddresses(t *testing.T) {
	everything := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
	ownAddrs := []netip.Addr{netip.MustParseAddr("10.0.0.7")}
	for addr, want := range map[string]struct{ alone, everywhere bool }{
		"10.0.0.7":               {true, true},
		"::ffff:10.0.0.7":        {true, true},
		"64:ff9b::a00:7":         {true, true}, // translated to 10.0.0.7 by routers
		"10.0.0.8":               {false, true},
		"2001:db8::1":            {false, true},
		"127.0.0.1":              {false, true},
		"::1":                    {false, true},
		"0.0.0.0":                {}, // the kernel connects to this host
		"::":                     {},
		"169.254.169.254":        {},
		"::ffff:169.254.169.254": {},
		"64:ff9b::a9fe:a9fe":     {},
		"fe80::1%eth0":           {},
		"224.0.0.1":              {},
	} {
		target := netip.MustParseAddr(addr)
		if got := (&dialer{Caller: &Caller{}}).allows(target, ownAddrs); got != want.alone {
			t.Errorf("%s: got %t", addr, got)
		}
		if got := (&dialer{Caller: &Caller{Networks: everything}}).allows(target, ownAddrs); got != want.everywhere {
			t.Errorf("%s, with everything allowed: got %t", addr, got)
		}
		if never := !want.everywhere; never && (&dialer{Caller: &Caller{}}).allows(target, []netip.Addr{canonicalAddr(target)}) {
			t.Errorf("%s may be called for a host of that address", addr)
		}
	}
}

// TestProxyEnvironmentIsIgnored: checks do not use a proxy from the environment.
func TestProxyEnvironmentIsIgnored(t *testing.T) {
	port, calls := httpService(t, otherHost, respond(200, ""))
	proxy := "http://" + net.JoinHostPort(otherHost, port)
	for _, name := range []string{"HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"} {
		t.Setenv(name, proxy)
	}
	ownPort, _ := httpService(t, ownHost, respond(200, ""))
	for _, target := range []Target{{HTTP: "http://localhost:" + ownPort}, {GRPC: "localhost:" + ownPort}} {
		new(Caller).Call(t.Context(), ownHost, &target)
	}
	if calls.Load() != 0 {
		t.Error("the proxy was called")
	}
}

func TestTCP(t *testing.T) {
	l := listen(t, ownHost)
	_, port, _ := net.SplitHostPort(l.Addr().String())
	for _, host := range []string{"localhost:", ":", "0.0.0.0:", "[::]:", ownHost + ":"} {
		if status, output := new(Caller).Call(t.Context(), ownHost, &Target{TCP: host + port, Timeout: MaxTimeout}); status != Passing {
			t.Errorf("%s: %s", host, output)
		}
	}
	l.Close()
	if status, _ := new(Caller).Call(t.Context(), ownHost, &Target{TCP: "localhost:" + port}); status != Critical {
		t.Error("a closed port passes")
	}
}

func TestGRPC(t *testing.T) {
	l := listen(t, ownHost)
	s, states := grpc.NewServer(), health.NewServer()
	grpc_health_v1.RegisterHealthServer(s, states)
	states.SetServingStatus("ill", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	go s.Serve(l)
	defer s.Stop()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	for service, want := range map[string]Status{"": Passing, "/ill": Critical, "/unknown": Critical} {
		if status, output := new(Caller).Call(t.Context(), ownHost, &Target{GRPC: "localhost:" + port + service, Timeout: MaxTimeout}); status != want {
			t.Errorf("%q: %s, %s", service, status, output)
		}
	}
}

func TestCheck(t *testing.T) {
	for _, invalid := range []Target{
		{HTTP: "localhost:80"},
		{HTTP: "file:///etc/passwd"},
		{HTTP: "http://a b"},
		{HTTP: "http://a", Method: "a b"},
		{TCP: "a"},
		{GRPC: "a/b"},
	} {
		if invalid.Validate() == nil {
			t.Errorf("%+v is accepted", invalid)
		}
	}
	for _, valid := range []Target{{HTTP: "https://a:1/b?c"}, {TCP: "a:1"}, {GRPC: "a:1/b"}} {
		if err := valid.Validate(); err != nil {
			t.Error(err)
		}
	}
}
