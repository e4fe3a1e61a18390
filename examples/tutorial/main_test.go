package main

import (
	"context"
	"errors"
	"io"
	"log"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/examples/internal/exampletest"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// start runs a command of the service in the background.
func start(t *testing.T, cluster *kvdtest.Cluster, args ...string) *exampletest.Instance {
	return exampletest.Start(t, func(ctx context.Context, out io.Writer) error {
		return run(ctx, cluster.Endpoints()[0], args, out)
	})
}

func order(t *testing.T, cluster *kvdtest.Cluster, id string) error {
	return run(t.Context(), cluster.Endpoints()[0], []string{"order", id}, io.Discard)
}

// expectLeader waits until an instance reports that it leads, and returns its token.
func expectLeader(t *testing.T, instance *exampletest.Instance, name string) uint64 {
	t.Helper()
	token, err := strconv.ParseUint(instance.ExpectPrefix(name+" leads with token "), 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return token
}

func expectValue(t *testing.T, cluster *kvdtest.Cluster, key, want string) {
	t.Helper()
	kv, err := cluster.Client().Get(t.Context(), key)
	if string(kv.Value) != want {
		t.Errorf("%s: got %q (error: %v), want %q", key, kv.Value, err, want)
	}
}

// TestConfig: an instance starts with the default, and follows puts and deletes.
func TestConfig(t *testing.T) {
	cluster := kvdtest.Start(t)
	a := start(t, cluster, "config", "a")
	a.Expect("the carrier is post")

	if _, err := cluster.Client().Put(t.Context(), configPrefix+"carrier", []byte("drone")); err != nil {
		t.Fatal(err)
	}
	a.Expect("the carrier is drone")

	if _, err := cluster.Client().Delete(t.Context(), configPrefix+"carrier"); err != nil {
		t.Fatal(err)
	}
	a.Expect("the carrier is post")
}

// TestElectionAndFence: the next candidate takes over with a higher token, and the former leader can no longer write.
func TestElectionAndFence(t *testing.T) {
	cluster := kvdtest.Start(t)
	a := start(t, cluster, "elect", "a")
	a.Expect("a is a candidate")
	staleToken := expectLeader(t, a, "a")
	b := start(t, cluster, "announce", "b")
	b.Expect("b is a candidate")

	a.Stop()
	if token := expectLeader(t, b, "b"); token <= staleToken {
		t.Errorf("token of the second leader: got %d, want more than %d", token, staleToken)
	}
	b.Expect("b is the dispatcher")

	former := &shop{name: "a", kv: cluster.Client(), log: log.New(io.Discard, "", 0)}
	staleCtx := client.WithFences(t.Context(), client.ClusterFence{Fence: client.Fence{Lock: election, Token: staleToken}})
	if err := former.announce(staleCtx); !errors.Is(err, client.ErrFenced) {
		t.Errorf("write of the former leader: got %v, want ErrFenced", err)
	}
	expectValue(t, cluster, dispatcherKey, "b")
}

// TestQueue: an order waits for a dispatcher, a duplicate enqueues nothing, and shipments use the current carrier.
func TestQueue(t *testing.T) {
	cluster := kvdtest.Start(t)
	if err := order(t, cluster, "17"); err != nil {
		t.Fatal(err)
	}
	if err := order(t, cluster, "17"); err == nil || !strings.Contains(err.Error(), "order 17 already exists") {
		t.Errorf("duplicate order: got %v, want an error that it already exists", err)
	}
	expectValue(t, cluster, orderPrefix+"17", "placed")

	a := start(t, cluster, "dispatch", "a")
	a.Expect("the carrier is post")
	a.Expect("a is a candidate")
	expectLeader(t, a, "a")
	a.Expect("a is the dispatcher")
	a.Expect("order 17 shipped by post")
	expectValue(t, cluster, orderPrefix+"17", "shipped by post")

	if _, err := cluster.Client().Put(t.Context(), configPrefix+"carrier", []byte("drone")); err != nil {
		t.Fatal(err)
	}
	a.Expect("the carrier is drone")
	if err := order(t, cluster, "18"); err != nil {
		t.Fatal(err)
	}
	a.Expect("order 18 shipped by drone")
}

// TestLostSession: after an outage that outlasts its session, the service leads and ships again.
func TestLostSession(t *testing.T) {
	cluster := kvdtest.Start(t)
	a := start(t, cluster, "serve", "a")
	expectStart := func() {
		t.Helper()
		a.Expect("the carrier is post")
		a.Expect("a is a candidate")
		expectLeader(t, a, "a")
		a.Expect("a is the dispatcher")
	}
	expectStart()

	if err := cluster.StopNode(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	a.Expect("a lost its session, and starts over")
	if err := cluster.RestartNode(t.Context(), 0); err != nil {
		t.Fatal(err)
	}

	expectStart()
	if err := order(t, cluster, "19"); err != nil {
		t.Fatal(err)
	}
	a.Expect("order 19 shipped by post")
}
