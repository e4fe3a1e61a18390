package process

import (
	"context"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestSwitchToTLS: the nodes of the latest release get the current program and certificates one by one. Then the cluster
// requires TLS, and finally returns to nodes without certificates. No write of a running client fails meanwhile. Clients of
// the latest release work until TLS is required.
func TestSwitchToTLS(t *testing.T) {
	t.Parallel()
	program := cluster.BuildLatest(t)
	c := cluster.New(t, cluster.Options{TLS: true})
	certificates := make([]string, 3)
	plain, secured := newKvctl(t, c.Endpoints()...), newTLSKvctl(t, c)
	released := &kvctl{binary: cluster.BuildLatestKvctl(t), env: plain.env}
	for i := range 3 {
		certificates[i] = c.Node(i).TLSDir
		c.Node(i).TLSDir = ""
		c.Node(i).Program = program
		c.StartNode(i)
	}
	c.WaitHealthy(cluster.WaitTimeout)
	restart := func(i int, certificates string) {
		t.Helper()
		c.Stop(i)
		c.Node(i).Program, c.Node(i).TLSDir = "", certificates
		c.StartNode(i)
		c.WaitHealthy(cluster.WaitTimeout)
	}

	stop := startWrites(t, client.Config{Endpoints: c.Endpoints()})
	for i, dir := range certificates {
		restart(i, dir)
		released.runOK(t, "put", "k", c.Node(i).Name)
		wantEqual(t, "value", plain.runOK(t, "get", "k"), c.Node(i).Name)
	}
	stop()

	secured.run(t, "tls", "require").wantStatus(t, statusConditionFailed, "these clients used plaintext")
	secured.runOK(t, "upgrade", "finish")
	secured.runOK(t, "tls", "require", "--force")
	plain.run(t, "get", "k").wantStatus(t, statusFailed, "TLS")
	stop = startWrites(t, client.Config{Endpoints: c.Endpoints(), TLSDir: c.TLSDir})
	for i, dir := range certificates {
		restart(i, dir)
	}
	stop()

	secured.runOK(t, "tls", "allow")
	for i := range certificates {
		restart(i, "")
	}
	wantEqual(t, "value", plain.runOK(t, "get", "k"), "n3")
}

// startWrites writes continuously until stop is called. No write may fail. TestHandOverOnClose in package shard checks
// that a restart delays writes by less than an election.
func startWrites(t *testing.T, cfg client.Config) (stop func()) {
	t.Helper()
	cfg.Timeout = cluster.WaitTimeout
	cl, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			if _, err := cl.Put(t.Context(), "load", []byte("v")); err != nil {
				done <- err
				return
			}
		}
	}()

	return func() {
		t.Helper()
		cancel()
		if err := <-done; err != nil {
			t.Errorf("a write failed: %v", err)
		}
		if err := cl.Close(); err != nil {
			t.Error(err)
		}
	}
}
