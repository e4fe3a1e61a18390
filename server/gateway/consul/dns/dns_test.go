package dns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/kvd-io/kvd/server/gateway"
)

// catalog is a Catalog for tests.
type catalog struct {
	services  map[string][]Instance // by "NAME TAG"
	nodeAddrs map[string]string
}

func (c catalog) Service(_ context.Context, name, tag string) ([]Instance, error) {
	switch name {
	case "secret":
		return nil, ErrRefused
	case "broken":
		return nil, errors.New("no leader")
	}
	return slices.Clone(c.services[name+" "+tag]), nil
}

func (c catalog) NodeAddr(_ context.Context, name string) (string, error) {
	if name == "secret" {
		return "", ErrRefused
	}
	return c.nodeAddrs[name], nil
}

func (c catalog) LookupAddr(_ context.Context, addr netip.Addr) (string, error) {
	switch addr.String() {
	case "10.0.0.7":
		return "n1.node", nil
	case "2001:db8::1":
		return "web.service", nil
	case "10.0.0.1":
		return "", ErrRefused
	}
	return "", nil
}

// instanceAt returns an instance at a host, on the catalog node 10.9.9.9.
func instanceAt(host string, port, weight uint16) Instance {
	return Instance{Host: host, NodeAddr: "10.9.9.9", Port: port, Weight: weight}
}

// exampleCatalog has a service for each kind of host.
var exampleCatalog = catalog{
	services: map[string][]Instance{
		"web ":     {instanceAt("10.0.0.7", 80, 1), instanceAt("2001:db8::1", 81, 1), instanceAt("10.0.0.7", 82, 5)},
		"web v1":   {instanceAt("10.0.0.8", 80, 1)},
		"web a.b":  {instanceAt("10.0.0.8", 80, 1)},
		"double ":  {instanceAt("10.0.0.7", 80, 1), instanceAt("10.0.0.7", 80, 9), instanceAt("::ffff:10.0.0.7", 80, 2)},
		"outside ": {instanceAt("db.example", 5432, 1), instanceAt("bad..name", 1, 1), instanceAt(strings.Repeat("a", 64), 1, 1)},
		"shop ":    {instanceAt("Web.service.consul", 80, 1)},
		"mall ":    {instanceAt("shop.service.dc1.dc.consul.", 80, 1)},
		"both ":    {instanceAt("web.service.consul", 80, 1), instanceAt("10.0.0.9", 80, 1)},
		"self ":    {instanceAt("self.service.consul", 80, 1)},
		"one ":     {instanceAt("two.service.consul", 80, 1)},
		"two ":     {instanceAt("one.service.consul", 80, 1)},
		"dead ":    {instanceAt("none.service.consul", 80, 1)},
		"flaky ":   {instanceAt("broken.service.consul", 80, 1)},
		"onnode ":  {instanceAt("n1.node.consul", 80, 1)},
		"consul ":  {instanceAt("10.0.0.1", 8300, 1)},
		"many ":    manyInstances(100),
	},
	nodeAddrs: map[string]string{"n1": "10.0.0.1", "a.b": "2001:db8::2", "named": "web.service.consul", "elsewhere": "host.example"},
}

func manyInstances(n int) (instances []Instance) {
	for i := range n {
		instances = append(instances, instanceAt(fmt.Sprintf("10.0.%d.%d", i/256, i%256), 80, 1))
	}
	return instances
}

// query is a DNS query of a client.
type query struct {
	name       string
	recordType dnsmessage.Type
	ednsSize   int // size that the client announces; 0: no EDNS
	tcp        bool
}

// queryServer returns the response to a query.
func queryServer(t *testing.T, c Catalog, q query) (m dnsmessage.Message, size int) {
	t.Helper()
	req := dnsmessage.Message{
		Header:    dnsmessage.Header{ID: 7},
		Questions: []dnsmessage.Question{{Name: dnsmessage.MustNewName(q.name), Type: q.recordType, Class: dnsmessage.ClassINET}},
	}
	if q.ednsSize > 0 {
		var h dnsmessage.ResourceHeader
		if err := h.SetEDNS0(q.ednsSize, 0, false); err != nil {
			t.Fatal(err)
		}
		req.Additionals = []dnsmessage.Resource{{Header: h, Body: &dnsmessage.OPTResource{}}}
	}
	data, err := req.Pack()
	if err != nil {
		t.Fatal(err)
	}

	size = 0
	if q.tcp {
		size = maxMessageBytes
	}
	out := New("dc1", c).respond(t.Context(), data, size)
	if err := m.Unpack(out); err != nil {
		t.Fatalf("%+v: %v", q, err)
	}
	if m.ID != 7 || !m.Response || len(m.Questions) != 1 || m.Questions[0] != req.Questions[0] {
		t.Errorf("%+v: the answer begins with %+v %v", q, m.Header, m.Questions)
	}
	return m, len(out)
}

// recordTexts formats records as text. It includes a record's owner name if that differs from the queried name.
func recordTexts(queried string, records []dnsmessage.Resource) (texts []string) {
	for _, r := range records {
		text := ""
		switch b := r.Body.(type) {
		case *dnsmessage.AResource:
			text = netip.AddrFrom4(b.A).String()
		case *dnsmessage.AAAAResource:
			text = netip.AddrFrom16(b.AAAA).String()
		case *dnsmessage.CNAMEResource:
			text = b.CNAME.String()
		case *dnsmessage.NSResource:
			text = b.NS.String()
		case *dnsmessage.PTRResource:
			text = b.PTR.String()
		case *dnsmessage.SRVResource:
			text = fmt.Sprintf("%s:%d/%d", b.Target, b.Port, b.Weight)
		case *dnsmessage.SOAResource:
			text = "SOA"
		case *dnsmessage.OPTResource:
			continue
		}

		if owner := r.Header.Name.String(); !strings.EqualFold(owner, queried) {
			text = owner + "=" + text
		}
		texts = append(texts, text)
	}
	slices.Sort(texts)
	return texts
}

func TestAnswersByName(t *testing.T) {
	const a, aaaa, srv, ptr = dnsmessage.TypeA, dnsmessage.TypeAAAA, dnsmessage.TypeSRV, dnsmessage.TypePTR
	const ns, soa, any = dnsmessage.TypeNS, dnsmessage.TypeSOA, dnsmessage.TypeALL
	const missing, refused = dnsmessage.RCodeNameError, dnsmessage.RCodeRefused
	const web7 = "0a000007.addr.dc1.consul."
	for _, c := range []struct {
		name  string
		kind  dnsmessage.Type
		rcode dnsmessage.RCode
		want  string
	}{
		{"web.service.consul.", a, 0, "10.0.0.7"},
		{"WEB.Service.Consul.", a, 0, "10.0.0.7"},
		{"web.service.consul.", aaaa, 0, "2001:db8::1"},
		{"web.service.consul.", any, 0, "10.0.0.7 2001:db8::1"},
		{"web.service.consul.", dnsmessage.TypeMX, 0, ""},
		{"v1.web.service.consul.", a, 0, "10.0.0.8"},
		{"a.b.web.service.consul.", a, 0, "10.0.0.8"},
		{"none.service.consul.", a, missing, ""},
		{"secret.service.consul.", a, refused, ""},
		{"broken.service.consul.", a, dnsmessage.RCodeServerFailure, ""},
		{"flaky.service.consul.", a, dnsmessage.RCodeServerFailure, ""},
		{"flaky.service.consul.", dnsmessage.TypeCNAME, 0, "broken.service.consul."},
		{"flaky.service.consul.", srv, 0, "broken.service.consul.:80/1"},

		{"web.service.dc1.consul.", a, 0, "10.0.0.7"},
		{"web.service.dc1.dc.consul.", a, 0, "10.0.0.7"},
		{"_web._tcp.dc1.dc.consul.", srv, 0, web7 + ":80/1 " + web7 + ":82/5 20010db8000000000000000000000001.addr.dc1.consul.:81/1"},
		{"n1.node.dc1.dc.consul.", a, 0, "10.0.0.1"},
		{"web.service.dc2.consul.", a, missing, ""},
		{"web.service.dc2.dc.consul.", a, missing, ""},
		{"web.service.dc.consul.", a, missing, ""},
		{"web.service.dc1.dc1.consul.", a, missing, ""},

		{"_web._v1.service.consul.", srv, 0, "0a000008.addr.dc1.consul.:80/1"},
		{"_double._tcp.service.consul.", srv, 0, web7 + ":80/9"},
		{"_none._tcp.service.consul.", srv, missing, ""},
		{web7, a, 0, "10.0.0.7"},
		{"0a000007.addr.consul.", a, 0, "10.0.0.7"},
		{"0a0000.addr.dc1.consul.", a, missing, ""},
		{"x.0a000007.addr.dc1.consul.", a, missing, ""},

		// The host of a service can be a name, too. Then the answer has a CNAME record, and the addresses of that name.
		{"shop.service.consul.", a, 0, "Web.service.consul. Web.service.consul.=10.0.0.7"},
		{"shop.service.consul.", aaaa, 0, "Web.service.consul. Web.service.consul.=2001:db8::1"},
		{"mall.service.consul.", a, 0, "Web.service.consul.=10.0.0.7 shop.service.dc1.dc.consul. shop.service.dc1.dc.consul.=Web.service.consul."},
		{"_shop._tcp.service.consul.", srv, 0, "Web.service.consul.:80/1"},
		{"both.service.consul.", a, 0, "10.0.0.9"},
		{"self.service.consul.", a, 0, "10.9.9.9"},
		{"one.service.consul.", a, 0, "two.service.consul. two.service.consul.=one.service.consul."},
		{"dead.service.consul.", a, 0, "none.service.consul."},
		{"onnode.service.consul.", a, 0, "n1.node.consul. n1.node.consul.=10.0.0.1"},
		{"outside.service.consul.", a, 0, "db.example."},
		{"outside.service.consul.", dnsmessage.TypeCNAME, 0, "db.example."},
		{"outside.service.consul.", srv, 0, "db.example.:5432/1"},

		{"n1.node.consul.", a, 0, "10.0.0.1"},
		{"N1.Node.consul.", a, 0, "10.0.0.1"},
		{"n1.node.consul.", aaaa, 0, ""},
		{"n1.node.consul.", srv, 0, ""},
		{"a.b.node.consul.", aaaa, 0, "2001:db8::2"},
		{"named.node.consul.", a, 0, "web.service.consul. web.service.consul.=10.0.0.7"},
		{"elsewhere.node.consul.", a, 0, "host.example."},
		{"n9.node.consul.", a, missing, ""},
		{"secret.node.consul.", a, refused, ""},

		{"7.0.0.10.in-addr.arpa.", ptr, 0, "n1.node.dc1.consul."},
		{"7.0.0.10.IN-ADDR.arpa.", ptr, 0, "n1.node.dc1.consul."},
		{"7.0.0.10.in-addr.arpa.", a, 0, ""},
		{"1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa.", ptr, 0, "web.service.dc1.consul."},
		{"9.0.0.10.in-addr.arpa.", ptr, missing, ""},
		{"1.0.0.10.in-addr.arpa.", ptr, refused, ""},
		{"0.0.10.in-addr.arpa.", ptr, 0, ""},
		{"256.0.0.10.in-addr.arpa.", ptr, missing, ""},
		{"1.7.0.0.10.in-addr.arpa.", ptr, missing, ""},
		{"in-addr.arpa.", soa, 0, "SOA"},
		{"in-addr.arpa.", ns, 0, ""},

		{"consul.", ns, 0, "0a000001.addr.dc1.consul."},
		{"consul.", soa, 0, "SOA"},
		{"consul.", any, 0, "0a000001.addr.dc1.consul. SOA"},
		{"consul.", a, 0, ""},
		// Resolvers query these on their way to a subdomain.
		{"service.consul.", a, 0, ""},
		{"_tcp.service.consul.", a, 0, ""},
		{"_tcp.consul.", a, 0, ""},
		{"node.dc1.consul.", a, 0, ""},
		{"addr.dc1.consul.", a, 0, ""},
		{"dc1.consul.", a, 0, ""},
		{"dc1.dc.consul.", a, 0, ""},
		{"dc.consul.", a, 0, ""},
		{"web.consul.", a, missing, ""},
		{"web.myconsul.", a, refused, ""},
		{"example.com.", a, refused, ""},
		{".", a, refused, ""},
	} {
		m, _ := queryServer(t, exampleCatalog, query{name: c.name, recordType: c.kind})
		if got := strings.Join(recordTexts(c.name, m.Answers), " "); m.RCode != c.rcode || got != c.want {
			t.Errorf("%s %s: %s %q, want %s %q", c.name, c.kind, m.RCode, got, c.rcode, c.want)
		}
		if m.Authoritative == (m.RCode == refused) {
			t.Errorf("%s %s: %s, and authoritative is %t", c.name, c.kind, m.RCode, m.Authoritative)
		}
		if wanted := len(m.Answers) == 0 && m.Authoritative; len(m.Authorities) == 1 != wanted {
			t.Errorf("%s %s: the authority section has %v", c.name, c.kind, m.Authorities)
		}
	}
}

// TestAdditionalRecords: the response to an SRV query has the addresses of the targets, each of them once.
func TestAdditionalRecords(t *testing.T) {
	for name, want := range map[string]string{
		"_web._tcp.service.consul.":    "0a000007.addr.dc1.consul.=10.0.0.7 20010db8000000000000000000000001.addr.dc1.consul.=2001:db8::1",
		"_shop._tcp.service.consul.":   "Web.service.consul.=10.0.0.7 Web.service.consul.=2001:db8::1",
		"_onnode._tcp.service.consul.": "n1.node.consul.=10.0.0.1",
		"_outside._tcp.consul.":        "",
		"_one._tcp.consul.":            "one.service.consul.=two.service.consul. two.service.consul.=one.service.consul.",
	} {
		m, _ := queryServer(t, exampleCatalog, query{name: name, recordType: dnsmessage.TypeSRV})
		if got := strings.Join(recordTexts(name, m.Additionals), " "); got != want {
			t.Errorf("%s: %q, want %q", name, got, want)
		}
	}
}

// TestResponseSizes: a response uses the size that the client accepts. If it has only a part of the SRV records, it is
// marked as truncated. A response with only a part of the addresses is not marked, because any address will do.
func TestResponseSizes(t *testing.T) {
	const a, srv = dnsmessage.TypeA, dnsmessage.TypeSRV
	for _, c := range []struct {
		query
		answers, additional int
		truncated           bool
	}{
		{query{"many.service.consul.", a, 0, false}, 29, 0, false},
		{query{"many.service.consul.", a, 100, false}, 29, 0, false},
		{query{"many.service.consul.", a, 1232, false}, 74, 0, false},
		{query{"many.service.consul.", a, 4096, false}, 100, 0, false},
		{query{"many.service.consul.", a, 0, true}, 100, 0, false},
		{query{"many.service.consul.", srv, 0, false}, 10, 0, true},
		{query{"many.service.consul.", srv, 1232, false}, 26, 0, true},
		{query{"many.service.consul.", srv, 8192, false}, 100, 100, false},
		{query{"many.service.consul.", srv, 65535, false}, 100, 100, false},
		{query{"many.service.consul.", srv, 0, true}, 100, 100, false},
	} {
		m, size := queryServer(t, exampleCatalog, c.query)
		additional := len(recordTexts("", m.Additionals))
		if len(m.Answers) != c.answers || additional != c.additional || m.Truncated != c.truncated {
			t.Errorf("%+v: %d answers and %d additional records in %d bytes, truncated is %t", c, len(m.Answers), additional, size, m.Truncated)
		}

		// HAProxy uses the servers in the last answer. If it has other ones each time, connections break all the time.
		if second, _ := queryServer(t, exampleCatalog, c.query); c.recordType == srv && !slices.Equal(recordTexts("", m.Answers), recordTexts("", second.Answers)) {
			t.Errorf("%+v: two answers differ", c)
		}
	}
}

// startServer starts a server with the example's names on free ports, until the test ends. The address and network are
// those for UDP.
func startServer(t *testing.T, network string, ip net.IP) (udp *net.UDPConn, tcp net.Listener) {
	t.Helper()
	udp, err := net.ListenUDP(network, &net.UDPAddr{IP: ip})
	if err != nil {
		t.Fatal(err)
	}
	tcp, err = new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := New("dc1", exampleCatalog)
	s.Serve(udp, tcp)
	t.Cleanup(s.Close)
	return udp, tcp
}

// TestQueriesByUDPAndTCP queries over UDP and TCP, as applications do.
func TestQueriesByUDPAndTCP(t *testing.T) {
	udp, tcp := startServer(t, "udp", net.IPv4(127, 0, 0, 1))
	for _, network := range []string{"udp", "tcp"} {
		r := &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, asked, _ string) (net.Conn, error) {
			if network == "tcp" || strings.HasPrefix(asked, "tcp") {
				return new(net.Dialer).DialContext(ctx, "tcp", tcp.Addr().String())
			}
			return new(net.Dialer).DialContext(ctx, "udp", udp.LocalAddr().String())
		}}
		if addrs, err := r.LookupHost(t.Context(), "shop.service.consul."); err != nil || len(addrs) != 2 {
			t.Errorf("%s: got %v, %v", network, addrs, err)
		}
		if _, srvs, err := r.LookupSRV(t.Context(), "many", "tcp", "consul."); err != nil || len(srvs) != 100 {
			t.Errorf("%s: got %d instances, %v", network, len(srvs), err)
		}
		if names, err := r.LookupAddr(t.Context(), "10.0.0.7"); err != nil || !slices.Equal(names, []string{"n1.node.dc1.consul."}) {
			t.Errorf("%s: 10.0.0.7 is %v, %v", network, names, err)
		}
	}
}

// TestOversizedQuery: a connection that announces an oversized query is closed immediately.
func TestOversizedQuery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := net.Pipe()
		go New("dc1", exampleCatalog).serveConnection(server)
		client.Write([]byte{0xff, 0xff})
		if n, _ := client.Write(make([]byte, maxMessageBytes)); n > 0 {
			t.Errorf("the server read %d bytes, want 0", n)
		}
	})
}

// TestOutcomes: each query is counted by its response code.
func TestOutcomes(t *testing.T) {
	var got []gateway.Outcome
	s := New("dc1", exampleCatalog)
	s.Metrics = func(outcome gateway.Outcome, _ time.Time, _ bool) { got = append(got, outcome) }
	question := dnsmessage.Question{Name: dnsmessage.MustNewName("shop.service.consul."), Type: dnsmessage.TypeA, Class: dnsmessage.ClassINET}
	for _, questions := range [][]dnsmessage.Question{{question}, {question, question}} {
		query, _ := (&dnsmessage.Message{Questions: questions}).Pack()
		s.respond(t.Context(), query, 0)
	}
	if want := []gateway.Outcome{gateway.OK, gateway.Rejected}; !slices.Equal(got, want) {
		t.Errorf("got the outcomes %v, want %v", got, want)
	}
}
