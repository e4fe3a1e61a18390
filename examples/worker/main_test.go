package main

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/examples/internal/exampletest"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// TestFailover: a standby continues where the leader stopped, and the former leader can no longer write.
func TestFailover(t *testing.T) {
	cluster := kvdtest.Start(t)
	start := func(name string) *exampletest.Instance {
		return exampletest.Start(t, func(ctx context.Context, out io.Writer) error {
			return worker{name: name, interval: time.Hour, out: out}.run(ctx, cluster.Endpoints()[0])
		})
	}
	leader := start("a")
	leader.Expect("a ran job 1")
	lock, err := cluster.Client().LockState(t.Context(), election)
	if err != nil {
		t.Fatal(err)
	}

	standby := start("b")
	leader.Stop()
	standby.Expect("b ran job 2")

	stale := client.ClusterFence{Fence: client.Fence{Lock: election, Token: lock.Holders()[0].Token}}
	err = worker{name: "a", out: io.Discard}.runJob(client.WithFences(t.Context(), stale), cluster.Client())
	if !errors.Is(err, client.ErrFenced) {
		t.Errorf("job of the former leader: got %v, want ErrFenced", err)
	}
}
