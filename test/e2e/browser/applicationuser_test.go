//go:build browser

package browser

import (
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// TestApplicationUser: a user without a built-in role sees exactly its own data, gets no error pages, and can log out.
func TestApplicationUser(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, Dir: inmemory.TempDir(t)})
	socket, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")}})
	noError(t, err)
	defer socket.Close()
	role := client.RoleChange{Name: "shop"}
	for _, prefix := range []string{"app/", "teams/shop/", "{consul/dc1}kshop/", concurrency.QueuePrefix("jobs")} {
		role.Grant = append(role.Grant, client.Permission{Kind: "read", Prefix: prefix})
	}
	_, err = socket.Admin().UpdateRole(ctx, role)
	noError(t, err)
	addUser := func(name, role string) (token string) {
		user, err := socket.Admin().UpdateUser(ctx, client.UserChange{Name: name, Create: true, AddRoles: []string{role}, Token: &client.NewToken{}})
		noError(t, err)
		return user.Token
	}

	root, err := client.New(client.Config{Endpoints: c.Endpoints(), Token: addUser("root", "admin"), TLSDir: c.TLSDir})
	noError(t, err)
	defer root.Close()
	for _, key := range []string{"app/x", "payroll/x", "teams/shop/x", "teams/payroll/x", "{consul/dc1}kshop/a", "{consul/dc1}kb", "{consul/dc2}kb"} {
		_, err := root.Put(ctx, key, []byte("value of "+key), client.AllowReserved())
		noError(t, err)
	}
	session, err := concurrency.NewSession(root)
	noError(t, err)
	defer session.Close(ctx)
	noError(t, session.Queue("jobs").Push(ctx, []byte("resize")))
	noError(t, session.Queue("payroll").Push(ctx, nil))
	_, err = root.Admin().SetAccessMode(ctx, client.AccessOn)
	noError(t, err)

	ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
	page := startBrowser(t).openTab(ui + "#secret=" + addUser("app", "shop"))
	page.awaitText("read teams/shop/")
	page.awaitTrue(`[...document.querySelectorAll(".bar nav a:not([hidden])")].map(a => a.dataset.page).join() === "overview,keys,waits,services"`)
	page.screenshot("application overview")

	page.click("Keys")
	page.awaitColumn("Name", "app/", "teams/")
	page.awaitColumn("Keys", "1", "1")
	page.awaitColumn("Keyspace", "consul/dc1")
	page.screenshot("application keys")
	page.filterTable("Keys", "/x")
	page.awaitColumn("Name", "app/x", "teams/shop/x")
	page.click("teams/shop/x")
	page.awaitText("value of teams/shop/x")
	page.click("teams/")
	page.awaitColumn("Name", "shop/")
	page.click("Keys")
	page.click("consul/dc1")
	page.awaitColumn("Name", "shop/")

	page.click("Locks and queues")
	page.awaitColumn("Queue", "jobs")
	page.click("jobs")
	page.awaitText("resize")

	for _, route := range []string{"nodes", "shards", "backups", "access", "queue/payroll", "keys/payroll/x"} {
		page.eval(`document.querySelector("main").replaceChildren()`)
		page.goTo(ui + "#/" + route)
		page.awaitText("Your permissions")
	}
	page.awaitText("Permission required")

	page.click("Log out")
	page.awaitText("Log in to kvd")
	page.awaitTrue(`sessionStorage.length === 0 && !document.body.innerText.includes("teams/shop/")`)
}
