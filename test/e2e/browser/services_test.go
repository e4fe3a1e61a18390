//go:build browser

package browser

import (
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// awaitColumn waits until the cells under a heading, in all tables, are the given ones.
func (p *tab) awaitColumn(heading string, cells ...string) {
	p.t.Helper()
	p.awaitTrue(fmt.Sprintf(`[...document.querySelectorAll("[data-head=%s]")].map(e => e.innerText).join() === %s`,
		heading, quoteJS(strings.Join(cells, ","))))
}

// TestConsulServices: the dashboard decodes what the Consul API has registered, and gives each instance the same status.
func TestConsulServices(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Consul: true, Dir: inmemory.TempDir(t)})
	consul := func(method, path, body string) string {
		req, err := http.NewRequestWithContext(t.Context(), method, "http://"+c.Node(0).ConsulAddr+"/v1/"+path, strings.NewReader(body))
		noError(t, err)
		resp, err := http.DefaultClient.Do(req)
		noError(t, err)
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		noError(t, err)
		if resp.StatusCode != http.StatusOK {
			t.Fatalf("%s: got %s, want success: %s", path, resp.Status, text)
		}
		return string(text)
	}
	for _, instance := range []string{
		`{"Name":"Web","ID":"web/1","Port":8080,"Tags":["v2"],"Check":{"Name":"heartbeat","TTL":"1h","Status":"passing"}}`,
		`{"Name":"Web","ID":"web/2","Port":8081,"Tags":["v1"],"Check":{"Name":"lapsed","TTL":"1s","Status":"passing"}}`,
		`{"Name":"cache","Port":6379}`,
	} {
		consul(http.MethodPut, "agent/service/register", instance)
	}
	consul(http.MethodPut, "catalog/register", `{"Node":"db-host","Address":"192.0.2.7","Service":{"Service":"db","Port":5432},`+
		`"Check":{"Name":"disk","Status":"warning","Output":"91% used"}}`)
	_, err := c.Client().Put(t.Context(), "{consul/dc2}sjunk/m1/j/", []byte(`{"Tags":{"toString":1},"Address":[],"Port":"x"}`), client.AllowReserved())
	noError(t, err)

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/")
	page.click("Services")
	page.awaitColumn("Service", "Web", "db", "cache")
	page.awaitColumn("Status", "critical", "warning", "passing")
	page.checkFit("services")

	page.click("Web")
	page.awaitColumn("Port", "8081", "8080")
	page.awaitColumn("Check", "lapsed", "heartbeat")
	page.awaitColumn("Status", "critical", "passing", "critical", "passing")
	page.awaitText("TTL expired")
	page.checkFit("service")
	if got := consul(http.MethodGet, "health/service/web?passing", ""); !strings.Contains(got, "web/1") || strings.Contains(got, "web/2") {
		t.Errorf("the Consul API reports %s as passing, want only web/1", got)
	}

	page.click("Services in dc1")
	page.click("db")
	page.awaitColumn("Address", "192.0.2.7")
	page.awaitColumn("Output", "91% used")

	page.click("Services in dc1")
	page.click("dc2")
	page.awaitColumn("Service", "junk")
}

// TestLargeCatalog: the totals, the filter and the pages cover a catalog that takes several requests to read.
func TestLargeCatalog(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	for service, instances := range map[string]int{"a": 1500, "b": 2100, "c": 1} {
		for first := 0; first < instances; first += 100 {
			var txn client.Txn
			for i := first; i < min(first+100, instances); i++ {
				txn.Then = append(txn.Then, client.OpPut(fmt.Sprintf("{consul/dc1}s%s/m1/%04d/", service, i), []byte("{}"), client.AllowReserved()))
			}
			_, err := c.Client().Txn(t.Context(), txn)
			noError(t, err)
		}
	}

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/services")
	page.awaitColumn("Instances", "1,500", "2,100", "1")
	page.awaitText("3,601")
	page.search("c")
	page.awaitColumn("Service", "c")
	page.search("")
	page.click("b")
	page.awaitText("1–25 of 2,100")
	page.search("2099")
	page.awaitColumn("Instance", "2099")
}

// TestServicePermissions: each viewer sees the services whose keys it may read, and causes no denied requests.
func TestServicePermissions(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, Dir: inmemory.TempDir(t)})
	socket, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")}})
	noError(t, err)
	defer socket.Close()
	tokens := map[string]string{}
	for user, permission := range map[string]client.Permission{
		"root":    {Kind: "admin"},
		"catalog": {Kind: "read", Prefix: "{consul/dc1}s"},
		"shop":    {Kind: "read", Prefix: "{consul/dc1}sweb/"},
		"viewer":  {Kind: "read", Prefix: "other/"},
	} {
		_, err := socket.Admin().UpdateRole(ctx, client.RoleChange{Name: user, Grant: []client.Permission{permission}})
		noError(t, err)
		made, err := socket.Admin().UpdateUser(ctx, client.UserChange{Name: user, Create: true, AddRoles: []string{user, "view"}, Token: &client.NewToken{}})
		noError(t, err)
		tokens[user] = made.Token
	}

	root, err := client.New(client.Config{Endpoints: c.Endpoints(), Token: tokens["root"], TLSDir: c.TLSDir})
	noError(t, err)
	defer root.Close()
	for _, service := range []string{"payroll", "web"} {
		_, err := root.Put(ctx, "{consul/dc1}s"+service+"/m1/one/", []byte("{}"), client.AllowReserved())
		noError(t, err)
	}
	_, err = root.Admin().SetAccessMode(ctx, client.AccessOn)
	noError(t, err)

	ui := "https://" + c.Node(0).HTTPAddr + "/ui/"
	page := startBrowser(t).openTab("about:blank")
	openAs := func(user string) {
		page.leavePage()
		page.goTo(ui + "#secret=" + tokens[user])
		page.awaitText(user + "\nLog out")
		page.click("Services")
	}
	for _, user := range []string{"root", "catalog"} {
		openAs(user)
		page.awaitColumn("Service", "payroll", "web")
	}

	openAs("shop")
	page.awaitColumn("Service", "web")
	page.awaitText("The checks of some catalog nodes are missing")
	page.goTo(ui + "#/services/dc1/payroll")
	page.awaitText("No services that you may see.")

	openAs("viewer")
	page.awaitText("No services that you may see.")

	callers, err := root.Admin().NoncompliantClients(ctx)
	noError(t, err)
	for _, caller := range callers.All {
		if caller.Refused > 0 && tokens[caller.User] != "" {
			t.Errorf("%s was denied: %s", caller.User, caller.Example)
		}
	}
}
