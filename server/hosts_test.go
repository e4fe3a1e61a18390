package server

import (
	"net"
	"slices"
	"testing"
)

// TestAdvertisedHosts: clients reach a node by the names that it advertises, and a pod also by the name of its service.
func TestAdvertisedHosts(t *testing.T) {
	for _, tc := range []struct {
		node, host string
		want       []string
	}{
		{"kvd-0", "kvd-0.kvd.default.svc", []string{"kvd-0.kvd.default.svc", "kvd.default.svc"}},
		{"kvd-0", "kvd-0.kvd.default.svc.cluster.local", []string{"kvd-0.kvd.default.svc.cluster.local", "kvd.default.svc.cluster.local"}},
		{"kvd-0", "kvd-1.kvd.default.svc", []string{"kvd-1.kvd.default.svc"}},
		{"n1", "n1.example.com", []string{"n1.example.com"}},
		{"n1", "fe80::1%eth0", []string{"fe80::1"}},
	} {
		addr := "[" + tc.host + "]:7400"
		if got := (Config{Name: tc.node, AdvertiseClient: addr, AdvertisePeer: addr}).hosts(); !slices.Equal(got, tc.want) {
			t.Errorf("node %s at %s: %q, want %q", tc.node, tc.host, got, tc.want)
		}
	}
}

// TestCertificateHosts: a certificate that a node makes itself has all names that clients may use, each of them once.
func TestCertificateHosts(t *testing.T) {
	c := Config{
		Name:             "n1",
		AdvertiseClient:  "db1:7400",
		AdvertiseHTTP:    "db1:7402",
		ListenClient:     "10.0.0.1:7400",
		ListenHTTP:       "[fe80::1%eth0]:7402",
		ListenEtcd:       "10.0.0.2:2379",
		CertificateHosts: []string{"db.example.com", "db1"},
	}
	got, want := c.certificateHosts(), []string{"10.0.0.1", "10.0.0.2", "127.0.0.1", "::1", "db.example.com", "db1", "fe80::1", "localhost"}
	if !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}

	c.AdvertisePeer = "n1.kvd.default.svc:7401"
	for _, host := range []string{
		"n1.kvd", "n1.kvd.default", "n1.kvd.default.svc", "n1.kvd.default.svc.cluster.local",
		"kvd", "kvd.default", "kvd.default.svc", "kvd.default.svc.cluster.local",
	} {
		if !slices.Contains(c.certificateHosts(), host) {
			t.Errorf("%q lacks %s", c.certificateHosts(), host)
		}
	}

	addrs, err := net.InterfaceAddrs()
	if err != nil || len(addrs) == 0 {
		t.Skip("no interfaces")
	}
	c.ListenClient = "0.0.0.0:7400"
	if hostIP := addrs[0].(*net.IPNet).IP.String(); !slices.Contains(c.certificateHosts(), hostIP) {
		t.Errorf("%q lacks the host's address %s", c.certificateHosts(), hostIP)
	}
}
