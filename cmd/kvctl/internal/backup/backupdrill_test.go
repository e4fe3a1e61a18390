package backup

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/internal/archive"
)

// TestDrillReadsRecords: a drill fails if a restore could not read the TTLs or users that were stored after the base.
func TestDrillReadsRecords(t *testing.T) {
	dir := t.TempDir()
	withCluster(t, func(t *testing.T, _ *cli.App, c *client.Client) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		time.AfterFunc(10*time.Second, func() {
			lease, err := c.Grant(ctx, 2*time.Hour)
			if err == nil {
				_, err = c.Put(ctx, "a", nil, client.WithLease(lease))
			}
			if err != nil {
				t.Error(err)
			}
		})
		opts := archive.FollowOptions{StoreEvery: time.Second, BaseEvery: time.Hour, HistoryHold: time.Hour}
		if err := archive.New(archive.FolderStore(dir)).Follow(ctx, c, opts); ctx.Err() == nil {
			t.Fatal(err)
		}
	})

	records, _ := filepath.Glob(filepath.Join(dir, "*", "leases", "*.json"))
	if len(records) == 0 {
		t.Fatal("got no lease records, want at least one")
	}
	cluster := archive.FolderStore(filepath.Dir(filepath.Dir(records[0])))

	t.Setenv("PATH", "") // the drill must fail before it needs a node
	for _, kind := range []string{"access/", "leases/"} {
		name := kind + filepath.Base(records[0])
		if err := cluster.Put(t.Context(), name, []byte("corrupt")); err != nil {
			t.Fatal(err)
		}
		_, _, stderr := clitest.Run(t, program, "backup", "drill", dir, "--endpoints", "unix:"+dir+"/none.sock")
		if !strings.Contains(stderr, name) {
			t.Errorf("got %q, want an error about %s", stderr, name)
		}
	}
}
