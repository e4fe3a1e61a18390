package cluster

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

func (f *fakeCluster) SetShards(ctx context.Context, req *kvdpb.SetShardsRequest) (*kvdpb.SetShardsResponse, error) {
	if f.dies {
		go f.stop()
	}
	if f.unresponsive || f.dies {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if reason := f.rejectionReason; reason != "" {
		if f.rejectsOnce {
			f.rejectionReason = ""
		}
		return nil, rejection(reason)
	}

	f.setShardsRequests = append(f.setShardsRequests, req)
	resp := &kvdpb.SetShardsResponse{Work: f.state.Open}
	for i := range req.Add {
		resp.Added = append(resp.Added, 5+i)
	}
	return proto.CloneOf(resp), nil
}

// startGrowingCluster returns a cluster with the new shards 5 and 6.
func startGrowingCluster(t *testing.T) *fakeCluster {
	return startFakeCluster(t, &fakeCluster{
		state: &kvdpb.ClusterState{Open: []*kvdpb.OpenWork{
			{Shard: 1, ToShard: 5, Slots: 1365, Doing: "copies", SinceMs: 10_000, Copied: 100 << 20, Of: 200 << 20},
			{Shard: 2, ToShard: 6, Slots: 1000, Doing: "waits", Why: "other slots move first", Of: 150 << 20},
			{Shard: 2, ToShard: 5, Slots: 365, Doing: "waits", Why: "other slots move first", Of: 50 << 20},
			{Shard: 3, Slots: 1, Doing: "waits", Why: "most of its load is for {job3}"},
			{Shard: 3, From: "n1", To: "n2", Doing: "copies"},
		}},
		shards: []*kvdpb.Shard{{Id: 1}, {Id: 2}, {Id: 5}, {Id: 6}}, owners: []uint32{1, 2},
	})
}

// TestShardAdd: --wait ends when the new shards have received all their slots.
func TestShardAdd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.onPoll(func(polls int) {
			switch polls {
			case 2:
				f.state.Open = f.state.Open[1:]
			case 3: // --wait ignores moves that do not concern the new shards
				f.state.Open = f.state.Open[2:]
			case 4:
				f.owners = []uint32{1, 2, 5, 6}
			}
		})

		status, out, errs := f.kvctl(t.Context(), "shard", "add", "--count", "2", "--wait")
		if status != cli.ExitOK || out != "shards 5 6: added and rebalanced\n" || f.polls != 4 {
			t.Errorf("status %d after %d polls, stdout %q, stderr %q", status, f.polls, out, errs)
		}
		for _, want := range []string{
			"1365 slots  shard 1 -> shard 5  copying 100.0 MiB of 200.0 MiB", "shard 1 -> shard 5  done",
			"1365 slots  waiting: other slots move first",
		} {
			if strings.Count(errs, want) != 1 {
				t.Errorf("%q is not there once in\n%s", want, errs)
			}
		}
		if strings.Contains(errs, "job3") || strings.Contains(errs, "n1") {
			t.Errorf("it tells of what does not concern the new shards:\n%s", errs)
		}
	})
}

// TestShardAddWithoutResponse: without a response, the shards may have been added. kvctl warns to check that before repeating the
// command.
func TestShardAddWithoutResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{unresponsive: true})
		for _, c := range []struct {
			args   string
			status int
		}{
			{"shard add --timeout 3s", cli.ExitOutcomeUnknown},
			{"shard add --dry-run --timeout 200ms", cli.ExitFailed},
			{"shard remove 1 --timeout 200ms", cli.ExitFailed}, // can be repeated
		} {
			status, _, errs := f.kvctl(t.Context(), strings.Fields(c.args)...)
			if status != c.status || strings.Contains(errs, "check 'kvctl shard list' before retrying") != (status == cli.ExitOutcomeUnknown) {
				t.Errorf("%s: status %d, stderr %q", c.args, status, errs)
			}
		}
	})
}

// TestShardAddLosesNode: the only node dies after it got the request. kvctl says that the shards may have been added.
func TestShardAddLosesNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{dies: true})
		status, _, errs := f.kvctl(t.Context(), "shard", "add")
		if status != cli.ExitOutcomeUnknown || !strings.Contains(errs, "check 'kvctl shard list' before retrying") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
	})
}

// TestShardRemove: --wait ends when the shard has no slots, even if it is still in the map.
func TestShardRemove(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.onPoll(func(polls int) {
			switch polls {
			case 2:
				f.state.Open = f.state.Open[1:]
			case 3:
				f.owners = []uint32{2}
			}
		})
		status, out, errs := f.kvctl(t.Context(), "shard", "remove", "1", "--wait")
		if status != cli.ExitOK || !strings.HasPrefix(out, "shard 1: emptied") || f.polls != 3 {
			t.Errorf("status %d after %d polls, stdout %q, stderr %q", status, f.polls, out, errs)
		}
	})
}

// TestRemovedShardStillGetsSlots: --wait continues while slots are moving to a shard that has none yet.
func TestRemovedShardStillGetsSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.state.Open = nil
			}
		})
		status, out, errs := f.kvctl(t.Context(), "shard", "remove", "5", "--wait")
		if status != cli.ExitOK || f.polls != 2 || !strings.Contains(errs, "1365 slots  shard 1 -> shard 5") {
			t.Errorf("status %d after %d polls, stdout %q, stderr %q", status, f.polls, out, errs)
		}
	})
}

// TestMergedMoveIsNotDone: a waiting move is not reported as done when it is merged with others.
func TestMergedMoveIsNotDone(t *testing.T) {
	var out strings.Builder
	p := cli.NewProgress(&out)
	first := client.Move{Shard: 1, ToShard: 5, Slots: 10, Doing: "waits", Why: "other slots move first"}
	second := client.Move{Shard: 2, ToShard: 5, Slots: 20, Doing: "waits", Why: "other slots move first"}
	for _, open := range [][]client.Move{{first}, {first, second}, {first, second}, {second}, nil} {
		p.Show(moveLines(open))
	}
	const want = `10 slots  shard 1 -> shard 5  waiting: other slots move first
30 slots  waiting: other slots move first
20 slots  shard 2 -> shard 5  waiting: other slots move first
shard 1 -> shard 5  done
shard 2 -> shard 5  done
`
	if out.String() != want {
		t.Errorf("it prints\n%s, want\n%s", out.String(), want)
	}
}

// TestShardChanges: requests and output of the commands that change shards.
func TestShardChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		for args, c := range map[string]struct {
			want *kvdpb.SetShardsRequest
			says string
		}{
			"shard add": {&kvdpb.SetShardsRequest{Add: 1}, "moving 1730 slots (250.0 MiB) to shard 5. Track progress with 'kvctl plan'\n"},
			"shard add --count 2 --dry-run": {&kvdpb.SetShardsRequest{Add: 2, DryRun: true},
				"would move 2730 slots (400.0 MiB) to shards 5 6. Dry run: nothing was changed\n"},
			"shard remove 2 1 2":     {&kvdpb.SetShardsRequest{Remove: []uint32{2, 1}}, " off shards 2 1."},
			"shard rm 3":             {&kvdpb.SetShardsRequest{Remove: []uint32{3}}, " off shard 3."},
			"shard remove 1 -o json": {&kvdpb.SetShardsRequest{Remove: []uint32{1}}, `{"shards":[1],"open":[{"shard":1,`},
			"rebalance --dry-run":    {&kvdpb.SetShardsRequest{Rebalance: true, DryRun: true}, "dry run: nothing was changed\n"},
			"rebalance":              {&kvdpb.SetShardsRequest{Rebalance: true}, "shard 3  n1 -> n2\n"},
			"rebalance -o json":      {&kvdpb.SetShardsRequest{Rebalance: true}, `"to_shard":5,"slots":1365,`},
		} {
			status, out, errs := f.kvctl(t.Context(), strings.Fields(args)...)
			var got *kvdpb.SetShardsRequest
			f.withLock(func() { got = f.setShardsRequests[len(f.setShardsRequests)-1] })
			if got.Request == 0 {
				t.Errorf("%s: the request has no number, and would be done twice if it is sent again", args)
			}

			got.Header, got.Request = nil, 0
			if status != cli.ExitOK || !proto.Equal(got, c.want) || !strings.Contains(out, c.says) {
				t.Errorf("%s: status %d, stdout %q, stderr %q, the cluster heard %v", args, status, out, errs, got)
			}
		}
	})
}

// TestWrongShardChange: invalid arguments cause no request, and the error says what to write.
func TestWrongShardChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		for args, says := range map[string]string{
			"shard add 2": "--count N", "shard add --count 0": "at least 1", "shard add --count -1": "at least 1", "shard add --count two": "--count",
			"shard add --wait --dry-run": "mutually exclusive", "shard remove": "shard remove ID...",
			"shard remove n1": "kvctl shard list", "shard remove -- -1": "kvctl shard list",
			"shard remove 4294967299": "kvctl shard list", "shard remove 1 --wait --dry-run": "mutually exclusive",
			"shard": "a command is required", "shard ad": "did you mean", "rebalance now": "rebalance",
		} {
			if status, _, errs := f.kvctl(t.Context(), strings.Fields(args)...); status != cli.ExitUsage || !strings.Contains(errs, says) {
				t.Errorf("%s: status %d, stderr %q, want %q", args, status, errs, says)
			}
		}
		if len(f.setShardsRequests) > 0 {
			t.Errorf("the cluster heard %v", f.setShardsRequests)
		}
	})
}

// TestRejectedShardChange: the exit status is 3.
func TestRejectedShardChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.rejectionReason = "shard 1 is the last one"
		for _, args := range []string{"shard remove 1 --wait", "shard add --count 2 --wait", "rebalance"} {
			status, out, errs := f.kvctl(t.Context(), strings.Fields(args)...)
			if status != cli.ExitConditionFailed || out != "" || !strings.Contains(errs, "the last one - nothing was changed") {
				t.Errorf("%s: status %d, stdout %q, stderr %q", args, status, out, errs)
			}
		}
	})
}

// TestRebalanceWaits: --wait repeats the request until the cluster knows the load of all shards, and ends when no slots
// move.
func TestRebalanceWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.rejectionReason, f.rejectsOnce = "the load of shard 1 is not known yet", true
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.state.Open = nil
			}
		})
		status, out, errs := f.kvctl(t.Context(), "rebalance", "--wait")
		if status != cli.ExitOK || f.polls != 2 || out != "nothing to move: the shards are balanced\n" || !strings.Contains(errs, "waiting: ") {
			t.Errorf("status %d after %d polls, stdout %q, stderr %q", status, f.polls, out, errs)
		}
	})
}

// TestInterruptedShardChange: after an interrupt, kvctl says that the cluster continues, and how to stop the change.
func TestInterruptedShardChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for args, says := range map[string]string{
			"shard add --count 2 --wait": "undo it with `kvctl --endpoints ADDRESS shard remove 5 6`",
			"shard remove 1 --wait":      "pause it with `kvctl --endpoints ADDRESS plan pause`",
		} {
			f := startGrowingCluster(t)
			ctx, interrupt := context.WithCancel(t.Context())
			f.onPoll(func(int) { time.AfterFunc(50*time.Millisecond, interrupt) })
			if status, out, errs := f.kvctl(ctx, strings.Fields(args)...); status != cli.ExitFailed || out != "" ||
				!strings.Contains(errs, "in the background") || !strings.Contains(errs, strings.Replace(says, "ADDRESS", f.addr, 1)) {
				t.Errorf("%s: status %d, stdout %q, stderr %q", args, status, out, errs)
			}
		}
	})
}

// TestRevertedShardAdd: the wait ends if another administrator removes the new shard.
func TestRevertedShardAdd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.shards[3].Leaving = true
			}
		})
		status, _, errs := f.kvctl(t.Context(), "shard", "add", "--count", "2", "--wait")
		if status != cli.ExitFailed || !strings.Contains(errs, "shard 6 is leaving - see 'kvctl shard list'") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
	})
}

// TestAddedShardGone: the wait ends with an error if a new shard disappears from the map.
func TestAddedShardGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.shards = f.shards[:3]
			}
		})
		status, _, errs := f.kvctl(t.Context(), "shard", "add", "--count", "2", "--wait")
		if status != cli.ExitFailed || !strings.Contains(errs, "shard 6 was removed") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
	})
}

// TestAddedShardWithoutSlots: the wait ends even if a new shard gets no slots.
func TestAddedShardWithoutSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.state.Open = f.state.Open[:1]
		f.onPoll(func(polls int) {
			if polls == 2 {
				f.state.Open, f.owners = nil, []uint32{1, 2, 5}
			}
		})
		if status, out, errs := f.kvctl(t.Context(), "shard", "add", "--count", "2", "--wait"); status != cli.ExitOK || f.polls != 2 {
			t.Errorf("status %d after %d polls, stdout %q, stderr %q", status, f.polls, out, errs)
		}
	})
}

func TestShardList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		f.shards[1].Leaving = true
		const table = `SHARD  STATE    SLOTS         SHARE   KEYS  DATA  LEADER  REPLICAS
1      active   8192 -> 6827  50.00%  0     0 B   -
2      leaving  8192 -> 6827  50.00%  0     0 B   -
5      joining  0 -> 1730     0.00%   0     0 B   -
6      joining  0 -> 1000     0.00%   0     0 B   -
`

		status, out, errs := f.kvctl(t.Context(), "shard", "list", "--timeout", "1s")
		lines := strings.Split(out, "\n")
		for i := range lines {
			lines[i] = strings.TrimRight(lines[i], " ")
		}
		if status != cli.ExitOK || !slices.Equal(lines, strings.Split(table, "\n")) {
			t.Errorf("status %d, stderr %q, it prints\n%s, want\n%s", status, errs, out, table)
		}

		const first = `{"shards":[{"id":1,"state":"in","slots":8192,"wanted":6827,"share":0.5,"keys":0,"bytes":0,"leader":"","replicas":[],"copies":[]},`
		if _, out, _ := f.kvctl(t.Context(), "shard", "list", "-o", "json", "--timeout", "1s"); !strings.HasPrefix(out, first) {
			t.Errorf("it prints\n%s, want\n%s...", out, first)
		}
	})
}

// TestPlanOfSlots: plan lists slot moves alongside replica moves, with the time that all slots will take.
func TestPlanOfSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startGrowingCluster(t)
		const lines = `1365 slots  shard 1 -> shard 5  copying 100.0 MiB of 200.0 MiB, 10.0 MiB/s, 10s left
1365 slots  waiting: other slots move first
shard 3  waiting: most of its load is for {job3}
shard 3  n1 -> n2  copying
total: 2730 slots (400.0 MiB), 30s left
`
		if status, out, _ := f.kvctl(t.Context(), "plan"); status != cli.ExitOK || out != lines {
			t.Errorf("status %d, it prints\n%s, want\n%s", status, out, lines)
		}
	})
}
