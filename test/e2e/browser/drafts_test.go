//go:build browser

package browser

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// awaitDraft waits until the only text area within an element has a text and the focus.
func (p *tab) awaitDraft(within, text string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`{ const e = document.querySelector(%s); e?.value === %s && e === document.activeElement && e.checkVisibility() }`,
		quoteJS(within+" textarea"), quoteJS(text)))
}

// TestDrafts: typed text stays, with a notice and the focus, whatever takes its form away.
func TestDrafts(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, root, _ := startWithAuthentication(t)
	put := func(key, value string) {
		t.Helper()
		_, err := root.Put(ctx, key, []byte(value))
		noError(t, err)
	}
	changeRole := func(change client.RoleChange) {
		t.Helper()
		change.Name = "typist"
		_, err := root.Admin().UpdateRole(ctx, change)
		noError(t, err)
	}
	setReadOnly := func(on bool) {
		t.Helper()
		_, err := root.Admin().SetReadOnly(ctx, on)
		noError(t, err)
	}
	writesApp := client.Permission{Kind: "write", Prefix: "app/"}

	ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
	p := viewerPage{startBrowser(t).openTab(ui + "#/keys/app%2Fnew"), root, ui}
	p.logIn(p.addUser("typist", client.NewToken{}, readsApp, writesApp).Token)

	p.typeInto(".new-key textarea", "mine")
	put("app/new", "theirs")
	p.awaitText("This key has been created in the meantime. Your text stays here")
	p.awaitText("theirs")
	p.press("3") // not the shortcut for a page
	p.awaitRefresh()
	p.awaitDraft(".unsaved", "mine3")
	p.checkFit("draft of a created key")
	p.click("Discard my text")
	p.awaitRefresh()
	p.wantNoText("Unsaved text")

	p.typeInto(".editor textarea", "edited")
	setReadOnly(true)
	p.awaitText("The cluster is read-only. Your text stays here")
	p.awaitDraft(".unsaved", "edited")
	p.checkFit("draft in read-only mode")
	setReadOnly(false)
	p.awaitDraft(".editor", "edited")
	p.wantNoText("Unsaved text")

	changeRole(client.RoleChange{Revoke: []client.Permission{writesApp}})
	p.awaitText("You no longer have permission to write this key.")
	changeRole(client.RoleChange{Revoke: []client.Permission{readsApp}})
	p.awaitText("Permission required")
	p.awaitDraft(".unsaved", "edited")

	// The draft still refers to the version from which it started.
	put("app/new", "newer")
	changeRole(client.RoleChange{Grant: []client.Permission{readsApp, writesApp}})
	p.awaitDraft(".editor", "edited")
	p.awaitText("The key was changed after you began to edit it.")

	const asksBeforeReload = `!dispatchEvent(new Event("beforeunload", { cancelable: true }))`
	p.awaitTrue(asksBeforeReload)
	p.eval(`window.confirm = () => true`)
	p.click("Save anyway")
	p.awaitText(`Saved key "app/new".`)
	p.awaitTrue("!" + asksBeforeReload)

	// Text that was saved is not kept, although its form goes away.
	p.goTo(ui + "#/keys/app%2Fother")
	p.typeInto(".new-key textarea", "saved")
	p.click("Create")
	p.awaitText("version 1")
	p.wantNoText("Unsaved text")
}

// TestFilterKeepsText: a filter keeps its text if a refresh empties its list, or takes the list away.
func TestFilterKeepsText(t *testing.T) {
	t.Parallel()
	var archives atomic.Pointer[[]client.ArchiveReport]
	setArchives := func(reports ...client.ArchiveReport) { archives.Store(&reports) }
	var isDenied atomic.Bool
	setArchives(client.ArchiveReport{Archive: "s3://nightly", Revision: 1})
	p := startBrowser(t).openTab(fakeNode(t, func(path string) any {
		switch {
		case path == "whoami" && isDenied.Load():
			return map[string]any{"mode": "on", "user": "typist", "roles": []string{}, "rights": []string{}}
		case path == "archives":
			return jsonapi.NewArchives(*archives.Load())
		}
		return apiResponse(healthyCluster(), path)
	}).URL + "/ui/#/backups")
	const filter = `document.querySelector("main [type=search]")`
	wantFilter := func(when, want string) {
		t.Helper()
		p.awaitTrue(filter + " != null")
		if got := p.eval(filter + `.checkVisibility() && ` + filter + `.value`); got != want {
			t.Errorf("%s: got the filter %q, want %q", when, fmt.Sprint(got), want)
		}
	}

	p.awaitText("s3://nightly")
	p.typeInto("main [type=search]", "night")
	setArchives()
	p.awaitText("No backups are registered.")
	wantFilter("in an empty list", "night")

	isDenied.Store(true)
	p.awaitTrue(filter + " == null")
	setArchives(client.ArchiveReport{Archive: "s3://nightly", Revision: 1})
	isDenied.Store(false)
	wantFilter("after a lost permission", "night")

	p.click("Overview")
	p.awaitText("Replica placement")
	p.click("Backups")
	p.awaitText("Restore point age")
	wantFilter("on the next visit", "")
}
