//go:build browser

package browser

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestChangingCluster: new and leaving shards and drained nodes are marked, and are no outage. Moves show their causes.
func TestChangingCluster(t *testing.T) {
	t.Parallel()
	c := healthyCluster()
	c.Health.Status.Shards[1].Leaving = true
	starting := []client.ReplicaStatus{{Node: "n1", Role: "follower"}, {Node: "n2"}, {Node: "n3"}}
	c.Health.Status.Shards = append(c.Health.Status.Shards, client.ShardStatus{ID: 3, Replicas: starting})
	c.Health.Status.Nodes[0].Warnings = []string{"run `kvctl upgrade finish` for <b>`x`</b>"}
	c.Members.Nodes[1].State = "drained"
	c.Members.Nodes[2].State = "leaving"
	c.Members.Nodes[2].Note = "the plan is paused: run `kvctl plan resume`"
	c.Members.ShardAdvice = "the only shard is large. Run `kvctl shard add --count 3`"
	c.Members.Open = []client.Move{
		{Shard: 1, ToShard: 3, Slots: 4096, Doing: "copies", Cause: "the shard is split because its leader stays busy", Copied: 1, Of: 3},
		{Shard: 1, Slots: 1, Doing: "waits", Why: "it has far more load than the other shards. Run `kvctl rebalance`"},
	}

	p := viewerPage{tab: startBrowser(t).openTab(fakeNode(t, func(path string) any { return apiResponse(c, path) }).URL + "/ui/")}
	want := func(name string, texts ...string) {
		t.Helper()
		for _, text := range texts {
			p.awaitText(text)
		}
		p.wantNoText("unavailable", "unreachable", "under-replicated", "KvdNo", "`kvctl")
		p.checkFit("changing " + name)
	}
	const move = "Shard 1: move 4,096 slots to shard 3\nThe shard is split because its leader stays busy. Copying data."
	want("overview", "The cluster is healthy.", "Node n2 is drained.", "Node n3 is being removed.", "Shard 2 is leaving.", "2 of 2\n1 more without slots",
		"Fault tolerance\n1 node", move, "Shard 1 is hot", "The only shard is large. Run kvctl shard add --count 3", "run kvctl upgrade finish for <b>`x`</b>")
	p.click("Shards")
	p.awaitColumn("Status", "leaving", "starting", "healthy")
	want("shards", move, "n2 (starting)")
	p.click("Nodes")
	p.awaitColumn("Status", "drained", "being removed", "ready")
	want("nodes", "run kvctl plan resume")
}

// TestAddShard: a real cluster stays healthy while it starts a shard. The pages show why its slots move, and the hottest key.
func TestAddShard(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Dir: inmemory.TempDir(t)})
	cl := c.Client()
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/")
	page.awaitText("Replica placement")

	// The pause keeps the moves open.
	_, _, err := cl.Admin().SetPolicy(ctx, client.PolicyChange{Paused: new(true)}, false /* dryRun */)
	noError(t, err)
	_, _, err = cl.Admin().Reshard(ctx, client.ShardChange{Add: 1}, false /* dryRun */)
	noError(t, err)
	for hasLeader := false; !hasLeader; time.Sleep(10 * time.Millisecond) {
		health, err := cl.Admin().Health(ctx)
		noError(t, err)
		if !health.Serving {
			t.Fatalf("got the problems %q, want a cluster that is serving", health.Problems)
		}
		hasLeader = len(health.Status.Shards) == 3 && health.Status.Shards[2].Leader != ""
	}
	page.awaitText("1 more without slots")
	page.awaitText("A shard was added. Waiting: the plan is paused: run kvctl plan resume.")

	// Only the leader of the meta shard reports it, and a busy host causes elections.
	poll.Eventually(t, cluster.WaitTimeout, time.Second, func() error {
		var metrics strings.Builder
		for i := range 3 {
			text, err := c.Metrics(ctx, i)
			noError(t, err)
			metrics.WriteString(text)
		}
		got := strings.Count(metrics.String(), "kvd_shard_without_slots{")
		if got != 1 || !strings.Contains(metrics.String(), `kvd_shard_without_slots{shard="3"} 1`) {
			return fmt.Errorf("got %d series of kvd_shard_without_slots, want one for shard 3", got)
		}
		return nil
	})

	const hot = "<i>hot</i>/\xff"
	_, err = cl.Put(ctx, hot, []byte("popular"))
	noError(t, err)
	defer readRepeatedly(ctx, cl, hot)()
	page.click("Shards")
	page.awaitTrue(`document.querySelector("[data-key='table Hot keys'] [data-head=Key]")?.innerText === "<i>hot</i>/‹0xFF›"`)
	page.checkFit("hot keys")
	page.click("<i>hot</i>/‹0xFF›")
	page.awaitText("popular")
}

// readRepeatedly reads some keys in turn until stop is called.
func readRepeatedly(ctx context.Context, c *client.Client, keys ...string) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var reader sync.WaitGroup
	reader.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			_, _ = c.Get(ctx, keys[i%len(keys)]) // the key need not exist
			time.Sleep(10 * time.Millisecond)
		}
	})
	return func() { cancel(); reader.Wait() }
}

// TestLostQuorum: an open page and a failed Save blame the cluster, and never the node.
func TestLostQuorum(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Dir: inmemory.TempDir(t)})
	_, err := c.Client().Put(t.Context(), "key", []byte("old"))
	noError(t, err)
	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys/key")
	page.typeInto(".editor textarea", "new")
	page.eval(`window.alarms = new Set()
		new MutationObserver(() => alarms.add(document.querySelector(".alarm").innerText))
			.observe(document, { subtree: true, childList: true, characterData: true })`)

	c.Kill(1)
	c.Kill(2)
	page.awaitText("The cluster is unavailable. Showing data from")
	page.click("Save")
	page.awaitText(`Failed to save key "key". The cluster is unavailable.`)
	page.checkFit("lost quorum")
	if got := page.eval(`[...alarms].join()`).(string); strings.Contains(got, "This node") {
		t.Errorf("got the alarms %q, want none about this node", got)
	}

	c.StartNode(1)
	page.awaitTrue(`document.querySelector(".alarm").hidden`)
	page.click("Save")
	page.awaitText(`Saved key "key".`)
}

// TestRemovedNode: the dashboard of a removed node says so and links to the others, whether it was open or not.
func TestRemovedNode(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 4, Shards: 1, Dir: inmemory.TempDir(t)})
	ui := "http://" + c.Node(3).HTTPAddr + "/ui/"
	p := viewerPage{tab: startBrowser(t).openTab(ui)}
	p.awaitText("Replica placement")
	_, err := c.Client().Admin().SetNodeState(t.Context(), client.NodeDecommissioned, false /* dryRun */, "n4")
	noError(t, err)

	p.awaitText("This node is not a member of the cluster")
	p.awaitText("Try another node: n1 n2 n3")
	p.wantNoText("healthy", "Showing data from")

	p.leavePage()
	p.goTo(ui + "#/nodes")
	p.awaitText("Try another node: n1 n2 n3")
	p.checkFit("removed node")
}

// TestStoppedBackup: a running backup reports each restore point. One that has stopped is named, although a newer backup exists.
func TestStoppedBackup(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	cl, dir := c.Client(), t.TempDir()
	ctx, stop := context.WithCancel(t.Context())
	var following sync.WaitGroup
	defer following.Wait()
	defer stop()
	var storedUpTo uint64
	following.Go(func() {
		opts := archive.FollowOptions{Location: dir, FlushTimeout: cluster.WaitTimeout, Stored: func(upTo uint64) { storedUpTo = upTo }}
		_ = archive.New(archive.FolderStore(dir)).Follow(ctx, cl, opts) // fails after stop
	})

	page := startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/backups")
	page.awaitColumn("Status", "up to date")
	last, err := cl.Put(ctx, "key", nil)
	noError(t, err)
	stop()
	following.Wait()
	reports, err := cl.Admin().Archives(t.Context())
	noError(t, err)
	if got := reports[0].Revision; got != storedUpTo || got < last.Revision {
		t.Errorf("got the restore point %d, want %d, which includes the write at %d", got, storedUpTo, last.Revision)
	}
	if got := reports[0].Interval; got != time.Minute {
		t.Errorf("got the interval %v, want 1m", got)
	}
	page.awaitText(client.TimeOf(storedUpTo).UTC().Format(time.DateTime))

	const revisionsPerMinute = 60_000 << 12
	noError(t, cl.Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: "s3://nightly", Revision: last.Revision}))
	seldom := client.ArchiveReport{Archive: "s3://seldom", Revision: last.Revision - 15*revisionsPerMinute, Follows: true, Interval: 12 * time.Minute}
	noError(t, cl.Admin().ReportArchive(t.Context(), seldom))
	noError(t, cl.Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: "s3://stream", Revision: last.Revision - 3*revisionsPerMinute, Follows: true}))
	page.awaitTrue(`/^s3:..stream\s+continuous\s+stopped/.test(document.querySelector("tbody tr").innerText)`)
	page.checkFit("stopped backup")
	page.click("Overview")
	page.awaitText("1 backup has stopped.")
	page.awaitText("Backup s3://stream has stopped. Its latest restore point is 3 min")
	page.checkFit("stopped backup overview")
	page.click("s3://stream")
	page.awaitColumn("Location", "s3://stream")
}
