package cluster

import (
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

func TestPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: &kvdpb.ClusterState{}})
		for _, c := range []struct {
			policy     *kvdpb.Policy
			text, json string
		}{
			{nil, "replicas: 3, or one per node in smaller clusters\nheal after: 10m\nsteps: limited per node\npaused: no\njoin: open\nauto shards: off\n",
				`{"replicas":0,"heal_after_ms":0,"steps":0,"paused":false,"paused_ms":0,"join":"open","auto_shards":false}` + "\n"},
			{&kvdpb.Policy{Replicas: 5, HealAfterMs: 5_400_000, Steps: 4}, "replicas: 5\nheal after: 1h30m\nsteps: 4\npaused: no\njoin: open\nauto shards: off\n",
				`{"replicas":5,"heal_after_ms":5400000,"steps":4,"paused":false,"paused_ms":0,"join":"open","auto_shards":false}` + "\n"},
			{&kvdpb.Policy{HealAfterMs: math.MaxUint64},
				"replicas: 3, or one per node in smaller clusters\nheal after: never\nsteps: limited per node\npaused: no\njoin: open\nauto shards: off\n",
				`{"replicas":0,"heal_after_ms":null,"steps":0,"paused":false,"paused_ms":0,"join":"open","auto_shards":false}` + "\n"},
		} {
			f.withLock(func() { f.state.Policy = c.policy })
			if status, out, errs := f.kvctl(t.Context(), "policy"); status != cli.ExitOK || out != c.text {
				t.Errorf("%v: status %d, stdout %q, stderr %q, want %q", c.policy, status, out, errs, c.text)
			}
			if _, out, _ := f.kvctl(t.Context(), "policy", "-o", "json"); out != c.json {
				t.Errorf("%v: it prints %s, want %s", c.policy, out, c.json)
			}
		}
	})
}

// TestSetPolicy: the request contains only the settings that were given.
func TestSetPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := startFakeCluster(t, &fakeCluster{state: clusterRemovingNode()})
		for args, want := range map[string]*kvdpb.PolicyChange{
			"policy set --replicas 5 --steps 3": {Replicas: new(uint32(5)), Steps: new(uint32(3))},
			"policy set --heal-after 30m":       {HealAfterMs: new(uint64(1_800_000))},
			"policy set --heal-after 1us":       {HealAfterMs: new(uint64(1))}, // too short, but not the default
			"policy set --heal-after never":     {HealAfterMs: new(uint64(math.MaxUint64))},
			"policy set --heal-after 0":         {HealAfterMs: new(uint64)},
			"policy set --replicas 5000000000":  {Replicas: new(uint32(math.MaxInt32))}, // clamped and rejected, not wrapped to 705032704
			"policy set --replicas 5 --dry-run": {Replicas: new(uint32(5))},
			"policy set --auto-shards off":      {AutoShards: new(false)},
			"policy set --join ask":             {AskToJoin: new(true)},
			"policy set --join open":            {AskToJoin: new(false)},
			"plan pause":                        {Paused: new(true)},
			"plan resume":                       {Paused: new(false)},
		} {
			status, out, errs := f.kvctl(t.Context(), strings.Fields(args)...)
			var got *kvdpb.SetPolicyRequest
			f.withLock(func() { got = f.policies[len(f.policies)-1] })
			if status != cli.ExitOK || !proto.Equal(got.Change, want) || got.DryRun != strings.Contains(args, "--dry-run") ||
				got.DryRun != strings.Contains(out, "nothing was changed") {
				t.Errorf("%s: status %d, stdout %q, stderr %q, the cluster heard %v", args, status, out, errs, got)
			}
		}

		for args, want := range map[string]string{
			"policy set": "nothing to set", "policy set --heal-after soon": "must be a duration such as 10m, or never",
			"policy set --auto-shards yes": "must be on or off",
			"policy set --heal-after -5m":  "must be a duration", "policy set --steps -1": "must not be negative",
			"policy set --join me": "must be open or ask", "policy sit": "unknown command",
		} {
			if status, _, errs := f.kvctl(t.Context(), strings.Fields(args)...); status != cli.ExitUsage || !strings.Contains(errs, want) {
				t.Errorf("%s: status %d, stderr %q", args, status, errs)
			}
		}
	})
}

// TestPausedPlan: plan says that moves are paused, and how to resume them.
func TestPausedPlan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		state := clusterRemovingNode()
		state.Policy = &kvdpb.Policy{Paused: true, PausedSinceMs: uint64(time.Now().Add(-3*time.Hour - time.Minute).UnixMilli())}
		f := startFakeCluster(t, &fakeCluster{state: state})
		if status, out, _ := f.kvctl(t.Context(), "plan"); status != cli.ExitOK || !strings.HasPrefix(out, "paused for 3h: ") ||
			!strings.Contains(out, "kvctl plan resume") || !strings.Contains(out, "shard 5  n2") {
			t.Errorf("status %d, it prints\n%s", status, out)
		}
	})
}
