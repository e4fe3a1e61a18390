//go:build browser

package browser

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// startWithAuthentication returns a cluster, and an administrator's client and token.
func startWithAuthentication(t *testing.T) (c *cluster.Cluster, root *client.Client, token string) {
	t.Helper()
	c = cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, Dir: inmemory.TempDir(t)})
	admin, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")}})
	noError(t, err)
	defer admin.Close()
	created, err := admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "root", Create: true, AddRoles: []string{"admin"}, Token: &client.NewToken{}})
	noError(t, err)

	root, err = client.New(client.Config{Endpoints: c.Endpoints(), Token: created.Token, TLSDir: c.TLSDir})
	noError(t, err)
	t.Cleanup(func() { root.Close() })
	_, err = root.Admin().SetAccessMode(t.Context(), client.AccessOn)
	noError(t, err)
	return c, root, created.Token
}

// logIn waits for the dialog, and submits a token.
func (p *tab) logIn(token string) {
	p.t.Helper()
	p.awaitTrue("document.querySelector('dialog[open] input') != null")
	p.eval(fmt.Sprintf("{ const f = document.querySelector('dialog[open] form'); f.querySelector('input').value = %s; f.requestSubmit() }", quoteJS(token)))
}

// TestLogin: one login or logout is valid for all tabs. Text in a form survives a new login with the same token.
func TestLogin(t *testing.T) {
	t.Parallel()
	c, _, token := startWithAuthentication(t)
	ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
	browser := startBrowser(t)

	first := browser.openTab(ui)
	first.awaitText("This cluster requires authentication.")
	first.screenshot("login")
	first.logIn("kvd_invented")
	first.awaitTrue("document.querySelector('dialog[open]')?.innerText.includes('The token is invalid')")
	first.logIn(token)
	first.awaitText("The cluster is healthy.")

	second := browser.openTab(ui + "#/keys/")
	second.awaitText("No keys.")
	second.eval(`{ const f = document.querySelector(".new-key"); ` +
		`f.querySelector("input").value = "a"; f.querySelector("textarea").value = "written before" }`)
	second.eval(`sessionStorage.setItem("kvd-login", JSON.stringify({...JSON.parse(sessionStorage.getItem("kvd-login")), since: Date.now() - 13 * 3600_000}))`)
	second.eval(`document.querySelector(".new-key form").requestSubmit()`)
	second.logIn(token)
	second.awaitText("written before")

	second.eval(`[...document.querySelectorAll("button")].find(b => b.innerText === "Log out").click()`)
	first.awaitText("Log in to kvd")
	if kept := first.eval("sessionStorage.length"); kept != 0.0 {
		t.Error("another tab still has the login after the logout")
	}
}

// TestNextUser: whichever way a login ends, the next user sees nothing of it, and none of its writes is sent again.
func TestNextUser(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, root, _ := startWithAuthentication(t)
	for _, value := range []string{"private history", "private value"} {
		_, err := root.Put(ctx, "private/key", []byte(value))
		noError(t, err)
	}
	newUser := func(name string, token client.NewToken, roles ...string) client.AccessChanged {
		created, err := root.Admin().UpdateUser(ctx, client.UserChange{Name: name, Create: true, AddRoles: roles, Token: &token})
		noError(t, err)
		return created
	}
	revoke := func(user client.AccessChanged) {
		_, err := root.Admin().RevokeToken(ctx, user.TokenID)
		noError(t, err)
	}
	next := newUser("successor", client.NewToken{}, "admin").Token

	ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
	browser := startBrowser(t)
	page := browser.openTab(ui)
	openKey := func(user client.AccessChanged) {
		page.logIn(user.Token)
		page.awaitText("Log out")
		page.eval(`location.hash = "#/keys/private%2F"`)
		page.click("key")
		page.awaitText("private value")
		page.eval(`document.querySelector("main textarea").value = "private draft"; document.querySelector("header input").value = "private search"`)
	}
	const (
		onScreen   = `[document.body?.innerText, document.title, location.href]`
		inDocument = `[document.documentElement?.outerHTML, location.href, [...document.querySelectorAll("input, textarea")].map(e => e.value)]`
	)
	wantNothing := func(step, where string) {
		t.Helper()
		if got := fmt.Sprint(page.eval(where)); strings.Contains(got, "private") {
			t.Errorf("%s: the page has data of the previous user: %s", step, got)
		}
	}
	wantSuccessor := func(step string) {
		t.Helper()
		page.awaitText("successor")
		page.awaitTrue(`document.querySelector("main .card") != null`)
		wantNothing(step, inDocument)
	}
	takeOver := func(step string) {
		t.Helper()
		page.awaitText("Log in to kvd")
		wantNothing(step, onScreen)
		page.logIn(next)
		wantSuccessor(step)
		page.eval(`new Promise(done => { addEventListener("popstate", () => setTimeout(done, 200)); history.back() })`)
		wantSuccessor(step + ", then back")
		page.click("Log out")
		page.awaitText("This cluster requires authentication.")
	}

	idle := newUser("private-idle", client.NewToken{}, "admin")
	openKey(idle)
	revoke(idle)
	takeOver("revoked")

	saving := newUser("private-saving", client.NewToken{}, "admin")
	openKey(saving)
	revoke(saving)
	page.eval(`document.querySelector("main form").requestSubmit()`)
	takeOver("revoked before a save")
	if kv, err := root.Get(ctx, "private/key"); err != nil || string(kv.Value) != "private value" {
		t.Errorf("got %q, %v, want the value from before the rejected save", kv.Value, err)
	}

	openKey(newUser("private-expiring", client.NewToken{}, "admin"))
	page.eval(`sessionStorage.setItem("kvd-login", JSON.stringify({...JSON.parse(sessionStorage.getItem("kvd-login")), since: 0}))`)
	takeOver("expired")

	// These responses would arrive after the next login.
	openKey(newUser("private-leaving", client.NewToken{}, "admin"))
	page.eval(`{ const send = fetch; window.fetch = (...args) => send(...args).then(r => new Promise(done => setTimeout(done, 500, r))) }`)
	page.eval(`dispatchEvent(new Event("hashchange"))`)
	page.click("Log out")
	takeOver("logged out")

	// This tab shows another site while the user logs out in a second one.
	openKey(newUser("private-away", client.NewToken{}, "admin"))
	second := browser.openTab(ui + "#/nodes")
	second.awaitText("private-away")
	page.goTo("https://" + c.Node(0).HTTPAddr + "/livez")
	page.awaitText("ok")
	second.click("Log out")
	second.logIn(next)
	second.awaitText("successor")
	page.eval(`history.back()`)
	wantSuccessor("back from another site")
}
