//go:build languages

package languages

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

const connectingUsers = `
users:
  root: {roles: [admin], token-file: root.token}
  cart: {roles: [shop], token-file: cart.token}
roles:
  shop: {read: [shop/], write: [shop/]}
`

// connectingMain completes the Go listing, which only creates the client.
const connectingMain = `package main

import ("context"; "fmt"; "log"; "github.com/kvd-io/kvd/client")

func main() {
	c, err := connect()
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	sum, err := c.Increment(context.Background(), "shop/visits", 1)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(sum)
}
`

// TestConnectingPage: with the listings of the page, each client writes to a cluster that requires TLS and a token.
func TestConnectingPage(t *testing.T) {
	dir := newNodeProject(t)
	write := func(name, text string) { writeFile(t, filepath.Join(dir, name), []byte(text)) }
	write("root.token", secure.NewToken())
	write("cart.token", secure.NewToken()+"\n") // as kvctl prints it
	write("users.yaml", connectingUsers)
	c := cluster.Start(t, cluster.Options{Nodes: 3, TLS: true, Args: []string{"--initial-users", filepath.Join(dir, "users.yaml")}})
	ca, err := os.ReadFile(filepath.Join(c.TLSDir, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	write("cluster.crt", string(ca))

	var addrs []string
	for node, endpoint := range c.Endpoints() {
		host := fmt.Sprint("10.0.0.", node+1)
		addrs = append(addrs, host+":7400", endpoint, host+":7402", c.Node(node).HTTPAddr)
	}
	listing := func(language string) string {
		code := strings.NewReplacer(addrs...).Replace(listings(t, "connecting", language)[0])
		if strings.Contains(code, "10.0.0.") {
			t.Fatalf("the listing has an address that is not a node's:\n%s", code)
		}
		return code
	}

	write("main.go", connectingMain+listing("go"))
	run(t, example(t, ".."), "go", "build", "-trimpath", "-o", filepath.Join(dir, "app"), filepath.Join(dir, "main.go"))
	write("app.py", listing("python"))
	write("app.ts", listing("ts"))
	run(t, dir, "npm", "install", "--install-links", example(t, "../client/typescript"))
	compileTypeScript(t, dir, "app.ts")
	t.Setenv("PATH", filepath.Dir(cluster.Build(t))+string(os.PathListSeparator)+os.Getenv("PATH"))
	t.Setenv("KVCTL_CONFIG", filepath.Join(dir, "kvctl.yaml"))

	// Each program increments the same counter, and prints the sum last.
	python := installPython(t, example(t, "../client/python"))
	for i, command := range [][]string{{filepath.Join(dir, "app")}, {python, "app.py"}, {"node", "app.js"}, {"sh", "-ec", listing("sh")}} {
		if got := run(t, dir, command...); !strings.HasSuffix("\n"+got, fmt.Sprintf("\n%d\n", i+1)) {
			t.Errorf("%s: got %q, want the sum %d", command[0], got, i+1)
		}
	}
}
