package process

import (
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/integration/etcdapi"
)

// TestRequireTLS: "tls require" is rejected while there are clients without TLS, unless it has --force. "tls allow"
// reverts it.
func TestRequireTLS(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{TLS: true})
	secure, plain := newTLSKvctl(t, c), newKvctl(t, c.Endpoints()...)
	status := func() (tls string, plaintext int) {
		t.Helper()
		v := wantFields(t, secure.runJSON(t, "tls", "status"), "tls:string", "nodes:list", "plaintext:list", "since:string", "silent:list")
		for _, n := range jsonList(t, v["nodes"]) {
			wantEqual(t, "certificates of a node", wantFields(t, n, "id:string", "tls:bool")["tls"], true)
		}
		return jsonString(t, v["tls"]), len(jsonList(t, v["plaintext"]))
	}

	if tls, plaintext := status(); tls != "require" || plaintext != 0 {
		t.Errorf("in a new cluster with certificates, TLS is %s, and %d clients are without", tls, plaintext)
	}
	plain.run(t, "get", "k").wantDenied(t, "requires TLS")

	secure.runOK(t, "tls", "allow")
	plain.runOK(t, "put", "k", "v")
	if tls, plaintext := status(); tls != "allow" || plaintext == 0 {
		t.Errorf("after a put without TLS, TLS is %s, and %d clients are without", tls, plaintext)
	}

	secure.run(t, "tls", "require").wantStatus(t, statusConditionFailed, "127.", "--force")
	secure.runOK(t, "tls", "require", "--force")
	plain.run(t, "get", "k").wantDenied(t, "requires TLS")
	wantEqual(t, "value", secure.runOK(t, "get", "k"), "v")
}

// TestClientsWithoutTLS: "tls require" names the clients without TLS on all ports of a node.
func TestClientsWithoutTLS(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, Etcd: true})
	k := newTLSKvctl(t, c)
	k.runOK(t, "tls", "allow")

	etcdClient := etcdapi.Dial(t, c.Node(0).EtcdAddr)
	if _, err := etcdClient.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+c.Node(0).HTTPAddr+"/metrics", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("User-Agent", "Prometheus/3.1")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	wantEqual(t, "status of a scrape", resp.StatusCode, http.StatusOK)
	k.run(t, "tls", "require").wantStatus(t, statusConditionFailed, "etcd client", "Prometheus/3.1", "a node restarted, so")

	probe := etcdapi.Dial(t, c.Node(0).ClientAddr, grpc.WithUserAgent("kube-probe/1.34"))
	if _, err := grpc_health_v1.NewHealthClient(probe).Check(t.Context(), new(grpc_health_v1.HealthCheckRequest)); err != nil {
		t.Fatal(err)
	}
	k.run(t, "tls", "require").wantStatus(t, statusConditionFailed, "kube-probe/1.34")
}

// TestTLSStatusWithoutCertificates: nodes without certificates do not track plaintext clients, so an empty list does not mean
// that all clients use TLS.
func TestTLSStatusWithoutCertificates(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})

	for _, endpoint := range []string{c.Node(0).ClientAddr, adminSocket(c)} {
		status := newKvctl(t, endpoint).runOK(t, "tls", "status")
		if strings.Contains(status, "used TLS") {
			t.Errorf("%s: got %q, want no claim that clients have used TLS", endpoint, status)
		}
		if want := "only nodes with certificates track them"; !strings.Contains(status, want) {
			t.Errorf("%s: got %q, want %q", endpoint, status, want)
		}
	}
}

// TestIncompleteClientLists: the status makes no claim about all clients if it comes from one node's admin socket, or if a node
// is unreachable.
func TestIncompleteClientLists(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{TLS: true})

	for _, command := range []string{"tls", "auth"} {
		local := adminKvctl(t, c).run(t, command, "status")
		local.wantStatus(t, statusOK, "only this node's clients", "--endpoints")
		if strings.Contains(local.stdout, "used TLS") {
			t.Errorf("got %q, want no claim that clients have used TLS", local.stdout)
		}
	}

	remote := newTLSKvctl(t, c)
	status := remote.runOK(t, "tls", "status")
	if want := "all clients used TLS"; !strings.Contains(status, want) {
		t.Errorf("got %q over the network, want %q", status, want)
	}

	c.Stop(2)
	remote.runUntilOK(t, "put", "key", "value")
	partial := remote.run(t, "tls", "status")
	partial.wantStatus(t, statusFailed, "lacks the clients of unreachable nodes")
	if want := "on the nodes that were checked"; !strings.Contains(partial.stdout, want) {
		t.Errorf("got %q with an unreachable node, want %q", partial.stdout, want)
	}
}
