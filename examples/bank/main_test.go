package main

import (
	"errors"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// TestConcurrentTransfers: competing cross-shard transfers neither overdraw an account nor lose money.
func TestConcurrentTransfers(t *testing.T) {
	cluster := kvdtest.Start(t)
	endpoint := cluster.Endpoints()[0]
	m, err := cluster.Client().Admin().ClusterMap(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	shardOf := func(account string) uint32 { return m.Owners[slot.Of([]byte(accountKey(account)))] }
	if shardOf("alice") == shardOf("bob") {
		t.Fatalf("both accounts are on shard %d, want different shards", shardOf("bob"))
	}

	var committed atomic.Int32
	var transfers sync.WaitGroup
	for range 5 {
		transfers.Go(func() {
			err := run(t.Context(), io.Discard, endpoint, "alice", "bob", 30)
			if err == nil {
				committed.Add(1)
			} else if !errors.Is(err, errInsufficientFunds) {
				t.Error(err)
			}
		})
	}
	transfers.Wait()
	if got := committed.Load(); got != 3 {
		t.Errorf("%d transfers committed, want 3", got)
	}

	var out strings.Builder
	err = run(t.Context(), &out, endpoint, "bob", "alice", 5)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := out.String(), "bob: 185, alice: 15\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
