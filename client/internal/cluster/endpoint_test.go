package cluster

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/wire"
	"github.com/kvd-io/kvd/test/harness/badnet"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// nameTest has a network in memory, and a resolver for the name kvd.test.
type nameTest struct {
	*testing.T
	net *memnet.Network

	mu        sync.Mutex // guards the fields below
	addresses []string   // none: the lookup fails
	delay     time.Duration
}

func withName(t *testing.T, test func(*nameTest)) {
	synctest.Test(t, func(t *testing.T) { test(&nameTest{T: t, net: memnet.New()}) })
}

func (t *nameTest) resolveTo(delay time.Duration, addresses ...string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.addresses, t.delay = addresses, delay
}

func (t *nameTest) lookupHost(ctx context.Context, _ string) ([]string, error) {
	t.mu.Lock()
	addresses, delay := t.addresses, t.delay
	t.mu.Unlock()
	select {
	case <-time.After(delay):
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if len(addresses) == 0 {
		return nil, errors.New("no such host")
	}
	return addresses, nil
}

type mapServer struct {
	kvdpb.UnimplementedClusterServer
	resp *kvdpb.GetMapResponse
}

func (s mapServer) GetMap(context.Context, *kvdpb.GetMapRequest) (*kvdpb.GetMapResponse, error) {
	return s.resp, nil
}

// serve starts a gRPC server at an address. With a nil map it has no services, like the etcd port for a kvd client.
func (t *nameTest) serve(ip string, resp *kvdpb.GetMapResponse, opts ...grpc.ServerOption) (stop func()) {
	s := grpc.NewServer(append(opts, grpc.ForceServerCodecV2(wire.Codec{}))...)
	if resp != nil {
		kvdpb.RegisterClusterServer(s, mapServer{resp: resp})
	}
	l := t.listen(ip)
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return s.Stop
}

// listen opens a port that accepts connections, and never responds.
func (t *nameTest) listen(ip string) net.Listener {
	l, err := t.net.Host(ip).Listen("tcp", ip+":7400")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func (t *nameTest) connect(tlsConfig *tls.Config) *Cluster {
	cfg := newTestConfig("kvd.test:7400", t.net.Host("client").Dial)
	cfg.TLS = tlsConfig
	c, err := New(cfg, testErrors, t.lookupHost)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

// TestNameWithSeveralAddresses: one working address of a name is enough, whatever the others do.
func TestNameWithSeveralAddresses(t *testing.T) {
	withName(t, func(t *nameTest) {
		t.listen("10.0.0.1")
		t.serve("10.0.0.2", &kvdpb.GetMapResponse{}) // has not joined
		t.serve("10.0.0.4", badnet.ClusterMap(1, "10.0.0.4:7400"))
		t.resolveTo(0, "10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4")
		if _, err := t.connect(nil).WaitForTable(t.Context(), 100*time.Millisecond); err != nil {
			t.Error(err)
		}
	})
}

// TestNameIsResolvedAgain: a client finds its cluster if the name does not exist at first, if DNS is slower than an
// attempt, and if all nodes move to other addresses.
func TestNameIsResolvedAgain(t *testing.T) {
	withName(t, func(t *nameTest) {
		stop := t.serve("10.0.0.1", badnet.ClusterMap(1, "10.0.0.1:7400"))
		c := t.connect(nil)
		if _, err := c.WaitForTable(t.Context(), 3*time.Second); !errors.Is(err, ErrUnavailable) {
			t.Fatalf("before the name exists: got %v, want ErrUnavailable", err)
		}
		t.resolveTo(5*time.Second, "10.0.0.1")
		if _, err := c.WaitForTable(t.Context(), 10*time.Second); err != nil {
			t.Fatalf("with slow DNS: %v", err)
		}
		stop()
		t.serve("10.0.0.2", badnet.ClusterMap(2, "10.0.0.2:7400"))
		t.resolveTo(0, "10.0.0.2")
		time.Sleep(2 * pollInterval)
		if got := c.epoch(); got != 2 {
			t.Errorf("after the move: got epoch %d, want 2", got)
		}
	})
}

// TestNameOfTwoClusters: the addresses of one name are checked against each other like separate endpoints.
func TestNameOfTwoClusters(t *testing.T) {
	withName(t, func(t *nameTest) {
		other := badnet.ClusterMap(1, "10.0.0.2:7400")
		other.Map.ClusterId = "other"
		t.serve("10.0.0.1", badnet.ClusterMap(1, "10.0.0.1:7400"))
		t.serve("10.0.0.2", other)
		t.resolveTo(0, "10.0.0.1", "10.0.0.2")
		c := t.connect(nil)
		if _, err := c.WaitForTable(t.Context(), time.Minute); !errors.Is(err, ErrMixedClusters) {
			t.Fatalf("got %v, want ErrMixedClusters", err)
		}
		t.resolveTo(0, "10.0.0.1")
		time.Sleep(3 * time.Second)
		if _, err := c.WaitForTable(t.Context(), time.Minute); err != nil {
			t.Errorf("after the name was corrected: %v", err)
		}
	})
}

// TestOtherGRPCService: a gRPC server that is not the client port fails operations immediately and clearly, even if
// nothing listens at the other address of the name, as with localhost.
func TestOtherGRPCService(t *testing.T) {
	withName(t, func(t *nameTest) {
		t.serve("10.0.0.2", nil)
		t.resolveTo(0, "10.0.0.1", "10.0.0.2")
		_, err := t.connect(nil).WaitForTable(t.Context(), time.Second)
		if err == nil || err.Error() != errNotClientPort.Error() {
			t.Errorf("got %v, want %v", err, errNotClientPort)
		}
	})
}

// TestTLSVerifiesName: the certificate has to be for the configured name, not for the address that it resolves to.
func TestTLSVerifiesName(t *testing.T) {
	for host, wantValid := range map[string]bool{"kvd.test": true, "10.0.0.1": false} {
		withName(t, func(t *nameTest) {
			authority, err := ca.New(time.Now())
			if err != nil {
				t.Fatal(err)
			}
			files, err := authority.IssueServer([]string{host}, time.Now())
			if err != nil {
				t.Fatal(err)
			}
			cert, err := tls.X509KeyPair(files.Certificate, files.Key)
			if err != nil {
				t.Fatal(err)
			}

			t.serve("10.0.0.1", badnet.ClusterMap(1, "10.0.0.1:7400"), grpc.Creds(credentials.NewServerTLSFromCert(&cert)))
			t.resolveTo(0, "10.0.0.1")

			roots := x509.NewCertPool()
			roots.AddCert(authority.SigningCertificate())
			_, err = t.connect(&tls.Config{RootCAs: roots}).WaitForTable(t.Context(), time.Second)
			if (err == nil) != wantValid {
				t.Errorf("certificate for %s: got error %v, want success %v", host, err, wantValid)
			}
		})
	}
}

// TestReplacementBehindName: while its cluster is down, a client switches to another one only if that has most addresses
// of the name. IPv6 addresses on which nothing listens do not prevent that.
func TestReplacementBehindName(t *testing.T) {
	withName(t, func(t *nameTest) {
		stop := t.serve("10.0.0.1", badnet.ClusterMap(1, "10.0.0.1:7400"))
		t.resolveTo(0, "10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1", "fd00::2", "fd00::3")
		c := t.connect(nil)
		if _, err := c.WaitForTable(t.Context(), time.Second); err != nil {
			t.Fatal(err)
		}
		stop()
		other := badnet.ClusterMap(1, "10.0.0.2:7400")
		other.Map.ClusterId = "other"
		for want, ip := range []string{"10.0.0.2", "10.0.0.3"} {
			t.serve(ip, other)
			time.Sleep(3 * pollInterval)
			if got := c.Era(); got != uint32(want) {
				t.Fatalf("with %d of 3 addresses in another cluster: got %d replacements, want %d", want+1, got, want)
			}
		}
	})
}
