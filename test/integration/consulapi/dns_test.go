package consulapi

import (
	"context"
	"errors"
	"net"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/test/harness/loopback"
)

// resolver returns a resolver that queries the node.
func (a *agent) resolver(t *testing.T) *net.Resolver {
	t.Helper()
	addr := loopback.Free(t, 1)[0]
	if err := a.consul.ServeDNS(addr); err != nil {
		t.Fatal(err)
	}
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, addr)
	}}
}

// TestDNS: DNS returns the addresses of healthy services.
func TestDNS(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	r := a.resolver(t)
	a.register(t, "10.0.0.7", `{"Name":"web","Port":80,"Tags":["blue"]}`)
	a.register(t, "10.0.0.8", `{"Name":"web","Port":80,"Address":"10.0.0.9"}`)
	a.register(t, "10.0.0.10", `{"Name":"web","Port":80,"Check":{"TTL":"1m"}}`) // critical, because it has sent no heartbeat

	addrs, err := r.LookupHost(t.Context(), "web.service.consul.")
	slices.Sort(addrs)
	if err != nil || !slices.Equal(addrs, []string{"10.0.0.7", "10.0.0.9"}) {
		t.Errorf("web is at %v, %v", addrs, err)
	}
	if addrs, err := r.LookupHost(t.Context(), "blue.web.service.dc1.consul."); err != nil || !slices.Equal(addrs, []string{"10.0.0.7"}) {
		t.Errorf("web with the tag blue is at %v, %v", addrs, err)
	}
	if _, srvs, err := r.LookupSRV(t.Context(), "web", "tcp", "service.consul."); err != nil || len(srvs) != 2 || srvs[0].Port != 80 {
		t.Errorf("the SRV records are %v, %v", srvs, err)
	}
	if addrs, err := r.LookupHost(t.Context(), "consul.service.consul."); err != nil || len(addrs) != 1 {
		t.Errorf("consul is at %v, %v", addrs, err)
	}

	a.put(t, "/agent/service/register", `{"Name":"shop","Address":"web.service.consul","Port":80}`)
	if addrs, err := r.LookupHost(t.Context(), "shop.service.consul."); err != nil || len(addrs) != 2 {
		t.Errorf("shop, whose address is the name of web, is at %v, %v", addrs, err)
	}

	missing := new(net.DNSError)
	if _, err := r.LookupHost(t.Context(), "db.service.consul."); !errors.As(err, &missing) || !missing.IsNotFound {
		t.Errorf("lookup of an unknown service: %v", err)
	}

	a.enableAccess(t, nil)
	if addrs, err := r.LookupHost(t.Context(), "web.service.consul."); err == nil {
		t.Errorf("DNS returns %v for web, although reads need a login", addrs)
	}
}

// TestCatalogNodeNames: DNS returns the addresses of catalog nodes, and the names of catalog nodes and services for an address.
func TestCatalogNodeNames(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	r := a.resolver(t)
	a.put(t, "/catalog/register", `{"Node":"Printer","Address":"10.0.0.20"}`)
	a.put(t, "/catalog/register", `{"Node":"site","Address":"printer.node.consul"}`)
	a.register(t, "10.0.0.7", `{"Name":"web","Port":80}`)
	a.register(t, "10.0.0.7", `{"Name":"Cache","Port":81}`)
	a.register(t, "10.0.0.8", `{"Name":"db","Address":"2001:DB8::1"}`)

	for name, want := range map[string]string{
		"n1.node.consul.": "127.0.0.1", "printer.node.dc1.dc.consul.": "10.0.0.20", "site.node.consul.": "10.0.0.20", "10.0.0.7.node.consul.": "10.0.0.7",
	} {
		if addrs, err := r.LookupHost(t.Context(), name); err != nil || !slices.Equal(addrs, []string{want}) {
			t.Errorf("%s is at %v, %v; want %s", name, addrs, err, want)
		}
	}

	for addr, want := range map[string]string{
		"10.0.0.20": "Printer.node.dc1.consul.", "10.0.0.7": "cache.service.dc1.consul.", "2001:db8::1": "db.service.dc1.consul.",
	} {
		if names, err := r.LookupAddr(t.Context(), addr); err != nil || !slices.Equal(names, []string{want}) {
			t.Errorf("%s is %v, %v; want %s", addr, names, err, want)
		}
	}
	if servers, err := r.LookupNS(t.Context(), "consul."); err != nil || len(servers) != 1 || servers[0].Host != "7f000001.addr.dc1.consul." {
		t.Errorf("the name servers are %v, %v", servers, err)
	}

	missing := new(net.DNSError)
	for _, name := range []string{"n2.node.consul.", "10.0.0.9.node.consul."} {
		if addrs, err := r.LookupHost(t.Context(), name); !errors.As(err, &missing) || !missing.IsNotFound {
			t.Errorf("%s is at %v, %v", name, addrs, err)
		}
	}
	if names, err := r.LookupAddr(t.Context(), "10.0.0.9"); !errors.As(err, &missing) || !missing.IsNotFound {
		t.Errorf("10.0.0.9 is %v, %v", names, err)
	}

	a.enableAccess(t, nil)
	if addrs, err := r.LookupHost(t.Context(), "n1.node.consul."); err == nil {
		t.Errorf("DNS returns %v for n1, although reads need a login", addrs)
	}
	if names, err := r.LookupAddr(t.Context(), "10.0.0.7"); err == nil {
		t.Errorf("DNS returns %v for 10.0.0.7, although reads need a login", names)
	}
}
