package process

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestAddAndRemoveShards: shards can be added and removed with kvctl. All keys are there after each change, and after a
// restart with the original --shards.
func TestAddAndRemoveShards(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2})
	k := newKvctl(t, c.Endpoints()...)
	var lines strings.Builder
	lines.WriteString("key,value\n")
	for i := range 500 {
		fmt.Fprintf(&lines, "key%d,%d\n", i, i)
	}
	k.runWithStdin(t, strings.NewReader(lines.String()), "import", "-").wantStatus(t, statusOK)

	// shards returns the id and the state of each shard, and the number of their slots.
	shards := func() (summary string, slots int64) {
		t.Helper()
		for _, entry := range k.runJSON(t, "shard", "list")["shards"].([]any) {
			s := entry.(map[string]any)
			wantEqual(t, "wanted slots", s["wanted"], s["slots"])
			n, err := s["slots"].(json.Number).Int64()
			if err != nil {
				t.Fatal(err)
			}
			summary, slots = summary+fmt.Sprint(s["id"], ":", s["state"], " "), slots+n
		}
		return summary, slots
	}
	check := func(want string) {
		t.Helper()
		if got, slots := shards(); got != want || slots != slot.Count {
			t.Errorf("the shards are %s, with %d slots, want %s", got, slots, want)
		}
		wantEqual(t, "keys", strings.TrimSpace(k.runOK(t, "range", "--count-only")), "500")
	}

	if out := k.runOK(t, "shard", "add", "--count", "2", "--dry-run"); !strings.Contains(out, "shards 3 4. Dry run: nothing was changed") {
		t.Errorf("the dry run prints %q", out)
	}
	check("1:in 2:in ")
	k.run(t, "shard", "add", "--count", "2", "--wait").wantStatus(t, statusOK)
	check("1:in 2:in 3:in 4:in ")
	k.run(t, "shard", "remove", "1", "--wait").wantStatus(t, statusOK)
	check("1:leaving 2:in 3:in 4:in ")
	k.run(t, "shard", "remove", "1", "--wait").wantStatus(t, statusOK) // scripts can repeat it
	k.run(t, "shard", "remove", "2", "3", "4", "--wait").wantStatus(t, statusConditionFailed, "no shard would be left")
	k.run(t, "shard", "remove", "9", "--wait").wantStatus(t, statusConditionFailed, "there is no shard 9")

	c.Stop(0)
	c.StartNode(0)
	c.WaitHealthy(cluster.WaitTimeout)
	check("1:leaving 2:in 3:in 4:in ")
}
