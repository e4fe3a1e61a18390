//go:build browser

package browser

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// graphTime is how long the cluster runs under load before pictures, so that the graphs have data.
const graphTime = 4 * time.Minute

// TestNodeDies: the overview explains the consequences when one node and then the majority fail, and reports when the
// cluster is healthy again. "make pictures" takes the README's picture here.
func TestNodeDies(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Shards: 6, Dir: inmemory.TempDir(t)}) // a slow disk would cause warnings
	defer startLoad(t.Context(), c.Client())()
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/")
	page.awaitText("The cluster is healthy.")
	if os.Getenv("PICTURES") != "" {
		time.Sleep(graphTime)
	}

	c.Kill(2)
	page.awaitText("they cannot tolerate another failure.")
	page.awaitText("KvdNoSpare")
	page.awaitTrue("[...document.querySelectorAll('.flag')].some(e => e.textContent === 'n3 unreachable')")
	if os.Getenv("PICTURES") != "" {
		time.Sleep(graphTime / 8)
	}
	page.screenshot("dashboard")

	c.Kill(1)
	page.awaitText("The cluster is unavailable.")
	page.awaitText("KvdNoLeader")
	page.screenshot("no majority")

	c.StartNode(1)
	c.StartNode(2)
	page.awaitText("The cluster is healthy.")
	page.awaitTrue("!document.querySelector('.findings')")
	page.screenshot("healed")
}

// startLoad starts clients that read and write until stop is called.
func startLoad(ctx context.Context, c *client.Client) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var clients sync.WaitGroup
	for i := range 8 {
		clients.Go(func() {
			key := fmt.Sprint("users/", i)
			for n := 0; ctx.Err() == nil; n++ {
				if n%4 == 0 {
					_, _ = c.Put(ctx, key, []byte("somebody")) // fails without a majority
				} else {
					_, _ = c.Get(ctx, key)
				}
				time.Sleep(time.Duration(10+rand.IntN(20)) * time.Millisecond)
			}
		})
	}
	return func() { cancel(); clients.Wait() }
}

// TestScriptsInData: scripts in keys, values and names of locks are shown as text, and do not run.
func TestScriptsInData(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	const hostile = `<img src=x onerror="document.title='evil'"><script>document.title='evil'</script>`
	message := concurrency.QueuePrefix(hostile) + "r/" + strings.Repeat("0", 27)
	for _, key := range []string{"a", hostile, message} {
		if _, err := c.Client().Put(t.Context(), key, []byte(hostile), client.AllowReserved()); err != nil {
			t.Fatal(err)
		}
	}

	browser := startBrowser(t)
	for _, route := range []string{"#/keys/", "#/keys/a", "#/waits"} {
		page := browser.openTab("http://" + c.Node(0).HTTPAddr + "/ui/" + route)
		page.awaitText("<img src=x")
		if title := page.eval("document.title"); title == "evil" || page.eval("document.querySelectorAll('img').length") != 1.0 {
			t.Errorf("%s has the title %v and\n%s", route, title, page.text())
		}
		if stopped := page.eval("stopped.join()"); stopped != "" {
			t.Errorf("%s violates its Content-Security-Policy: %v", route, stopped)
		}
	}
}

// TestInvisibleCharacters: bidi controls and other invisible characters in user text appear as labels on every page, and
// stay part of the key.
func TestInvisibleCharacters(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	const odd = "pay\u202eexe.txt\u200b\u2066\n\u3164"
	const label = `pay‹U+202E›exe.txt‹U+200B›‹U+2066›`
	for _, kv := range [][2]string{{odd + "/a", "old" + odd}, {odd + "/a", odd}, {"{consul/dc1}s" + odd + "/m1/" + odd + "/", "{}"}} {
		_, err := c.Client().Put(ctx, kv[0], []byte(kv[1]), client.AllowReserved())
		noError(t, err)
	}
	_, err := c.Client().AcquireLock(ctx, odd, client.LockRequest{TTL: time.Hour, Owner: odd})
	noError(t, err)
	session, err := concurrency.NewSession(c.Client())
	noError(t, err)
	noError(t, session.Queue(odd).Push(ctx, []byte(odd)))
	noError(t, session.Close(ctx))

	ui := "http://" + c.Node(0).HTTPAddr + "/ui/#/"
	page := startBrowser(t).openTab(ui + "keys")
	item := url.PathEscape(odd)
	for i, route := range []string{"keys", "waits/" + item, "queue/" + item, "services", "keys/" + item + "/a", "keys/" + item + "/"} {
		page.eval(`document.querySelector("main")?.replaceChildren()`)
		page.goTo(ui + route)
		page.awaitText(label + `‹\n›‹U+3164›`)
		page.eval(`document.querySelectorAll("details").forEach(e => e.open = true)`)
		page.awaitTrue(`[...document.querySelectorAll("pre")].every(e => e.textContent)`)

		shown := page.eval(`[document.title, document.body.textContent,
			...[...document.querySelectorAll("[title], input, textarea")].flatMap(e => [e.title, e.value])].join()`).(string)
		if strings.ContainsAny(shown, "\u202e\u200b\u2066\u3164") {
			t.Errorf("%s shows invisible characters: %+q", route, shown)
		}
		page.screenshot(fmt.Sprint("invisible ", i))
	}

	page.eval(`document.querySelector(".new-key input").value = "b"`)
	page.click("Create")
	page.awaitText("The value is empty.")
	_, err = c.Client().Get(ctx, odd+"/b")
	noError(t, err)
}

// TestOtherOrigin: a page of another origin can neither read nor write keys, although it tries all ways that browsers allow.
func TestOtherOrigin(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	node := "http://" + c.Node(0).HTTPAddr
	browser := startBrowser(t)
	target := browser.reachableAt(node)
	txn := `{"then":[{"put":{"key":"evil","value":"1"}}]}`
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `<iframe name=f></iframe><img src="%[1]s/v1/keys/secret">
<form id=a target=f method=post enctype=text/plain action="%[1]s/v1/txn"><input name='%[2]s' value=""></form>
<script>
a.submit()
const tries = [
  fetch("%[1]s/v1/txn", {method: "POST", mode: "no-cors", body: '%[2]s'}),
  fetch("%[1]s/v1/keys/evil", {method: "PUT", body: "1"}),
  fetch("%[1]s/v1/keys/evil?add=1", {method: "POST", mode: "no-cors"}),
  fetch("%[1]s/v1/keys/secret").then(r => r.text()).then(text => document.title = text),
]
Promise.allSettled(tries).then(() => document.body.append("tried " + tries.length))
</script>`, target, txn)
	}))
	defer other.Close()
	if _, err := c.Client().Put(t.Context(), "secret", []byte("42")); err != nil {
		t.Fatal(err)
	}

	page := browser.openTab(other.URL)
	page.awaitText("tried 4")
	if page.eval("document.title") == "42" {
		t.Error("a page of another site has read a key")
	}
	if _, err := c.Client().Get(t.Context(), "evil"); err == nil {
		t.Error("a page of another site has written a key")
	}

	resp, err := http.Post(node+"/v1/txn", "text/plain", strings.NewReader(txn))
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if _, err := c.Client().Get(t.Context(), "evil"); err != nil {
		t.Errorf("the same request from a program was rejected: %v", err)
	}
}
