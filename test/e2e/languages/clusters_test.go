//go:build languages

package languages

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestMixedClusters: no client takes a lock if its endpoints belong to different clusters, also if one of them runs the previous release.
func TestMixedClusters(t *testing.T) {
	const python = `
import asyncio, sys, kvd
for lock in kvd.Client(sys.argv[1:]).lock, lambda *args: asyncio.run(kvd.AsyncClient(sys.argv[1:]).lock(*args)):
    try:
        print(lock("leader", 60))
    except kvd.Error as error:
        print(error.reason)`
	const javascript = `
import { Client } from "../typescript/lib/kvd.js";
console.log(await new Client(process.argv.slice(1)).lock("leader", 60).catch((error) => error.reason));`

	current := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 1})
	released := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1})
	released.Node(0).Program = cluster.BuildLatest(t)
	released.StartNode(0)
	released.WaitHealthy(cluster.WaitTimeout)

	dir, urls := example(t, "../client/python"), append(httpEndpoints(current), httpEndpoints(released)...)
	got := run(t, dir, append([]string{debianPython, "-B", "-c", python}, urls...)...) +
		run(t, dir, append([]string{"node", "--input-type=module", "-e", javascript}, urls...)...)
	if want := strings.Repeat("mixed_clusters\n", 3); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
