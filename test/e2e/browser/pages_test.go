//go:build browser

package browser

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// TestPagesFit: no page is wider than the screen of a phone or a computer, even with very long names. None violates its
// Content-Security-Policy.
func TestPagesFit(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	writeSampleData(t, c.Client())
	long := strings.Repeat("long-name", 60)
	browser := startBrowser(t)
	for _, route := range []string{
		"overview", "nodes", "shards", "keys", "keys/" + long, "keys/shop%2Fcurrency", "keys/" + strings.Repeat("deep%2F", 40),
		"waits", "backups", "access", "services",
	} {
		page := browser.openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/" + route)
		page.awaitTrue("document.querySelector('main .card h2') != null && !document.querySelector('.loading')")
		name, _, _ := strings.Cut(strings.NewReplacer("%2F", "_", "/", "_").Replace(route), "-name")
		page.checkFit(fmt.Sprintf("%.20s", name))
		page.close()
	}
}

// TestKeyBrowser: directories show key counts and sizes, internal keys are hidden by default, and long lists are paged.
func TestKeyBrowser(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	writeSampleData(t, c.Client())
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/")
	page.awaitText("directory\t300\t5.3 KiB")
	if strings.Contains(page.text(), "queue/") {
		t.Errorf("internal keys are visible by default:\n%s", page.text())
	}
	page.click("Show internal keys")
	page.awaitText("queue/")
	page.search("monday")
	page.awaitText("shop/hours/monday")
	page.search("")
	page.click("users/")
	page.click("Next")
	page.awaitText("0049")
	page.awaitTrue(`[...document.querySelectorAll("[data-head=Size]")].filter(e => e.innerText === "18 B").length === 25`)
}

// TestKeyboard: all parts of the page can be reached with the keyboard, and the focus is always visible.
func TestKeyboard(t *testing.T) {
	t.Parallel()
	page := startBrowser(t).openTab(fakeLargeCluster(t, manyNodes, manyShards, 1).URL + "/ui/")
	page.awaitText("KvdNodeDown")

	seen := map[any]bool{}
	for range 40 {
		page.press("Tab")
		seen[page.eval("document.activeElement.getAttribute('aria-label') ?? document.activeElement.textContent.slice(0, 20)")] = true
		outline := page.eval("getComputedStyle(document.activeElement).outlineStyle")
		if outline == "none" && page.eval("document.activeElement !== document.body") == true {
			t.Errorf("the focus on %v is not visible", page.eval("document.activeElement.outerHTML"))
		}
	}
	for _, want := range []string{"Skip to content", "Shards", "Search by name", "Toggle dark mode", "kvd-0"} {
		if !seen[want] {
			t.Errorf("%s cannot be reached with Tab: %v", want, seen)
		}
	}

	page.press("?")
	page.awaitTrue("document.querySelector('dialog[open]')?.innerText.includes('Move the chart cursor')")
	page.press("Escape")
	page.awaitTrue("!document.querySelector('dialog[open]')")
	page.press("3")
	page.awaitTrue("document.title === 'Shards · kvd'")
	page.press("/")
	page.press("a")
	page.awaitTrue("document.activeElement.value === 'a'")
	page.press("Enter")
	page.awaitTrue("location.hash === '#/search/a'")
}

// TestFolderWithValue: a key that ends with a slash is shown as a folder, and can still be read and deleted.
func TestFolderWithValue(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{})
	for _, key := range []string{"shop/", "shop/hours"} {
		if _, err := c.Client().Put(t.Context(), key, []byte("value of "+key)); err != nil {
			t.Fatal(err)
		}
	}
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/shop%2F")
	page.awaitText("value of shop/")
	page.awaitText("Edit or delete")
	page.awaitText("hours")
}

// TestTypedKeyAddress: people write the names of keys into the address, also those with a percent sign.
func TestTypedKeyAddress(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	if _, err := c.Client().Put(t.Context(), "50%off", []byte("in January")); err != nil {
		t.Fatal(err)
	}
	browser := startBrowser(t)
	for _, address := range []string{"50%off", "50%25off"} {
		page := browser.openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/" + address)
		page.awaitText("in January")
		page.awaitTrue("document.title === '50%off · kvd'")
	}
}

// TestLineEndings: the form for a value keeps its line endings. It does not offer to change a value with mixed line endings.
func TestLineEndings(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1})
	browser := startBrowser(t)
	for _, test := range []struct{ name, before, after string }{
		{"crlf", "a=1\r\nb=2\r\n", "a=1\r\nb=2\r\nc=3\r\n"},
		{"cr", "a=1\rb=2", "a=1\rb=2c=3\r"},
		{"lf", "a=1\n", "a=1\nc=3\n"},
		{"none", "a=1", "a=1c=3\n"},
		{"mixed", "a=1\r\nb=2\n", ""},
	} {
		if _, err := c.Client().Put(t.Context(), test.name, []byte(test.before)); err != nil {
			t.Fatal(err)
		}

		page := browser.openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/" + test.name)
		page.awaitText("History")
		if test.after == "" {
			if page.eval("document.querySelector('.card textarea') === null") != true || !strings.Contains(page.text(), "kvctl put") {
				t.Errorf("%s: the page offers to change the value:\n%s", test.name, page.text())
			}
			continue
		}

		page.eval(`{ const text = document.querySelector("main textarea"); text.value += "c=3\n"; text.form.requestSubmit() }`)
		page.awaitText("version 2")
		if kv, err := c.Client().Get(t.Context(), test.name); err != nil || string(kv.Value) != test.after {
			t.Errorf("%s is %q, want %q: %v", test.name, kv.Value, test.after, err)
		}
	}
}

// TestCopyWithoutClipboard: over plain HTTP, browsers give pages no access to the clipboard. A click on a command then
// only selects it.
func TestCopyWithoutClipboard(t *testing.T) {
	t.Parallel()
	c := healthyCluster()
	page := startBrowser(t).openTab(fakeNode(t, func(path string) any { return apiResponse(c, path) }).URL + "/ui/#/nodes")
	page.awaitText("kvctl node drain NODE")
	page.eval("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
	page.eval("document.querySelector('.command').click()")
	page.awaitTrue("getSelection().toString() === 'kvctl node drain NODE'")
	if page.eval("document.querySelector('[data-copied]')") != nil {
		t.Error("the page claims to have copied a command")
	}
}

// writeSampleData writes keys, queues, locks and a note about a backup, so that each page has content.
func writeSampleData(t *testing.T, c *client.Client) {
	t.Helper()
	ctx := t.Context()
	put := func(key, value string) {
		if _, err := c.Put(ctx, key, []byte(value)); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 300 {
		put(fmt.Sprintf("users/%04d", i), "somebody")
	}
	put("shop/currency", "{\n  \"code\": \"USD\",\n  \"digits\": 2\n}")
	put("shop/currency", "{\n  \"code\": \"EUR\",\n  \"digits\": 2\n}")
	put("shop/hours/monday", "9-17")
	put("limit", "250")
	long := strings.Repeat("long-name", 60)
	put(long, strings.Repeat("a very long value ", 200))

	s, err := concurrency.NewSession(c)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"jobs/resize", "mail", long} {
		if err := s.Queue(name).Push(ctx, []byte("work")); err != nil {
			t.Fatal(err)
		}
		lock, err := c.AcquireLock(ctx, name, client.LockRequest{TTL: time.Hour, Owner: "batch-7 of " + name})
		if err != nil || !lock.Granted {
			t.Fatal(err, lock)
		}
		if _, err := c.AcquireLock(ctx, name, client.LockRequest{TTL: time.Hour, Owner: "batch-8"}); err != nil {
			t.Fatal(err)
		}
	}

	if err := c.Admin().ReportArchive(ctx, client.ArchiveReport{Archive: "s3://backups/kvd", Revision: lastRevision(t, c), Follows: true}); err != nil {
		t.Fatal(err)
	}
}

// lastRevision returns the revision of a recent write.
func lastRevision(t *testing.T, c *client.Client) uint64 {
	t.Helper()
	kv, err := c.Get(t.Context(), "limit")
	if err != nil {
		t.Fatal(err)
	}
	return kv.ModRevision
}
