//go:build browser

package browser

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// requestLock holds or awaits a lock, with a lease that outlasts the test.
func requestLock(t *testing.T, c *client.Client, name string, req client.LockRequest) client.LockGrant {
	t.Helper()
	req.TTL = time.Hour
	grant, err := c.AcquireLock(t.Context(), name, req)
	noError(t, err)
	return grant
}

// tableJS is the JavaScript expression for the card of a list.
func tableJS(title string) string {
	return fmt.Sprintf(`document.querySelector("[data-key='table %s']")`, title)
}

// awaitCells waits until a column of a list has the given cells, apart from the rows that have left it.
func (p *tab) awaitCells(title, heading string, cells ...string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`[...%s?.querySelectorAll("tr:not(.gone) [data-head='%s']") ?? []].map(e => e.innerText).join() === %s`,
		tableJS(title), heading, quoteJS(strings.Join(cells, ","))))
}

// awaitInTable waits until the card of a list shows a text.
func (p *tab) awaitInTable(title, text string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`%s?.innerText.includes(%s)`, tableJS(title), quoteJS(text)))
}

// filterTable enters a text in the filter of a list.
func (p *tab) filterTable(title, text string) {
	p.t.Helper()
	p.eval(fmt.Sprintf(`{ const e = %s.querySelector("[type=search]"); e.value = %s; e.dispatchEvent(new Event("input")) }`, tableJS(title), quoteJS(text)))
}

// sortTable clicks the heading of a column, which must be visible.
func (p *tab) sortTable(title, heading string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`{ const e = [...%s?.querySelectorAll(".sort") ?? []].find(e => e.checkVisibility() && e.innerText === %s); e?.click(); e != null }`,
		tableJS(title), quoteJS(heading)))
}

// pageTable clicks Next in a list.
func (p *tab) pageTable(title string) {
	p.t.Helper()
	p.eval(tableJS(title) + `.querySelector(".pager > button:last-child").click()`)
}

// TestLockPage: an operator sees who holds a lock and who waits, and releases exactly the holder that was clicked.
func TestLockPage(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	cl := c.Client()
	ui := "http://" + c.Node(0).HTTPAddr + "/ui/#/"
	browser := startBrowser(t)

	const name = "billing/nightly"
	var tokens, leases []string
	var grants []client.LockGrant
	for _, owner := range []string{"web-9:4711", "web-2:310", "web-5:88", "batch-1:7"} {
		grant := requestLock(t, cl, name, client.LockRequest{Owner: owner, Shared: owner == "batch-1:7"})
		grants = append(grants, grant)
		tokens = append(tokens, fmt.Sprint(grant.Token))
		leases = append(leases, jsonapi.LeaseID(grant.Lease))
	}
	for i := range 3 {
		requestLock(t, cl, "uploads", client.LockRequest{Owner: fmt.Sprint("worker-", i), Shared: true, Limit: 2})
	}
	requestLock(t, cl, "leader", client.LockRequest{Owner: "api-1", Value: []byte("10.0.0.1:8080")})
	requestLock(t, cl, "leader", client.LockRequest{Owner: "api-2", Value: []byte{0xff, 1, 2}})

	page := browser.openTab(ui + "waits")
	page.awaitCells("Locks", "Mode", "exclusive", "exclusive", "semaphore of 2")
	page.awaitCells("Locks", "Holder", "web-9:4711", "api-1", "worker-0 and 1 more")
	page.checkFit("locks")
	page.click(name)
	page.awaitCells("Holders", "Owner", "web-9:4711")
	page.awaitCells("Waiters", "Place", "1", "2", "3")
	page.awaitCells("Waiters", "Owner", "web-2:310", "web-5:88", "batch-1:7")
	page.awaitCells("Waiters", "Mode", "exclusive", "exclusive", "shared")
	page.awaitCells("Waiters", "Fencing token", tokens[1:]...)
	page.awaitCells("Waiters", "Lease", leases[1:]...)
	page.checkFit("lock")

	page.eval(`window.confirm = question => { window.asked = question; return true }`)
	page.click("Release")
	described := fmt.Sprintf(`lock %q held by "web-9:4711" with fencing token %s`, name, tokens[0])
	page.awaitText("Released " + described)
	page.awaitTrue(fmt.Sprintf("asked.includes(%s)", quoteJS(described)))
	page.awaitCells("Holders", "Owner", "web-2:310")
	page.awaitCells("Waiters", "Owner", "web-5:88", "batch-1:7")

	// The holder changes while the operator reads the question.
	page.eval(fmt.Sprintf(`window.confirm = () => {
		const request = new XMLHttpRequest()
		request.open("DELETE", "../v1/locks?key=%s&token=%s", false)
		request.send()
		return true
	}; document.querySelector("tr:not(.gone) button.danger").click()`, name, tokens[1]))
	page.awaitText("That holder no longer has the lock.")
	state, err := cl.LockState(t.Context(), name)
	noError(t, err)
	if holders := state.Holders(); len(holders) != 1 || holders[0].Token != grants[2].Token {
		t.Errorf("got the holders %+v, want the successor %d", holders, grants[2].Token)
	}

	page.goTo(ui + "lock/uploads")
	page.awaitCells("Holders", "Owner", "worker-0", "worker-1")
	page.awaitCells("Waiters", "Mode", "semaphore of 2")
	page.eval(`window.confirm = () => true; document.querySelectorAll("button.danger")[1].click()`)
	page.awaitCells("Holders", "Owner", "worker-0", "worker-2")

	page.goTo(ui + "lock/leader")
	page.awaitCells("Holders", "Value", "10.0.0.1:8080")
	page.eval(`document.querySelector("details").open = true`)
	page.awaitText("ff 01 02")
	page.checkFit("election")

	// Browsers and proxies rewrite some of these in a path.
	for name, label := range map[string]string{"..": "..", "a//b": "a//b", "\xfe": "‹0xFE›", `"\xfe"`: `"\xfe"`} {
		grant := requestLock(t, cl, name, client.LockRequest{})
		page.goTo(ui + "waits")
		page.click(label)
		page.awaitCells("Holders", "Fencing token", fmt.Sprint(grant.Token))
		page.click("Release")
		page.awaitText("No client holds this lock.")
	}

	_, err = cl.AcquireLock(t.Context(), "delayed", client.LockRequest{TTL: client.MinLeaseTTL, Delay: time.Hour})
	noError(t, err)
	page.goTo(ui + "lock/delayed")
	page.awaitText("until its lock delay is over")
}

// TestLeasePage: the list finds a lease by its key or lock, and links lead to them even if their names are not UTF-8.
func TestLeasePage(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	cl := c.Client()
	other := requestLock(t, cl, "other", client.LockRequest{})
	grant := requestLock(t, cl, "lock\xfe", client.LockRequest{Owner: "me"})
	for _, key := range []string{"bin\xff", "login/alice"} {
		_, err := cl.Put(t.Context(), key, fmt.Appendf(nil, "value of %q", key), client.WithLease(grant.Lease))
		noError(t, err)
	}

	id := jsonapi.LeaseID(grant.Lease)
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/waits")
	page.awaitInTable("Leases", "lock other")
	page.filterTable("Leases", "othe")
	page.awaitCells("Leases", "Lease", jsonapi.LeaseID(other.Lease))
	page.filterTable("Leases", "Alice")
	page.awaitCells("Leases", "Used for", "key login/alice and 2 more")
	page.click(id)
	page.awaitCells("Keys", "Key", "bin‹0xFF›", "login/alice")
	page.checkFit("lease")
	page.click("lock‹0xFE›")
	page.awaitCells("Holders", "Owner", "me")
	page.click(id)
	page.click("bin‹0xFF›")
	page.awaitText(`value of "bin\xff"`)

	page.click(id)
	page.awaitCells("Keys", "Key", "bin‹0xFF›", "login/alice")
	noError(t, cl.Revoke(t.Context(), grant.Lease))
	page.awaitText("It has expired, was revoked")
}

// TestLocksOfOtherUsers: a page tells "none" from "none that you may see", and offers a release only to those who may.
func TestLocksOfOtherUsers(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c, root, _ := startWithAuthentication(t)
	_, err := root.Admin().UpdateRole(ctx, client.RoleChange{Name: "app", Grant: []client.Permission{{Kind: "lock", Prefix: "app/"}}})
	noError(t, err)
	addUser := func(name string, roles ...string) (token string) {
		user, err := root.Admin().UpdateUser(ctx, client.UserChange{Name: name, Create: true, AddRoles: roles, Token: &client.NewToken{}})
		noError(t, err)
		return user.Token
	}
	open := func(token, route string) *tab {
		page := startBrowser(t).openTab("https://" + c.Node(0).HTTPAddr + "/ui/#/" + route)
		page.logIn(token)
		return page
	}

	aliceToken := addUser("alice", "app")
	alice, err := client.New(client.Config{Endpoints: c.Endpoints(), Token: aliceToken, TLSDir: c.TLSDir})
	noError(t, err)
	defer alice.Close()
	ofRoot := requestLock(t, root, "app/readers", client.LockRequest{Owner: "of root", Shared: true})
	ofAlice := requestLock(t, alice, "app/readers", client.LockRequest{Owner: "of alice", Shared: true})
	_, err = root.Put(ctx, "secret", nil, client.WithLease(ofRoot.Lease))
	noError(t, err)

	page := open(addUser("viewer", "view"), "waits")
	page.awaitText("No locks that you may see.")
	page.awaitText("No leases that you may see.")
	page.checkFit("locks of others")
	page.eval(`location.hash = "#/lease/` + jsonapi.LeaseID(ofRoot.Lease) + `"`)
	page.awaitText("No such lease that you may see")
	if text := page.text(); strings.Contains(text, "expired") {
		t.Errorf("a live lease is called expired:\n%s", text)
	}
	page.eval(`location.hash = "#/lock/app%2Freaders"`)
	page.awaitText("Permission required")
	for _, text := range []string{"app/readers", "secret", jsonapi.LeaseID(ofRoot.Lease)} {
		page.searchAll(text)
		page.awaitText("› " + text)
		page.awaitText("or key that you may see has this text")
	}
	page.close()

	page = open(aliceToken, "waits")
	page.awaitCells("Leases", "Lease", jsonapi.LeaseID(ofAlice.Lease))
	page.filterTable("Leases", "secret")
	page.awaitInTable("Leases", "No rows match the filter.")
	page.click("app/readers")
	page.awaitCells("Holders", "Owner", "of root", "of alice")
	page.awaitCells("Holders", "Action", "Release")
	page.eval(`window.confirm = () => true`)
	page.click("Release")
	page.awaitCells("Holders", "Owner", "of root")
	page.awaitCells("Holders", "Action")
	page.close()

	page = open(addUser("operator", "app", "operate"), "lock/app%2Freaders")
	page.awaitCells("Holders", "Action", "Release")
	page.eval(`window.confirm = () => true`)
	page.click("Release")
	page.awaitText("No client holds this lock.")
}

// TestLockFilter: the filter selects every lock that contains its text, and lists the one with that name first.
func TestLockFilter(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	for _, name := range []string{"all-emails", "emails", "emails-eu", "emails/tenant-1", "sms"} {
		requestLock(t, c.Client(), name, client.LockRequest{})
	}
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/waits")
	page.awaitInTable("Locks", "sms")
	page.filterTable("Locks", "emails")
	page.awaitCells("Locks", "Lock", "emails", "all-emails", "emails-eu", "emails/tenant-1")
	page.checkFit("filtered locks")
}
