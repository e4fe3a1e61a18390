package kvdtest

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// inMemory returns an option for clusters in virtual time, and their network. In real time, several nodes would depose their
// leaders whenever the host is busy.
func inMemory() (Option, *memnet.Host) {
	host := memnet.New().Host("127.0.0.1")
	return func(o *options) { o.network = host }, host
}

// TestStart: the cluster has the requested size, accepts writes, and is gone after the test.
func TestStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var cluster *Cluster
		t.Cleanup(func() { // runs after that of Start
			if cluster != nil {
				wantClosed(t, cluster)
			}
		})
		network, _ := inMemory()
		cluster = Start(t, Nodes(3), Shards(2), network)
		_, err := cluster.Client().Put(t.Context(), "key", nil)
		if err != nil {
			t.Fatal(err)
		}

		m, err := cluster.Client().Admin().ClusterMap(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if len(m.Nodes) != 3 {
			t.Errorf("got %d nodes, want 3", len(m.Nodes))
		}
		if len(m.Shards) != 2 {
			t.Errorf("got %d shards, want 2", len(m.Shards))
		}
	})
}

func wantClosed(t *testing.T, cluster *Cluster) {
	if _, err := os.Stat(cluster.dir); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("data directory after the test: got %v, want ErrNotExist", err)
	}
	if _, err := cluster.Client().Get(context.Background(), "key"); !errors.Is(err, client.ErrClosed) {
		t.Errorf("get after the test: got %v, want ErrClosed", err)
	}
	if err := cluster.Close(); err != nil {
		t.Errorf("second Close: got %v, want nil", err)
	}
}

// TestOpenFails: a failed start names its cause and leaves no files behind.
func TestOpenFails(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for want, opt := range map[string]Option{"Nodes(0)": Nodes(0), "Shards(-1)": Shards(-1), "canceled": Nodes(3)} {
		if _, err := Open(ctx, opt); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
	left, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	if len(left) > 0 {
		t.Errorf("got files %v, want none", left)
	}
}
