package sim

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
)

// A continuous backup survives token rotations, and fails about a minute after its last token is revoked.
func TestFollowWithRotatedToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := Config{Nodes: 1, Shards: 1}
		rootToken := withInitialUsers(t, &cfg, false)
		c := Start(t, cfg)
		defer c.Close()
		admin, file := c.Connect("root", client.Config{Token: rootToken}).Admin(), filepath.Join(t.TempDir(), "token")
		c.WaitReady(time.Minute, "n1")
		issue := func() string {
			created, err := admin.CreateToken(t.Context(), "root", client.NewToken{})
			noError(t, err)
			noError(t, os.WriteFile(file, []byte(created.Token), 0o600))
			return created.TokenID
		}

		id := issue()
		store, source := archive.New(archive.FolderStore(t.TempDir())), c.Connect("backup", client.Config{TokenFile: file})
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		exited := make(chan error, 1)
		go func() { exited <- store.Follow(ctx, source, archive.FollowOptions{}) }()
		for round := range 2 {
			if round > 0 {
				id = issue()
			}
			time.Sleep(40 * time.Second)
			_, err := admin.RevokeToken(t.Context(), id)
			noError(t, err)
			time.Sleep(40 * time.Second)
			if len(exited) > 0 {
				t.Fatalf("the backup exited too early: %v", <-exited)
			}
		}

		if err := <-exited; !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("got %v, want ErrUnauthenticated", err)
		}
	})
}

// The heap limit and the budget follow a container's size, up to the configured limit.
func TestLimitMemory(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, MaxMemory: 2 << 30}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		n := c.Node("n1")
		for _, step := range []struct{ container, heap int64 }{{512 << 20, 384 << 20}, {8 << 30, 1536 << 20}} {
			n.LimitMemory(step.container)
			if got := n.HeapLimit(); got != step.heap {
				t.Errorf("got heap limit %d, want %d", got, step.heap)
			}
			if got := int64(n.Memory().Limit()); got < step.heap/4 || got > step.heap {
				t.Errorf("got budget %d, want 25%% to 100%% of %d", got, step.heap)
			}
		}
	})
}
