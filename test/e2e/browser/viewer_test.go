//go:build browser

package browser

import (
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// viewerPage is a tab on a cluster with authentication.
type viewerPage struct {
	*tab
	root *client.Client
	ui   string
}

// addUser creates a user with a role of its own.
func (p viewerPage) addUser(name string, token client.NewToken, permissions ...client.Permission) client.AccessChanged {
	p.t.Helper()
	_, err := p.root.Admin().UpdateRole(p.t.Context(), client.RoleChange{Name: name, RawPrefixes: true, Grant: permissions})
	noError(p.t, err)
	user, err := p.root.Admin().UpdateUser(p.t.Context(), client.UserChange{Name: name, Create: true, AddRoles: []string{name}, Token: &token})
	noError(p.t, err)
	return user
}

func (p viewerPage) wantNoText(texts ...string) {
	p.t.Helper()
	for _, text := range texts {
		if got := p.text(); strings.Contains(got, text) {
			p.t.Errorf("got %q, want a page without it:\n%s", text, got)
		}
	}
}

var readsApp = client.Permission{Kind: "read", Prefix: "app/"}

// TestViewers runs the cases for logins and permissions on one cluster. Each starts at the login dialog of a key's page.
func TestViewers(t *testing.T) {
	t.Parallel()
	c, root, _ := startWithAuthentication(t)
	_, err := root.Put(t.Context(), "app/setting", []byte("secret value"))
	noError(t, err)
	for name, run := range map[string]func(viewerPage){
		"pasted token":   rejectsMalformedToken,
		"expired token":  reportsExpiredToken,
		"mistyped token": keepsAddressOfMistypedToken,
		"create only":    offersCreation,
		"hot keys":       showsOnlyReadableHotKeys,
		"revoked token":  hidesPageOfRevokedToken,
		"offers":         offersOnlyPermittedWrites,
		"odd grants":     agreesWithNodeOnGrants,
		"internal keys":  searchesOnlyReadableKeys,
		"second tab":     opensSecondTab,
	} {
		t.Run(name, func(t *testing.T) {
			ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
			run(viewerPage{startBrowser(t).openTab(ui + "#/keys/app%2Fsetting"), root, ui})
		})
	}
}

// rejectsMalformedToken: the dialog names the character that cannot be part of a token. The bar still fits a phone afterwards.
func rejectsMalformedToken(p viewerPage) {
	token := p.addUser("a-user-with-a-very-long-name", client.NewToken{}, readsApp, client.Permission{Kind: "view"}).Token
	p.logIn("“" + token + "”")
	p.awaitText("A token cannot contain “.")
	p.screenshot("login with a quote")
	p.logIn(token)
	p.awaitText("secret value")

	p.awaitText("Cluster ")
	p.checkFit("logged in")
	p.emulateScreen(390, false)
	p.awaitTrue(`document.querySelector(".bar input").offsetWidth > 150`)
	p.awaitTrue(`{ const b = document.querySelector(".user button"), r = b.getBoundingClientRect(); document.elementFromPoint(r.right - 2, r.top + 5) === b }`)
}

// reportsExpiredToken: the page blames the token, not the node.
func reportsExpiredToken(p viewerPage) {
	p.logIn(p.addUser("expiring", client.NewToken{Ends: time.Now().Add(5 * time.Second)}, readsApp).Token)
	p.awaitText("The token is invalid, has expired or was revoked.")
	p.wantNoText("secret value", "slowly", "unreachable")
}

// keepsAddressOfMistypedToken: a wrong token changes nothing, and a revoked one does not bring its page back.
func keepsAddressOfMistypedToken(p viewerPage) {
	const isRejected = `document.querySelector("dialog[open] .danger:not([hidden])")?.innerText.includes("The token is invalid") === true`
	user := p.addUser("clumsy", client.NewToken{}, readsApp)
	p.logIn(user.Token[:len(user.Token)-1])
	p.awaitTrue(isRejected)
	p.checkFit("mistyped token")
	p.logIn(user.Token)
	p.awaitText("secret value")

	_, err := p.root.Admin().RevokeToken(p.t.Context(), user.TokenID)
	noError(p.t, err)
	p.awaitText("Log in to kvd")
	p.eval(`window.wasShown = false; new MutationObserver(() => { wasShown = true }).observe(document.documentElement, { attributeFilter: ["class"] })`)
	p.logIn(user.Token)
	p.awaitTrue(isRejected)
	if p.eval("wasShown") != false {
		p.t.Error("the revoked token has brought its page back")
	}
}

// offersCreation: a user who may only create keys gets the form for a new key, but no editor.
func offersCreation(p viewerPage) {
	p.logIn(p.addUser("creator", client.NewToken{}, client.Permission{Kind: "read", Prefix: "inbox/"}, client.Permission{Kind: "create", Prefix: "inbox/"}).Token)
	p.awaitText("Permission required")
	p.goTo(p.ui + "#/keys/inbox%2F")
	p.typeInto(".new-key input", "inbox/letter")
	p.typeInto(".new-key textarea", "dear reader")
	p.click("Create")
	p.awaitText("version 1")
	p.wantNoText("Edit or delete")
}

// showsOnlyReadableHotKeys: an operator sees no hot key that it may not read.
func showsOnlyReadableHotKeys(p viewerPage) {
	defer readRepeatedly(p.t.Context(), p.root, "app/hot", "payroll/hot", "payroll/hot")()
	p.logIn(p.addUser("operator", client.NewToken{}, readsApp, client.Permission{Kind: "operate"}).Token)
	p.awaitText("secret value")
	p.click("Shards")
	p.awaitTrue(`document.querySelector("[data-key='table Hot keys']")?.innerText.includes("app/hot") === true`)
	p.wantNoText("payroll")
}

// hidesPageOfRevokedToken: Escape closes the dialog for good, and the next user sees only what that user may read.
func hidesPageOfRevokedToken(p viewerPage) {
	user := p.addUser("revoked", client.NewToken{}, readsApp)
	p.logIn(user.Token)
	p.awaitText("secret value")
	_, err := p.root.Admin().RevokeToken(p.t.Context(), user.TokenID)
	noError(p.t, err)
	p.awaitText("The token is invalid, has expired or was revoked.")

	p.press("Escape")
	p.awaitText("Authentication required")
	p.wantNoText("secret value", "Log in to kvd")

	p.click("Log in")
	p.logIn(p.addUser("stranger", client.NewToken{}, client.Permission{Kind: "view"}).Token)
	p.awaitText("stranger")
	p.click("Keys")
	p.awaitText("No keys that you may see.")
	p.goTo(p.ui + "#/keys/app%2Fsetting")
	p.awaitText("Permission required")
	p.wantNoText("secret value")

	// Nodes record each denial, so the page retries only when the permissions change.
	const requests = `performance.getEntriesByType("resource").filter(r => r.name.includes("key=app")).length`
	p.awaitRefresh()
	before := p.eval(requests)
	p.awaitRefresh()
	if got := p.eval(requests); got != before {
		p.t.Errorf("got %v denied requests, want still %v", got, before)
	}
	_, err = p.root.Admin().UpdateRole(p.t.Context(), client.RoleChange{Name: "stranger", Grant: []client.Permission{readsApp}})
	noError(p.t, err)
	p.awaitText("secret value")
}

// offersOnlyPermittedWrites: the forms follow the viewer's permissions, and the cluster's read-only mode.
func offersOnlyPermittedWrites(p viewerPage) {
	ctx := p.t.Context()
	const hasNoForm = `document.querySelector("main form, main .editor") === null`
	p.logIn(p.addUser("reader", client.NewToken{}, readsApp).Token)
	p.awaitText("secret value")
	p.awaitTrue(hasNoForm)
	p.click("app/")
	p.awaitColumn("Name", "setting")
	p.awaitTrue(hasNoForm)

	_, err := p.root.Admin().UpdateRole(ctx, client.RoleChange{Name: "reader", Grant: []client.Permission{{Kind: "write", Prefix: "app/"}}})
	noError(p.t, err)
	p.awaitText("New key")
	p.click("setting")
	p.awaitText("Edit or delete")

	_, err = p.root.Admin().SetReadOnly(ctx, true)
	noError(p.t, err)
	p.awaitTrue(hasNoForm)
	_, err = p.root.Admin().SetReadOnly(ctx, false)
	noError(p.t, err)
	p.awaitText("Edit or delete")
}

// agreesWithNodeOnGrants: the page offers a write exactly if the node accepts it, however a permission is quoted.
func agreesWithNodeOnGrants(p viewerPage) {
	grants := []client.Permission{readsApp, {Kind: "write", Prefix: "exact", Exact: true}}
	keys := []string{"exact", "exactly", "other"}
	for _, prefix := range []string{"a b/", `q"\x41/`, "tab\t\u200b/", "é\xff\xfe/", "=sign/"} {
		grants = append(grants, client.Permission{Kind: "write", Prefix: prefix})
		keys = append(keys, prefix+"key", prefix[:len(prefix)-1], prefix[1:])
	}
	token := p.addUser("quoted", client.NewToken{}, grants...).Token
	p.logIn(token)
	p.awaitText("secret value")

	for _, key := range keys {
		got := p.eval(fmt.Sprintf(`Promise.all(["permissions.js", "names.js"].map(file => import(new URL(file, location)))).then(async ([{ may }, names]) => {
			const key = %s, response = await fetch("../v1/keys?key=" + key, { method: "PUT", headers: { Authorization: %s } })
			return [may("write", names.decodeName(key)), response.ok]
		})`, quoteJS(strings.ReplaceAll(url.QueryEscape(key), "+", "%20")), quoteJS("Bearer "+token))).([]any)
		if got[0] != got[1] {
			p.t.Errorf("%q: got an offer %v, want %v", key, got[0], got[1])
		}
	}
}

// searchesOnlyReadableKeys: a search of internal keys omits the queues that the viewer may not read.
func searchesOnlyReadableKeys(p viewerPage) {
	ctx := p.t.Context()
	session, err := concurrency.NewSession(p.root)
	noError(p.t, err)
	for _, name := range []string{"{shop}", "{shop}/payroll", "payroll"} {
		noError(p.t, session.Queue(name).Push(ctx, nil))
	}
	noError(p.t, session.Close(ctx))

	p.logIn(p.addUser("worker", client.NewToken{}, readsApp, client.Permission{Kind: "read", Prefix: concurrency.QueuePrefix("{shop}")}).Token)
	p.click("All keys")
	p.click("Show internal keys")
	p.awaitColumn("Name", "app/", "queue/")
	p.search("queue/")
	p.awaitText("queue/{shop}/r/")
	p.wantNoText("payroll")
}

// opensSecondTab: a second tab takes over the login without an exception.
func opensSecondTab(p viewerPage) {
	p.logIn(p.addUser("tabs", client.NewToken{}, readsApp).Token)
	p.awaitText("secret value")

	second := p.openTab("about:blank")
	const recordErrors = `addEventListener("error", e => { sessionStorage.error = e.message })
		addEventListener("unhandledrejection", e => { sessionStorage.error = e.reason })`
	second.call(second.session, "Page.addScriptToEvaluateOnNewDocument", map[string]any{"source": recordErrors}, nil)
	second.goTo(p.ui + "#/keys/app%2Fsetting")
	second.awaitText("secret value")
	if got := second.eval("sessionStorage.error"); got != nil {
		p.t.Errorf("got the exception %q, want none", got)
	}
}
