package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// fakeRollout has one letter for each pod: r if it is ready, u if it runs but is not ready, and p if it is pending.
func fakeRollout(pods string, replicas int) *rollout {
	r := &rollout{app: &cli.App{Stderr: io.Discard}, replicas: replicas, requireReady: true}
	r.service = "kvd.test.svc"
	r.lookup = func(_ context.Context, host string) (addrs []string, _ error) {
		for i, state := range pods {
			if state != 'p' && (host == r.service || host == r.pod(i)+"."+r.service) {
				addrs = append(addrs, r.pod(i))
			}
		}
		return addrs, nil
	}
	r.probe = func(_ context.Context, host string) error {
		if i, _ := r.ordinal(strings.TrimSuffix(host, "."+r.service)); pods[i] != 'r' {
			return errors.New("down")
		}
		return nil
	}
	return r
}

// TestPrepareChangesMembers: the hook removes and readmits only pods of its StatefulSet, and leaves the policy as it was.
func TestPrepareChangesMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct {
			members      string
			replicas     int
			wantRequests string
			wantFactors  []uint32
		}{
			{"kvd-0 kvd-1=drained kvd-2", 3, "[]", nil},
			{"kvd-0 kvd-1 kvd-2 kvd-10 kvd-3=silent kvd-east-7 kvd-04", 3, "[STATE_LEAVING [kvd-10 kvd-3] false]", nil},
			{"kvd-0 kvd-1 kvd-2=leaving", 4, "[STATE_UNSPECIFIED [kvd-2] false STATE_UNSPECIFIED [kvd-3] false]", nil},
			{"kvd-0 kvd-1 kvd-2", 1, "[STATE_LEAVING [kvd-1 kvd-2] false]", []uint32{1, 0}},
		} {
			f := &fakeCluster{state: &kvdpb.ClusterState{}}
			for member := range strings.FieldsSeq(c.members) {
				name, state, _ := strings.Cut(member, "=")
				f.state.Nodes = append(f.state.Nodes, &kvdpb.NodeState{Node: name, State: state})
			}
			f.onPollFunc = func(int) {
				f.state.Nodes = slices.DeleteFunc(f.state.Nodes, func(n *kvdpb.NodeState) bool {
					return len(f.requestedStates) > 0 && slices.Contains(strings.FieldsFunc(f.requestedStates[0], isListSeparator), n.Node)
				})
			}

			conn, err := client.New(client.Config{Endpoints: []string{startFakeCluster(t, f).addr}, Dial: clitest.Dial})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			r := fakeRollout("rrr", c.replicas)
			r.client = conn
			if err := r.prepare(t.Context()); err != nil {
				t.Fatalf("%s: %v", c.members, err)
			}

			f.withLock(func() {
				if got := fmt.Sprint(f.requestedStates); got != c.wantRequests {
					t.Errorf("%s: requests = %s, want %s", c.members, got, c.wantRequests)
				}
				var factors []uint32
				for _, req := range f.policies {
					factors = append(factors, req.Change.GetReplicas())
				}
				if !slices.Equal(factors, c.wantFactors) {
					t.Errorf("%s: replication factors = %v, want %v", c.members, factors, c.wantFactors)
				}
			})
		}
	})
}

// TestPrepareAfterKill: if the hook is killed while the replication factor is lowered, no later one succeeds until the policy
// has been reset.
func TestPrepareAfterKill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := []*kvdpb.NodeState{{Node: "kvd-0"}, {Node: "kvd-1"}, {Node: "kvd-2"}}
		f := &fakeCluster{state: &kvdpb.ClusterState{Nodes: nodes}, rejectionReason: "the disk is full"}
		conn, err := client.New(client.Config{Endpoints: []string{startFakeCluster(t, f).addr}, Dial: clitest.Dial})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		prepare := func(replicas int) error {
			r := fakeRollout("rrr", replicas)
			r.client = conn
			return r.prepare(t.Context())
		}
		applyPolicyRequest := func(i int) {
			f.withLock(func() {
				change := f.policies[i].Change
				paused := cmp.Or(change.Paused, new(f.state.Policy.GetPaused()))
				f.state.Policy = &kvdpb.Policy{Replicas: change.GetReplicas(), Paused: *paused}
			})
		}
		if err := prepare(1); !errors.Is(err, client.ErrRefused) {
			t.Fatalf("scale-down: got %v, want the cluster's rejection", err)
		}

		// A killed hook has sent only the first of its two requests.
		applyPolicyRequest(0)
		for _, replicas := range []int{1, 3, 6} {
			if err := prepare(replicas); !strings.Contains(fmt.Sprint(err), "kvctl policy set --replicas 0") {
				t.Errorf("%d replicas after a kill: got %v, want advice to reset the policy", replicas, err)
			}
		}

		applyPolicyRequest(1)
		if err := prepare(3); err != nil {
			t.Errorf("after the reset: %v", err)
		}
		if f.state.Policy.Paused {
			t.Error("placement is still paused after the reset")
		}
	})
}

// The hook's reset keeps what an administrator has changed meanwhile: here the replication factor, and the end of a pause.
func TestPrepareKeepsOtherPolicyChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakeCluster{state: &kvdpb.ClusterState{Policy: &kvdpb.Policy{Replicas: 2}}}
		conn, err := client.New(client.Config{Endpoints: []string{startFakeCluster(t, f).addr}, Dial: clitest.Dial})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		r := fakeRollout("rrr", 1)
		r.client = conn
		before := client.Members{Policy: client.Policy{Paused: true}}
		before.Nodes = slices.Grow(before.Nodes, 3)[:3]
		if err := r.startDecommission(t.Context(), before, []string{"kvd-1", "kvd-2"}); err != nil {
			t.Fatal(err)
		}

		f.withLock(func() {
			if reset := f.policies[1].Change; reset.Replicas != nil || reset.Paused != nil {
				t.Errorf("the reset changes %v, want nothing", reset)
			}
		})
	})
}

// The hook rejects a rolling update that would stall, and names the way out.
func TestPrepareRejectsOldNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct {
			levels []uint32 // of the cluster, and then of each node
			want   string
		}{
			{[]uint32{level.Oldest, level.Oldest, level.Newest}, "<nil>"},
			{[]uint32{level.Oldest - 1, level.Newest, level.Newest}, "<nil>"},
			{[]uint32{level.Oldest - 1, level.Oldest, level.Oldest}, "never finalized: run `kvctl upgrade finish`"},
			{[]uint32{level.Oldest - 1, level.Oldest, level.Oldest - 1}, "--namespace test delete service/kvd statefulset/kvd"},
		} {
			conn, err := client.New(client.Config{Endpoints: []string{startFakeCluster(t, &fakeCluster{levels: c.levels}).addr}, Dial: clitest.Dial})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			r := fakeRollout("rr", 2)
			r.client = conn
			if err := r.checkCanRoll(t.Context()); !strings.Contains(fmt.Sprint(err), c.want) {
				t.Errorf("levels %v: got %v, want %q", c.levels, err, c.want)
			}
		}
	})
}

func isListSeparator(r rune) bool { return strings.ContainsRune("[ ]", r) }

// TestPrepareWithoutCluster: a hook without credentials allows safe changes only.
func TestPrepareWithoutCluster(t *testing.T) {
	for _, c := range []struct {
		pods     string
		replicas int
		want     string
	}{
		{"rrr", 3, "<nil>"},
		{"rrr", 6, "<nil>"},
		{"rru", 3, "<nil>"},
		{"rur", 3, "kvd-1 is not ready"},
		{"prr", 3, "kvd-0 is not ready"},
		{"rrrpr", 3, "cannot decommission"},
		{"prrr", 3, "cannot decommission"},
	} {
		synctest.Test(t, func(t *testing.T) {
			err := fakeRollout(c.pods, c.replicas).prepareWithoutCluster(t.Context(), client.ErrUnauthenticated)
			if !strings.Contains(fmt.Sprint(err), c.want) {
				t.Errorf("pods %s to %d replicas: got %v, want %s", c.pods, c.replicas, err, c.want)
			}
		})
	}
}

// TestPrepareAwaitsAvailablePods: the hook passes only once Kubernetes counts the pods as available, because an update
// deletes unavailable ones together.
func TestPrepareAwaitsAvailablePods(t *testing.T) {
	const minReady = 30 * time.Second
	for _, c := range []struct {
		name     string
		isDown   func(elapsed time.Duration) bool
		lastDown time.Duration
		wantPass bool
	}{
		{"just started", func(time.Duration) bool { return false }, 0, true},
		{"restarts", func(d time.Duration) bool { return d > 20*time.Second && d < 50*time.Second }, 50 * time.Second, true},
		{"flaps", func(d time.Duration) bool { return d%minReady > 25*time.Second }, 0, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			r := fakeRollout("rrr", 3)
			r.availableAfter = podAvailableAfter
			r.probe = func(_ context.Context, host string) error {
				if strings.HasPrefix(host, "kvd-1.") && c.isDown(time.Since(start)) {
					return errors.New("down")
				}
				return nil
			}

			err := r.prepareWithoutCluster(t.Context(), client.ErrUnauthenticated)
			if (err == nil) != c.wantPass {
				t.Errorf("%s: got %v, want success = %t", c.name, err, c.wantPass)
			}
			if readyFor := time.Since(start) - c.lastDown; readyFor <= minReady {
				t.Errorf("%s: the hook returned after %v of readiness, want more than %v", c.name, readyFor, minReady)
			}
		})
	}
}

// TestPrepareNoticesLateSurplus: after a reverted scale-up, a surplus pod can start and join while the hook waits for the
// others. The hook must not let Kubernetes delete it with its replicas.
func TestPrepareNoticesLateSurplus(t *testing.T) {
	t.Run("with the member list", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f := &fakeCluster{state: &kvdpb.ClusterState{Nodes: []*kvdpb.NodeState{{Node: "kvd-0"}, {Node: "kvd-1"}, {Node: "kvd-2"}}}}
			f.onPollFunc = func(int) {
				if len(f.requestedStates) > 0 {
					f.state.Nodes = f.state.Nodes[:3]
				}
			}
			conn, err := client.New(client.Config{Endpoints: []string{startFakeCluster(t, f).addr}, Dial: clitest.Dial})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			r := fakeRollout("rrrr", 3)
			r.client = conn
			join := sync.OnceFunc(func() { f.state.Nodes = append(f.state.Nodes, &kvdpb.NodeState{Node: "kvd-3"}) })
			r.probe = func(context.Context, string) error {
				f.withLock(join)
				return nil
			}
			if err := r.prepare(t.Context()); err != nil {
				t.Fatal(err)
			}

			f.withLock(func() {
				if got, want := fmt.Sprint(f.requestedStates), "[STATE_LEAVING [kvd-3] false]"; got != want {
					t.Errorf("requests = %s, want %s", got, want)
				}
			})
		})
	})

	t.Run("without it", func(t *testing.T) {
		r := fakeRollout("rrrp", 3)
		r.probe = func(context.Context, string) error {
			r.lookup = fakeRollout("rrrr", 3).lookup
			return nil
		}
		err := r.prepareWithoutCluster(t.Context(), client.ErrUnauthenticated)
		if want := "cannot decommission"; !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	})
}

// TestAwaitStopHasLimit: the hook ends by itself, before the kubelet's grace period does.
func TestAwaitStopHasLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// This node accepts connections, but never responds, so the hook ends before it looks up any name.
		stalled := program
		stalled.Dial = func(ctx context.Context, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}

		for limit, wantUsageError := range map[string]bool{"0": false, "1": false, "5m": true} {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			args := []string{"kubernetes", "await-stop", "--timeout", "1h", "--endpoints", clitest.Unreachable}
			env := []string{"POD=kvd-0", "NAMESPACE=test", stopWaitEnv + "=" + limit, "KVCTL_CONFIG=" + t.TempDir() + "/none"}
			status := stalled.Run(ctx, args, nil, io.Discard, io.Discard, env)
			if ctx.Err() != nil {
				t.Errorf("limit %s: the hook was still waiting after 30 seconds", limit)
			}
			if status == cli.ExitOK || (status == cli.ExitUsage) != wantUsageError {
				t.Errorf("limit %s: got status %d, want a failure with usage error = %t", limit, status, wantUsageError)
			}
			cancel()
		}
	})
}

// TestQuorumsWithoutNode: node a may stop only if each of its shards keeps a majority. Node d is down, and u is not ready.
func TestQuorumsWithoutNode(t *testing.T) {
	nodes := []client.NodeStatus{{ID: "d"}, {ID: "u", Alive: true, NotReady: "catching up"}}
	for _, id := range []string{"a", "b", "c", "e"} {
		nodes = append(nodes, client.NodeStatus{ID: id, Alive: true})
	}

	for _, c := range []struct {
		meta, data string
		wantSafe   bool
	}{
		{"abc", "abc", true},
		{"abc", "abd", false},
		{"abc", "abu", false},
		{"abd", "abc", false},
		{"abc", "abcd", false},
		{"abcde", "bcd", true},
		{"a", "ab", true},
	} {
		clusterMap := &client.Map{
			MetaReplicas: strings.Split(c.meta, ""),
			Shards:       []client.MapShard{{ID: 1, Replicas: strings.Split(c.data, "")}},
		}
		if err := checkQuorumsWithout("a", clusterMap, nodes); (err == nil) != c.wantSafe {
			t.Errorf("meta shard on %s, data on %s: got %v, want safe = %t", c.meta, c.data, err, c.wantSafe)
		}
	}
}

// TestKubernetesUsage: bad arguments are rejected before any lookup.
func TestKubernetesUsage(t *testing.T) {
	for _, args := range []string{"prepare kvd 3", "prepare kvd.test.svc 0", "prepare kvd.test.svc many", "await-stop"} {
		if status, _, stderr := clitest.Run(t, program, strings.Fields("kubernetes "+args)...); status != cli.ExitUsage {
			t.Errorf("%s: status %d with %q, want a usage error", args, status, stderr)
		}
	}
}
