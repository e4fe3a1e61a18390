package cluster

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// A move is reported as done once, and not whenever an election hides it from the plan.
func TestMoveIsDoneOnce(t *testing.T) {
	var out strings.Builder
	progress := cli.NewProgress(&out)
	for range 3 {
		progress.Show(moveLines([]client.Move{{Shard: 11, From: "n8", To: "n1", Doing: "copies", Of: 100}}))
		progress.Show(moveLines([]client.Move{{Shard: 11, Doing: "waits", Why: "none of its replicas has reported as leader yet"}}))
	}
	if strings.Contains(out.String(), "done") {
		t.Errorf("got %q, want nothing done yet", out.String())
	}

	out.Reset()
	progress.Show(nil)
	if got, want := out.String(), "shard 11  n8  done\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
