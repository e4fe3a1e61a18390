//go:build browser

package browser

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// TestLogin: one login or logout is valid for all tabs. Text in a form survives a new login.
func TestLogin(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, Dir: inmemory.TempDir(t)})
	admin, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")}})
	if err != nil {
		t.Fatal(err)
	}
	defer admin.Close()
	created, err := admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "root", Create: true, AddRoles: []string{"admin"}, Token: &client.NewToken{}})
	if err != nil {
		t.Fatal(err)
	}

	root, err := client.New(client.Config{Endpoints: c.Endpoints(), Token: created.Token, TLSDir: c.TLSDir})
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	if _, err := root.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}

	ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
	browser := startBrowser(t, "--ignore-certificate-errors") // the browser does not trust the CA of the test
	enter := func(p *tab, token string) {
		t.Helper()
		p.awaitTrue("document.querySelector('dialog[open] input') != null")
		p.eval(fmt.Sprintf("{ const f = document.querySelector('dialog[open] form'); f.querySelector('input').value = %s; f.requestSubmit() }", quoteJS(token)))
	}

	first := browser.openTab(ui)
	first.awaitText("This cluster requires authentication.")
	first.screenshot("login")
	enter(first, "kvd_invented")
	first.awaitTrue("document.querySelector('dialog[open]')?.innerText.includes('token')")
	enter(first, created.Token)
	first.awaitText("The cluster is healthy.")

	second := browser.openTab(ui + "#/keys/")
	second.awaitText("No keys found.")
	second.eval(`{ const f = document.querySelector(".new-key"); ` +
		`f.querySelector("input").value = "a"; f.querySelector("textarea").value = "written before" }`)
	second.eval(`sessionStorage.setItem("kvd-login", JSON.stringify({...JSON.parse(sessionStorage.getItem("kvd-login")), since: Date.now() - 13 * 3600_000}))`)
	second.eval(`document.querySelector(".new-key form").requestSubmit()`)
	enter(second, created.Token)
	second.awaitText("written before")

	second.eval(`[...document.querySelectorAll("button")].find(b => b.innerText === "Log out").click()`)
	first.awaitText("Log in to kvd")
	if kept := first.eval("sessionStorage.length"); kept != 0.0 {
		t.Error("another tab still has the login after the logout")
	}
}
