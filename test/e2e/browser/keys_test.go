//go:build browser

package browser

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// lossyProxy forwards requests to a node, and can lose the responses to writes.
type lossyProxy struct {
	*httptest.Server
	losesWrites atomic.Bool
	hold        atomic.Pointer[readHold]
	writes      atomic.Int32
}

// readHold keeps a page from noticing a change: its reads of keys wait until a write gets a response.
type readHold struct {
	isWaiting chan struct{} // receives once a read waits
	released  chan struct{}
}

func startLossyProxy(t *testing.T, addr string) *lossyProxy {
	p := &lossyProxy{}
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: addr})
	forward.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
	p.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			if hold := p.hold.Load(); hold != nil && r.URL.Path == "/v1/keys" {
				hold.wait(r.Context())
			}
			forward.ServeHTTP(w, r)
			return
		}

		p.writes.Add(1)
		if p.losesWrites.Load() {
			forward.ServeHTTP(httptest.NewRecorder(), r)
			// The body ends early. Chromium would repeat a request that got no response at all.
			w.Header().Set("Content-Length", "100")
			_, _ = io.WriteString(w, "{")
			return
		}
		if hold := p.hold.Swap(nil); hold != nil {
			defer close(hold.released)
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(p.Close)
	return p
}

func (h *readHold) wait(ctx context.Context) {
	select {
	case h.isWaiting <- struct{}{}:
	default:
	}
	select {
	case <-h.released:
	case <-ctx.Done():
	}
}

// holdReads returns once a read waits, so that no earlier one is in flight.
func (p keysPage) holdReads() {
	p.t.Helper()
	hold := &readHold{isWaiting: make(chan struct{}, 1), released: make(chan struct{})}
	p.proxy.hold.Store(hold)
	select {
	case <-hold.isWaiting:
	case <-time.After(pageTimeout):
		p.t.Fatal("the page does not read its key again")
	}
}

// keysPage is a tab on a cluster's key browser.
type keysPage struct {
	*tab
	client *client.Client
	proxy  *lossyProxy
}

// show opens the page of a key, or of a directory.
func (p keysPage) show(key string) {
	p.t.Helper()
	p.eval(fmt.Sprintf(`new Promise(done => { addEventListener("hashchange", done); location.hash = %s }).then(() => {})`, quoteJS("#/keys/"+url.PathEscape(key))))
}

func (p keysPage) put(key, value string, opts ...client.PutOption) {
	p.t.Helper()
	_, err := p.client.Put(p.t.Context(), key, []byte(value), opts...)
	noError(p.t, err)
}

func (p keysPage) wantValue(key, want string) client.KeyValue {
	p.t.Helper()
	kv, err := p.client.Get(p.t.Context(), key)
	noError(p.t, err)
	if string(kv.Value) != want {
		p.t.Errorf("%q has the value %q, want %q", key, kv.Value, want)
	}
	return kv
}

// typeInto waits for a field, and replaces its text with the keyboard.
func (p *tab) typeInto(selector, text string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`{ const e = document.querySelector(%s); e?.closest("details")?.setAttribute("open", ""); e?.focus(); e?.select(); e != null }`,
		quoteJS(selector)))
	p.call(p.session, "Input.insertText", map[string]any{"text": text}, nil)
}

// awaitRefresh waits until the page has been drawn again with newer data.
func (p *tab) awaitRefresh() {
	p.t.Helper()
	const footer = `document.querySelector(".footer").textContent`
	p.awaitTrue(footer + " !== " + quoteJS(fmt.Sprint(p.eval(footer))))
}

// TestKeyPages runs the cases of the key browser on one cluster.
func TestKeyPages(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	for name, run := range map[string]func(keysPage){
		"create":        createsKeys,
		"follow":        followsKeyAndKeepsDraft,
		"lost response": tellsUnknownOutcome,
		"double click":  savesOnce,
		"age":           showsAgeOfOldestData,
		"expiry":        explainsExpiry,
		"history":       pagesHistory,
		"save on page":  showsSavedVersion,
		"long TTL":      showsExactExpiry,
		"directory":     pagesDirectory,
		"addresses":     encodesAnyName,
		"names":         showsOddNames,
	} {
		t.Run(name, func(t *testing.T) {
			proxy := startLossyProxy(t, c.Node(0).HTTPAddr)
			page := startBrowser(t).openTab(proxy.URL + "/ui/#/keys")
			page.awaitText("New key")
			page.eval(`window.questions = []; window.confirm = question => questions.push(question) > 0`)
			run(keysPage{page, c.Client(), proxy})
		})
	}
}

// createsKeys: Create leads to the new key, applies a TTL, and does not turn a directory into a key.
func createsKeys(p keysPage) {
	p.show("missing")
	p.awaitText("Key not found.")
	p.typeInto(".new-key textarea", "first value")
	p.typeInto(".new-key [name=ttl]", "soon")
	p.click("Create")
	p.awaitText(`Failed to create key "missing". The TTL is "soon"`)
	p.checkFit("key missing")
	p.typeInto(".new-key [name=ttl]", "210m")
	p.click("Create")
	p.awaitText(`Created key "missing".`)
	p.awaitText("(TTL 3 h 30 min).")
	p.wantValue("missing", "first value")

	p.awaitTrue(`document.querySelector(".editor [name=ttl]").value === "3h30m"`)
	p.typeInto(".editor [name=ttl]", "5h")
	p.click("Save")
	p.awaitText(`Saved key "missing".`)
	p.awaitText("(TTL 5 h).")
	p.typeInto(".editor [name=ttl]", " ")
	p.click("Save")
	p.awaitText("version 3")
	if kv := p.wantValue("missing", "first value"); kv.Lease != 0 {
		p.t.Errorf("got the lease %x, want no TTL", kv.Lease)
	}

	p.put("many/a", "")
	p.show("many/")
	before := p.proxy.writes.Load()
	p.click("Create")
	p.awaitText("add a name after the slash")
	if got := p.proxy.writes.Load() - before; got != 0 {
		p.t.Errorf("got %d writes for the directory's own name, want none", got)
	}
	p.typeInto(".new-key input", "missing")
	p.click("Create")
	p.awaitText(`Failed to create key "missing". It already exists.`)
}

// followsKeyAndKeepsDraft: the page follows another writer. It keeps typed text and the focus, and never overwrites unasked.
func followsKeyAndKeepsDraft(p keysPage) {
	const field = `document.querySelector(".editor textarea")`
	p.put("followed", "one")
	p.show("followed")
	p.typeInto(".editor textarea", "one") // unchanged, but no longer the field's default
	p.put("followed", "two")
	p.awaitTrue(field + `.value === "two"`)

	p.typeInto(".editor textarea", "mine")
	p.put("followed", "three")
	p.awaitText("The key was changed after you began to edit it.")
	p.awaitRefresh()
	p.awaitTrue(field + `.value === "mine" && document.activeElement === ` + field + ` && document.querySelector("pre").innerText === "three"`)
	p.click("Save")
	p.awaitText(`Failed to save key "followed". It was changed after you began to edit it.`)
	p.wantValue("followed", "three")
	p.checkFit("key conflict")
	p.click("Save anyway")
	p.awaitText(`Saved key "followed".`)
	p.wantValue("followed", "mine")

	p.typeInto(".editor textarea", "discarded")
	p.put("followed", "four")
	p.click("Discard my changes")
	p.awaitTrue(field + `.value === "four"`)

	p.click("Delete")
	p.awaitText(`Deleted key "followed".`)
	p.awaitText("This key was deleted")
	p.awaitTrue(`questions.join() === 'Overwrite key "followed"?,Delete key "followed"?'`)
}

// tellsUnknownOutcome: after a lost response, the page says that the write may have happened, and the next Save is no conflict.
func tellsUnknownOutcome(p keysPage) {
	p.put("lost", "0")
	p.show("lost")
	saveAndLose := func(text string) {
		p.proxy.losesWrites.Store(true)
		p.typeInto(".editor textarea", text)
		p.eval(`document.querySelector(".results").replaceChildren()`)
		p.click("Save")
		p.awaitText(`Key "lost" may have been saved.`)
		p.proxy.losesWrites.Store(false)
		p.wantValue("lost", text)
	}
	saveAgain := func(text, want string) {
		p.typeInto(".editor textarea", text)
		p.click("Save")
		p.awaitText(want)
		p.wantValue("lost", text)
		p.awaitTrue(`document.querySelector("pre").innerText === ` + quoteJS(text))
	}

	saveAndLose("1")
	p.awaitText("version 2")
	p.screenshot("key unknown outcome")
	saveAgain("2", `Saved key "lost".`)

	// These saves come before the page has seen the result of the lost one.
	p.holdReads()
	saveAndLose("3")
	saveAgain("3", `Key "lost" already has this value.`)
	p.holdReads()
	saveAndLose("4")
	saveAgain("5", `Saved key "lost".`)
}

// savesOnce: a double click sends one write, and its result does not move the button.
func savesOnce(p keysPage) {
	p.put("once", "a")
	p.show("once")
	p.typeInto(".editor textarea", "b")
	const center = `{ const r = document.querySelector(".editor .main").getBoundingClientRect(); [r.x + r.width / 2, r.y + r.height / 2] }`
	before := p.eval(center).([]any)
	for count := 1; count <= 2; count++ {
		for _, event := range []string{"mousePressed", "mouseReleased"} {
			p.call(p.session, "Input.dispatchMouseEvent", map[string]any{"type": event, "x": before[0], "y": before[1], "button": "left", "clickCount": count}, nil)
		}
		p.awaitText("version 2")
	}

	p.awaitRefresh()
	if got := p.proxy.writes.Load(); got != 1 {
		p.t.Errorf("got %d writes, want 1", got)
	}
	if got := p.eval(center); fmt.Sprint(got) != fmt.Sprint(before) {
		p.t.Errorf("the button is at %v, want still %v", got, before)
	}
}

// showsAgeOfOldestData: the keyspaces are loaded less often than the keys below them, and "Last updated" is their time.
func showsAgeOfOldestData(p keysPage) {
	p.awaitTrue(`{
		const latest = text => performance.timeOrigin + performance.getEntriesByType("resource").findLast(r => r.name.includes(text))?.startTime
		const keyspaces = latest("start=%7Betcd"), time = new Date(keyspaces).toLocaleTimeString([], { timeStyle: "medium", hourCycle: "h23" })
		latest("folders=true") - keyspaces > 5000 && document.querySelector(".footer").textContent <= "Last updated " + time
	}`)
}

// explainsExpiry: an expired key loses its countdown, and a late Save names the expiry as the cause.
func explainsExpiry(p keysPage) {
	p.put("brief", "old", client.WithTTL(time.Hour))
	p.show("brief")
	p.awaitText("Expires in")
	p.typeInto(".editor textarea", "draft")
	_, err := p.client.SetTTL(p.t.Context(), "brief", time.Second)
	noError(p.t, err)
	p.awaitText("This key expired")
	if strings.Contains(p.text(), "Expires in") {
		p.t.Errorf("got a countdown for an expired key:\n%s", p.text())
	}

	p.click("Save")
	p.awaitText(`Failed to save key "brief". It has expired.`)
	p.click("Save anyway")
	p.awaitText("(TTL 1 h).")
	p.wantValue("brief", "draft")
}

// pagesHistory: all versions of a deleted key can be reached, and a binary one can be downloaded.
func pagesHistory(p keysPage) {
	p.put("versioned", "\xff\x00\xfe")
	for i := 2; i <= 70; i++ {
		p.put("versioned", fmt.Sprint("text ", i))
	}
	_, err := p.client.Delete(p.t.Context(), "versioned")
	noError(p.t, err)

	p.show("versioned")
	p.awaitText("This key was deleted")
	p.awaitText("text 70")
	p.checkFit("key deleted")
	p.click("Next")
	p.awaitText("text 46")
	p.click("Next")
	p.awaitText("51–71 of 71")

	p.eval(`[...document.querySelectorAll(".versions summary")].at(-1).click()`)
	p.awaitText("ff 00 fe")
	p.awaitRefresh()
	p.eval(`URL.createObjectURL = blob => { blob.arrayBuffer().then(data => { window.downloaded = new Uint8Array(data).join() }); return "data:," }
		HTMLAnchorElement.prototype.click = () => {}`)
	p.click("Download")
	p.awaitTrue(`window.downloaded === "255,0,254"`)
}

// showsSavedVersion: after Save, the history returns to its first page.
func showsSavedVersion(p keysPage) {
	for i := range 60 {
		p.put("busy", fmt.Sprint("text ", i))
	}
	p.show("busy")
	p.click("Next")
	p.awaitText("26–50")
	p.click("Next")
	p.awaitText("51–60")
	p.typeInto(".editor textarea", "my version")
	p.click("Save")
	p.awaitTrue(`document.querySelector(".versions summary")?.innerText.startsWith("my version") === true`)
}

// showsExactExpiry: a TTL is not rounded to hours, and the page has the time of the expiry.
func showsExactExpiry(p keysPage) {
	p.put("timed ", "", client.WithTTL(179*time.Minute))
	want := client.TimeOf(p.wantValue("timed ", "").ModRevision).Add(179 * time.Minute)
	p.show("timed ")
	p.awaitTrue(`(window.found = document.body.innerText.match(/Expires in 2 h 5\d min, at (.*) UTC \(TTL 2 h 59 min\)/)) != null`)
	got, err := time.Parse(time.DateTime, p.eval("found[1]").(string))
	noError(p.t, err)
	if got.Sub(want).Abs() > time.Minute {
		p.t.Errorf("got the expiry %v, want %v", got, want)
	}
	p.awaitText("All keys › timed‹space›")
	p.checkFit("key with TTL")
}

// pagesDirectory: a directory follows the cluster, and its pages and its search cover all keys.
func pagesDirectory(p keysPage) {
	for i := range 260 {
		p.put(fmt.Sprintf("paged/%03d", i), "")
	}
	p.show("paged/")
	for first := 1; first < 251; first += 25 {
		p.awaitText(fmt.Sprintf("%d–%d", first, first+24))
		p.click("Next")
	}
	p.awaitText("251–260 of 260")
	p.put("paged/later", "")
	p.awaitText("251–261 of 261")
	p.checkFit("key directory")

	p.search("25")
	p.awaitColumn("Name", "025", "125", "225", "250", "251", "252", "253", "254", "255", "256", "257", "258", "259")

	session, err := concurrency.NewSession(p.client)
	noError(p.t, err)
	noError(p.t, session.Queue("thumbnails").Push(p.t.Context(), nil))
	noError(p.t, session.Close(p.t.Context()))
	p.show("queue/")
	p.awaitColumn("Name", "{thumbnails}/")
	p.search("thumbnails}/r/")
	p.awaitText("{thumbnails}/r/")
}

// showsOddNames: emoji and Persian stay whole, names that would look alike do not, and names need not be UTF-8.
func showsOddNames(p keysPage) {
	names := [][2]string{
		{" a b\u00a0 ", "‹space›a b‹U+00A0›‹space›"},
		{"a\u200db", "a‹U+200D›b"},
		{"a\ufe0f", "a‹U+FE0F›"},
		{"\u062f\u200c\u0631", "\u062f‹U+200C›\u0631"}, // these letters are not joined anyway
		{"\u0645\u06cc\u200c\u0631\u0648\u0645", "\u0645\u06cc\u200c\u0631\u0648\u0645"},
		{"❤\ufe0f", "❤\ufe0f"},
		{"🍎\u200d🍎", "🍎‹U+200D›🍎"},
		{"👩\u200d💻", "👩\u200d💻"},
		{"\xff\xc3é", "‹0xFF›‹0xC3›é"},
	}
	var shown []string
	for _, name := range names {
		p.put("odd/"+name[0], "value "+name[0])
		shown = append(shown, name[1])
	}
	p.show("odd/")
	p.awaitColumn("Name", shown...)
	p.screenshot("key names")

	p.click("‹0xFF›‹0xC3›é")
	p.awaitText("binary")
	p.awaitTrue(`location.hash === "#/keys/odd%2F%FF%C3%C3%A9"`)
	p.click("Delete")
	p.awaitText(`Deleted key "odd/‹0xFF›‹0xC3›é".`)
	p.awaitText("This key was deleted")
}

// encodesAnyName: any bytes survive the way from a response to an address and back, and UTF-8 stays readable.
func encodesAnyName(p keysPage) {
	random := rand.New(rand.NewPCG(1, 2))
	pieces := []string{"a", "%", "%41", " ", "+", "\x00", "é", "\ufeff", "\ufffd", "💻", "\xed\xb2\x80", "\xc0\xaf", "\xf0\x9f", "\xf4\x90", "\x80", "\xff"}
	names := make([][]byte, 1000)
	for i := range names {
		for range random.IntN(6) + 1 {
			names[i] = append(names[i], pieces[random.IntN(len(pieces))]...)
		}
	}
	inBase64, err := json.Marshal(names)
	noError(p.t, err)

	results := p.eval(fmt.Sprintf(`import(new URL("names.js", location)).then(({ decodeName, encodeName, nameFromBase64 }) =>
		%s.map(nameFromBase64).map(name => [encodeName(decodeName(encodeName(name))), name.isWellFormed()]))`, inBase64)).([]any)
	for i, name := range names {
		result := results[i].([]any)
		got, err := url.QueryUnescape(result[0].(string))
		noError(p.t, err)
		if got != string(name) {
			p.t.Errorf("got %q, want %q", got, name)
		}
		if want := utf8.Valid(name); result[1] != want {
			p.t.Errorf("%q: got well-formed text %v, want %v", name, result[1], want)
		}
	}
}

// TestKeyPageRecovers: a page that was opened without a quorum shows its key once the quorum is back.
func TestKeyPageRecovers(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Dir: inmemory.TempDir(t)})
	_, err := c.Client().Put(t.Context(), "greeting", []byte("hello again"))
	noError(t, err)
	c.Kill(1)
	c.Kill(2)

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/greeting")
	page.awaitText("The cluster is unavailable.")
	page.screenshot("key without quorum")
	c.StartNode(1)
	page.awaitText("hello again")
	page.awaitText("Edit or delete")
}
