//go:build languages

// Package languages installs the Python and TypeScript clients, and runs them against real nodes.
// Use "make test-languages", which builds them.
package languages

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

func run(t *testing.T, dir string, command ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	defer cancel()

	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", command, err, out)
	}
	return string(out)
}

// dumpStacksAtEnd makes a Go or Python program that still runs when the test ends write its stacks to stderr.
func dumpStacksAtEnd(program *exec.Cmd) {
	program.Env = append(program.Environ(), "PYTHONFAULTHANDLER=1")
	program.Cancel = func() error { return program.Process.Signal(syscall.SIGABRT) }
}

// lossyProxies drop the first successful response to every write. Halfway through the transactions, they kill the node that
// serves the watch.
type lossyProxies struct {
	cluster *cluster.Cluster

	mu                       sync.Mutex // guards the fields below
	dropped                  map[string]bool
	txns, watches, watchNode int
	responses                []string // for the log of a failed test
}

const orders = 10

func (p *lossyProxies) start(t *testing.T, node int) string {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.cluster.Node(node).HTTPAddr})
	proxy.ModifyResponse = func(resp *http.Response) error { return p.intercept(node, resp) }
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	proxy.ErrorLog = log.New(io.Discard, "", 0)

	server := httptest.NewServer(proxy)
	t.Cleanup(server.Close)
	return server.URL
}

func (p *lossyProxies) intercept(node int, resp *http.Response) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	request := resp.Request
	p.responses = append(p.responses, fmt.Sprintln(time.Now().Format(time.StampMilli), "node", node+1, request.Method, request.URL.Path, resp.Status))

	key := resp.Header.Get("Idempotency-Key")
	if resp.Request.URL.Path == "/v1/watch" {
		p.watches++
		p.watchNode = node
	}
	if resp.Request.Method == http.MethodGet || resp.StatusCode != http.StatusOK || p.dropped[key] {
		return nil
	}

	p.dropped[key] = true
	if resp.Request.URL.Path == "/v1/txn" {
		p.txns++
		if p.txns == orders/2 {
			p.cluster.Kill(p.watchNode)
		}
	}
	return errors.New("response dropped")
}

func (p *lossyProxies) lastResponses() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return strings.Join(p.responses[max(len(p.responses)-40, 0):], "")
}

// TestOrders: each example bills and prints every order exactly once, despite lost responses and a node failure. The clients
// are not installed, but generated as single files.
func TestOrders(t *testing.T) {
	dir := copyExamples(t, "python/orders.py")
	program := strings.Replace(readCheckoutFile(t, "examples/typescript/orders.ts"), `from "kvd"`, `from "./kvd.js"`, 1)
	writeFile(t, filepath.Join(dir, "orders.ts"), []byte(program))
	writeFile(t, filepath.Join(dir, "kvd.py"), singlePythonFile(t))
	writeFile(t, filepath.Join(dir, "kvd.ts"), []byte(run(t, dir, "node", example(t, "../client/typescript/bundle.mjs"))))
	writeFile(t, filepath.Join(dir, "package.json"), []byte(`{"type": "module"}`))
	compileTypeScript(t, dir, "orders.ts")

	for _, command := range [][]string{{"python3", "orders.py"}, {"node", "orders.js"}} {
		t.Run(command[0], func(t *testing.T) {
			c := cluster.Start(t, cluster.Options{Nodes: 3, Shards: 3})
			proxies := &lossyProxies{cluster: c, dropped: map[string]bool{}}
			for node := range 3 {
				command = append(command, proxies.start(t, node))
			}

			var want strings.Builder
			for order := range orders {
				fmt.Fprintf(&want, "invoices/%d billed\n", order+1)
			}
			if got := run(t, dir, command...); got != want.String() {
				t.Errorf("got:\n%swant:\n%s", got, &want)
			}

			proxies.mu.Lock()
			defer proxies.mu.Unlock()
			if proxies.watches < 2 {
				t.Errorf("got %d watch connections, want another after the kill", proxies.watches)
			}
			checkNothingLeft(t, c.Client())
		})
	}
}

func checkNothingLeft(t *testing.T, cl *client.Client) {
	t.Helper()
	session, err := concurrency.NewSession(cl)
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close(t.Context())

	if depth, err := session.Queue("orders").Depth(t.Context()); err != nil || depth != (concurrency.Depth{}) {
		t.Errorf("got messages %+v (%v), want none", depth, err)
	}
	if locks, err := cl.Locks(t.Context()); err != nil || len(locks) > 0 {
		t.Errorf("got locks %v (%v), want none", locks, err)
	}
}

// TestGeneratedClient: a client that is generated from the OpenAPI document works.
func TestGeneratedClient(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	t.Log(run(t, example(t, "typescript"), "node", "dist/generated.test.js", "http://"+c.Node(0).HTTPAddr))
}

// TestRetryRules: the clients retry a wait that fails after 50 s, and report an applied write whose response is lost.
func TestRetryRules(t *testing.T) {
	const python = `
import http.client, sys, time
import kvd
responses, receive = [], http.client.HTTPConnection.getresponse
time.monotonic = lambda: 50 * sum(response.status != 200 for response in responses)
http.client.HTTPConnection.getresponse = lambda self: responses.append(receive(self)) or responses[-1]
try:
    kvd.Client(sys.argv[1:]).pop("jobs", wait=60)
except kvd.Error as error:
    print(error.reason)`
	const javascript = `
import { subscribe } from "node:diagnostics_channel";
import { Client } from "../typescript/lib/kvd.js";
let now = 0;
performance.now = () => now;
subscribe("http.client.response.finish", ({ response }) => { if (response.statusCode !== 200) now += 50_000; });
await new Client(process.argv.slice(1), { onOutage() {} }).pop("jobs", 60).catch((error) => console.log(error.reason));`

	for _, command := range [][]string{{"python3", "-B", "-c", python}, {"node", "--input-type=module", "-e", javascript}} {
		t.Run(command[0], func(t *testing.T) {
			var isRetry atomic.Bool
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/livez" {
					return
				}
				if r.URL.Path == "/v1/idempotency-keys" {
					_, _ = io.WriteString(w, `{"key":"issued"}`)
					return
				}
				if isRetry.Swap(true) {
					http.Error(w, `{"error":{"reason":"answer_lost"}}`, http.StatusGatewayTimeout)
					return
				}
				w.WriteHeader(http.StatusServiceUnavailable)
			}))
			defer server.Close()

			if got := run(t, example(t, "../client/python"), append(command, server.URL)...); got != "answer_lost\n" {
				t.Errorf("got %q, want answer_lost", got)
			}
		})
	}
}
