package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/contexts"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestContexts: users and applications access a cluster with TLS and authentication through contexts. Errors name the
// setting that is wrong.
func TestContexts(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true})
	dir := t.TempDir()
	writeFile := func(name string, data string) string {
		t.Helper()
		name = filepath.Join(dir, name)
		if err := os.WriteFile(name, []byte(data), 0o600); err != nil {
			t.Fatal(err)
		}
		return name
	}
	k := newKvctl(t)
	k.env = []string{"KVCTL_CONFIG=" + filepath.Join(dir, "config.yaml")}
	socket := "unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")
	endpoint := c.Node(0).ClientAddr
	trusted := filepath.Join(c.TLSDir, "ca.crt")

	// The first administrator creates users and tokens through the socket.
	k.runOK(t, "--endpoints", socket, "role", "grant", "shop", "read,write", "shop/")
	root := writeFile("root", k.runOK(t, "--endpoints", socket, "user", "add", "root", "--role", "admin", "--token"))
	cart := writeFile("cart", k.runOK(t, "--endpoints", socket, "user", "add", "cart", "--role", "shop", "--token", "-o", "json"))
	k.run(t, "--endpoints", socket, "get", "k").wantStatus(t, statusFailed, "HOST:PORT")
	k.runOK(t, "context", "add", "root", "--endpoints", endpoint, "--ca", trusted, "--token-file", root)
	k.runOK(t, "context", "add", "cart", "--endpoints", endpoint, "--ca", trusted, "--token-file", cart)
	k.runOK(t, "auth", "on")
	k.runOK(t, "context", "use", "cart")

	k.runOK(t, "put", "shop/7", "v")
	wantEqual(t, "value", k.runOK(t, "get", "shop/7"), "v")
	for _, args := range [][]string{{"put", "stock/7", "v"}, {"get", "stock/7"}, {"incr", "stock/7"}, {"del", "stock/7"}} {
		k.run(t, args...).wantStatus(t, statusFailed, "cart may not", "stock/7", "kvctl role grant shop")
	}
	k.run(t, "watch", "--prefix", "stock/7").wantStatus(t, statusFailed, "cart may not", "kvctl role grant --raw-prefix shop read stock/7")
	k.run(t, "status").wantStatus(t, statusFailed, "cart may not", "view")
	k.runOK(t, "--context", "root", "put", "stock/7", "v")
	k.run(t, "debug", "zip", filepath.Join(dir, "cart.zip")).wantStatus(t, statusOK)
	if out := k.runOK(t, "--context", "root", "debug", "zip", filepath.Join(dir, "root.zip")); !strings.Contains(out, "1 of 1 nodes") {
		t.Errorf("debug zip by an administrator reports: %s", out)
	}

	// Permanent errors are reported immediately. Otherwise these requests would exceed the test's time limit.
	other, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for _, test := range []struct{ args, want string }{
		{"--context= --endpoints " + endpoint, endpoint + ": the node requires TLS"},
		{"--context= --endpoints " + endpoint + " --ca " + trusted, "this cluster requires authentication"},
		{"--ca " + writeFile("other.crt", string(other.TrustedPEM())), "use the ca.crt of this cluster"},
		{"--token-file " + writeFile("revoked", "kvd_"+strings.Repeat("x", 46)), "authentication failed"},
	} {
		k.run(t, append(strings.Fields(test.args), "--timeout", "1h", "get", "shop/7")...).wantStatus(t, statusFailed, test.want)
	}

	// Programs can use the same contexts, and notice a new token in the file.
	t.Run("Program", func(t *testing.T) { testTokenRotation(t, k, filepath.Join(dir, "config.yaml"), cart) })
}

// testTokenRotation: a running program continues to work when its token file gets a new token, and the old one is revoked.
func testTokenRotation(t *testing.T, k *kvctl, config, tokenFile string) {
	file, err := contexts.Load(config, os.Getenv)
	if err != nil {
		t.Fatal(err)
	}
	cart, err := file.Context("cart")
	if err != nil {
		t.Fatal(err)
	}
	cl, err := client.New(client.Config{Endpoints: cart.Endpoints, TLSDir: cart.CA, TokenFile: cart.TokenFile, Timeout: cluster.WaitTimeout})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()

	put := func() {
		t.Helper()
		if _, err := cl.Put(t.Context(), "shop/8", nil); err != nil {
			t.Fatal(err)
		}
	}
	put()

	old, err := secure.ReadToken(tokenFile)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(tokenFile, []byte(k.runOK(t, "--context", "root", "token", "add", "cart")), 0o600); err != nil {
		t.Fatal(err)
	}
	k.runOK(t, "--context", "root", "token", "revoke", old[len("kvd_"):][:10])
	put()
}
