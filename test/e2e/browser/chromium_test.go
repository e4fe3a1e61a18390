//go:build browser

package browser

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

// pageTimeout is how long a page may take to show an expected text.
const pageTimeout = time.Minute

// chromium is a running browser. It is controlled by JSON messages over two pipes, each of which ends with a zero byte.
type chromium struct {
	t           *testing.T
	commandPipe *os.File

	mu      sync.Mutex // guards the fields below
	lastID  int
	pending map[int]chan response // by the id of the request
	proxies map[string]string     // the origin of each server's nginx, by the server's origin
}

type response struct {
	ID     int             `json:"id"`
	Result json.RawMessage `json:"result"`
	Error  *struct{ Message string }

	// These are set in an event.
	Method    string
	SessionID string
	Params    struct{ Type any }
}

// startBrowser starts a browser. It is closed at the end of the test.
func startBrowser(t *testing.T) *chromium {
	t.Helper()
	browserIn, in, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	out, browserOut, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}

	args := []string{
		"--remote-debugging-pipe", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
		"--disable-component-update", "--disable-sync", "--hide-scrollbars", "--user-data-dir=" + t.TempDir(),
		"--ignore-certificate-errors", // each test has its own CA
	}
	if os.Geteuid() == 0 { // Chromium cannot run as root with a sandbox
		args = append(args, "--no-sandbox")
	}
	cmd := exec.Command("chromium-headless-shell", args...)
	cmd.ExtraFiles = []*os.File{browserIn, browserOut} // descriptors 3 and 4
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	browserIn.Close()
	browserOut.Close()

	c := &chromium{t: t, commandPipe: in, pending: map[int]chan response{}, proxies: map[string]string{}}
	var reading sync.WaitGroup
	reading.Go(func() { c.read(out) })
	t.Cleanup(func() {
		c.call("", "Browser.close", nil, nil)
		in.Close()
		_ = cmd.Wait() // any exit status is fine
		reading.Wait()
		out.Close()
	})
	return c
}

// read passes the responses of the browser to the callers that wait for them, and lets pages with unsaved text unload.
func (c *chromium) read(out *os.File) {
	for r := bufio.NewReader(out); ; {
		line, err := r.ReadBytes(0)
		if err != nil {
			return
		}
		var resp response
		if json.Unmarshal(line[:len(line)-1], &resp) != nil {
			continue
		}
		if resp.Method == "Page.javascriptDialogOpening" && resp.Params.Type == "beforeunload" {
			// The ID -1 has no caller. The write fails only if the browser is closed.
			_, _ = fmt.Fprintf(c.commandPipe, `{"id":-1,"sessionId":%q,"method":"Page.handleJavaScriptDialog","params":{"accept":true}}%c`, resp.SessionID, 0)
		}
		if resp.ID <= 0 {
			continue
		}
		c.mu.Lock()
		received := c.pending[resp.ID]
		delete(c.pending, resp.ID)
		c.mu.Unlock()
		received <- resp
	}
}

// call calls a method of the DevTools protocol, and decodes its result. Methods of a page need its session.
func (c *chromium) call(session, method string, params, result any) {
	c.t.Helper()
	if err := c.tryCall(session, method, params, result); err != nil {
		c.t.Fatal(err)
	}
}

// tryCall is call, but returns the method's error.
func (c *chromium) tryCall(session, method string, params, result any) error {
	c.t.Helper()
	received := make(chan response, 1)
	c.mu.Lock()
	c.lastID++
	c.pending[c.lastID] = received
	request := map[string]any{"id": c.lastID, "method": method, "params": params}
	if session != "" {
		request["sessionId"] = session
	}
	if params == nil {
		request["params"] = struct{}{}
	}
	data, err := json.Marshal(request)
	if err == nil {
		_, err = c.commandPipe.Write(append(data, 0))
	}
	c.mu.Unlock()
	if err != nil {
		c.t.Fatal(err)
	}

	select {
	case resp := <-received:
		if resp.Error != nil {
			return fmt.Errorf("%s: %s", method, resp.Error.Message)
		}
		if result == nil {
			return nil
		}
		return json.Unmarshal(resp.Result, result)
	case <-time.After(pageTimeout):
		c.t.Fatalf("%s: the browser does not respond", method)
		return nil
	}
}

// tab is a page in a browser.
type tab struct {
	*chromium
	session string
	target  string
}

// openTab opens a page in a new tab.
func (c *chromium) openTab(address string) *tab {
	c.t.Helper()
	var made struct{ TargetID, SessionID string }
	c.call("", "Target.createTarget", map[string]any{"url": "about:blank"}, &made)
	c.call("", "Target.attachToTarget", map[string]any{"targetId": made.TargetID, "flatten": true}, &made)
	p := &tab{c, made.SessionID, made.TargetID}
	p.call(p.session, "Page.enable", nil, nil)
	p.call(p.session, "Page.addScriptToEvaluateOnNewDocument", map[string]any{"source": observerScript}, nil)
	p.emulateScreen(1280, false)
	p.goTo(address)
	return p
}

// close closes the tab, which otherwise keeps refreshing until the end of the test.
func (p *tab) close() {
	p.t.Helper()
	p.call("", "Target.closeTarget", map[string]any{"targetId": p.target}, nil)
}

// observerScript is a script that sets two variables: "stopped" has the violations of the Content-Security-Policy, and
// "drawn" the time at which the page first showed its content.
const observerScript = `window.stopped = []
addEventListener("securitypolicyviolation", e => stopped.push(e.violatedDirective + " " + e.blockedURI + " " + e.sample))
new MutationObserver((_, o) => document.querySelector("main .card") && (window.drawn = performance.now(), o.disconnect()))` +
	`.observe(document, { childList: true, subtree: true })`

// goTo opens another address in the tab.
func (p *tab) goTo(address string) {
	p.t.Helper()
	p.call(p.session, "Page.navigate", map[string]any{"url": p.reachableAt(address)}, nil)
}

// leavePage makes the next goTo load the dashboard anew. It waits, because Chromium may lose a navigation that overlaps this one.
func (p *tab) leavePage() {
	p.t.Helper()
	p.goTo("about:blank")
	p.awaitTrue(`location.href === "about:blank"`)
}

// eval evaluates a JavaScript expression in the page. If the result is a promise, eval waits for its value.
func (p *tab) eval(js string) any {
	p.t.Helper()
	var r struct {
		Result           struct{ Value any }
		ExceptionDetails *struct{ Exception struct{ Description string } }
	}
	params := map[string]any{"expression": js, "awaitPromise": true, "returnByValue": true, "userGesture": true}
	if err := p.tryCall(p.session, "Runtime.evaluate", params, &r); err != nil {
		// A change of the login reloads the page, which aborts an evaluation in the old one.
		p.call(p.session, "Runtime.evaluate", params, &r)
	}
	if r.ExceptionDetails != nil {
		p.t.Fatalf("%s: %s", js, r.ExceptionDetails.Exception.Description)
	}
	return r.Result.Value
}

func (p *tab) text() string {
	text, _ := p.eval(`document.body?.innerText ?? ""`).(string)
	return text
}

// awaitText waits until the page shows a text.
func (p *tab) awaitText(text string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf("(document.body?.innerText ?? '').includes(%s)", quoteJS(text)))
}

// awaitTrue waits until a JavaScript expression is true.
func (p *tab) awaitTrue(js string) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), pageTimeout)
	defer cancel()
	for p.eval(js) != true {
		select {
		case <-ctx.Done():
			p.t.Fatalf("this is still false: %s\n%v shows\n%.2000s", js, p.eval("location.href"), p.text())
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// click waits for the button or link with a label, and clicks it.
func (p *tab) click(label string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`{ const e = [...document.querySelectorAll("button, a")].find(e => e.innerText === %s); e?.click(); e != null }`, quoteJS(label)))
}

// search enters a text in the page's first filter box.
func (p *tab) search(text string) {
	p.t.Helper()
	p.eval(fmt.Sprintf(`{ const e = document.querySelector("main [type=search]"); e.value = %s; e.dispatchEvent(new Event("input")) }`, quoteJS(text)))
}

// keyCodes has the codes of keys that type no character.
var keyCodes = map[string]int{"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37}

// press presses and releases a key.
func (p *tab) press(key string) {
	p.t.Helper()
	down := map[string]any{"type": "keyDown", "key": key, "code": key, "windowsVirtualKeyCode": keyCodes[key]}
	if keyCodes[key] == 0 {
		down["text"] = key
	} else if key == "Enter" {
		down["text"] = "\r"
	}
	p.call(p.session, "Input.dispatchKeyEvent", down, nil)
	p.call(p.session, "Input.dispatchKeyEvent", map[string]any{"type": "keyUp", "key": key, "code": key, "windowsVirtualKeyCode": keyCodes[key]}, nil)
}

func quoteJS(text string) string {
	data, _ := json.Marshal(text) // strings can always be encoded
	return string(data)
}

// emulateScreen sets the width of the screen in pixels, and whether the user prefers dark colours.
func (p *tab) emulateScreen(width int, dark bool) {
	p.t.Helper()
	scheme := map[bool]string{false: "light", true: "dark"}[dark]
	p.call(p.session, "Emulation.setEmulatedMedia", map[string]any{"features": []map[string]string{{"name": "prefers-color-scheme", "value": scheme}}}, nil)
	p.call(p.session, "Emulation.setDeviceMetricsOverride", map[string]any{"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width < 700}, nil)
}

// checkFit takes screenshots on a phone and a desktop screen, in light and dark mode, and fails if the page overflows sideways.
func (p *tab) checkFit(name string) {
	p.t.Helper()
	for _, width := range []int{390, 1280} {
		for _, theme := range []string{"dark", "light"} {
			p.emulateScreen(width, theme == "dark")
			if got := p.eval("document.documentElement.scrollWidth"); got != float64(width) {
				p.t.Errorf("%s is %v pixels wide on a screen of %d", name, got, width)
			}
			p.screenshot(fmt.Sprintf("%s %d %s", name, width, theme))
		}
	}
	if stopped := p.eval("stopped.join()"); stopped != "" {
		p.t.Errorf("%s violates its Content-Security-Policy: %v", name, stopped)
	}
}

// screenshot saves a picture of the whole page in the directory $PICTURES, if that is set.
func (p *tab) screenshot(name string) {
	p.t.Helper()
	folder := os.Getenv("PICTURES")
	if folder == "" {
		return
	}
	time.Sleep(300 * time.Millisecond) // graphs are drawn after the layout
	var picture struct{ Data string }
	p.call(p.session, "Page.captureScreenshot", map[string]any{"format": "png", "captureBeyondViewport": true}, &picture)
	png, err := base64.StdEncoding.DecodeString(picture.Data)
	if err != nil {
		p.t.Fatal(err)
	}
	noError(p.t, os.MkdirAll(folder, 0o755))
	noError(p.t, os.WriteFile(folder+"/"+strings.ReplaceAll(name, " ", "-")+".png", png, 0o644))
}
