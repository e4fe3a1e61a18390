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

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestKeyspaces: the keys of other APIs appear under their plain names, and JSON is formatted and diffed without rounding.
func TestKeyspaces(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	for _, kv := range [][2]string{
		{"{etcd/default/1}kgreeting", `{"a":1,"id":9007199254740993,"z":"x, y"}`},
		{"{etcd/default/1}kgreeting", `{"a":2,"id":9007199254740993,"z":[]}`},
		{"{consul/dc1}kflag", "on"},
		{"{consul/dc1}kflag\x00m", "{}"},
		{"{zookeeper/default}n/app", strings.Repeat("\x00", 51) + "\x01\x00\x00\x00\x1f\x00\x00\x00\x05world\x00\x00\x00\x06anyone\x01hello"},
	} {
		_, err := c.Client().Put(t.Context(), kv[0], []byte(kv[1]), client.AllowReserved())
		noError(t, err)
	}

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/greeting")
	page.click("etcd/default")
	page.awaitText("\n  \"id\": 9007199254740993,\n")
	page.eval(`document.querySelectorAll(".versions details")[1].open = true`)
	page.awaitTrue(`[...document.querySelectorAll("del")].map(e => e.textContent).join("") === '−   "a": 1,\n−   "z": "x, y"\n'`)

	page.click("All keys")
	page.awaitText("Keyspaces")
	page.checkFit("keyspaces")
	page.click("consul/dc1")
	page.awaitTrue(`[...document.querySelectorAll("[data-head=Name]")].map(e => e.innerText).join() === "flag"`)
	page.eval(`document.querySelector(".new-key input").value = "created"`)
	page.click("Create")
	page.awaitText("consul/dc1 › created")

	page.click("All keys")
	page.click("zookeeper/default")
	page.click("app")
	page.awaitTrue(`document.querySelector("pre")?.innerText === "hello" && !document.querySelector("textarea")`)

	for i := range 120 {
		_, err := c.Client().Put(t.Context(), fmt.Sprintf("{etcd/team-%03d/1}ka", i), nil, client.AllowReserved())
		noError(t, err)
	}
	page.click("All keys")
	page.awaitText("1–25 of 123")
	page.filterTable("Keyspaces", "119")
	page.click("etcd/team-119")
	page.awaitColumn("Name", "a")
}

// TestQueueAndLeasePages: queues link to their messages and dead letters, and leases to what they hold.
func TestQueueAndLeasePages(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	session, err := concurrency.NewSession(c.Client())
	noError(t, err)
	queue := session.Queue("mail/out", concurrency.MaxAttempts(1))
	noError(t, queue.Push(ctx, []byte("poison")))
	message, err := queue.Pop(ctx)
	noError(t, err)
	noError(t, queue.Nack(ctx, message.ID))
	noError(t, queue.Push(ctx, []byte("welcome")))
	noError(t, queue.PushWith(ctx, []byte("reminder"), concurrency.PushDelay(time.Hour)))
	noError(t, session.Close(ctx))
	lease, err := c.Client().Grant(ctx, time.Hour)
	noError(t, err)
	_, err = c.Client().Put(ctx, "login", nil, client.WithLease(lease))
	noError(t, err)
	login, err := c.Client().Get(ctx, "login")
	noError(t, err)
	_, err = c.Client().KeepAlive(ctx, login.Lease) // only then is the TTL listed as a lease
	noError(t, err)

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/waits")
	page.awaitTrue(`document.querySelector("[data-head=Oldest]") !== null`)
	page.click("mail/out")
	page.awaitColumn("Message", "poison")
	page.click("Waiting")
	page.awaitColumn("Message", "welcome")
	page.click("Delayed")
	page.awaitColumn("Message", "reminder")
	page.checkFit("queue")

	page.click("Locks and queues")
	page.awaitText("key login")
	page.checkFit("leases")
	page.eval(`[...document.querySelectorAll("[data-head=Lease]")].at(-1).querySelector("a").click()`)
	page.awaitText("No locks are held or awaited")
	page.checkFit("lease")
	noError(t, c.Client().Revoke(ctx, lease))
	page.awaitText("Lease not found")
}

// TestKeyWithTTL: the page of a key shows its remaining time, an edit keeps the TTL, and the history marks an expiry.
func TestKeyWithTTL(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	ctx, cl := t.Context(), c.Client()
	first, err := cl.Put(ctx, "login", nil, client.WithTTL(time.Second))
	noError(t, err)
	for update, err := range cl.Watch(ctx, client.Key("login"), client.FromRevision(first.Revision), client.DeletesOnly()) {
		noError(t, err)
		if len(update.Events) > 0 {
			break
		}
	}
	_, err = cl.Put(ctx, "login", []byte("alice"), client.WithTTL(210*time.Minute))
	noError(t, err)

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/login")
	page.awaitText("(TTL 3 h 30 min).")
	page.awaitText("expired")
	page.eval(`document.querySelector("textarea").value = "bob"; document.querySelector("form button.main").click()`)
	page.awaitText("version 2")
	page.awaitText("(TTL 3 h 30 min).")
}
