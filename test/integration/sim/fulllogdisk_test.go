package sim

import (
	"errors"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/faultfs"
)

// logSpaceFS reports the log directory as a disk of 1 GiB.
type logSpaceFS struct {
	*faultfs.FS
	logDir string
	free   *atomic.Int64
}

func (f logSpaceFS) Space(dir string) (free, total int64, err error) {
	if dir == f.logDir {
		return f.free.Load(), 1 << 30, nil
	}
	return f.FS.Space(dir)
}

// A log on a disk of its own is watched like the data files: before that disk is full, the alert's metric rises, puts are rejected
// with the name of the directory, and deletes still work.
func TestLogDiskNearlyFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		mount := func(cfg *server.Config) {
			cfg.FS = logSpaceFS{cfg.FS.(*faultfs.FS), filepath.Join(cfg.DataDir, raftlog.NodeLogDir), &free}
		}
		free.Store(512 << 20)
		sizes := map[string]int64{"n1": 8 << 30, "n2": 8 << 30, "n3": 8 << 30}
		c, cl := startOneShard(t, Config{ConfigureNode: mount, LogStore: raftlog.Node, DiskSizes: sizes})
		defer c.Close()
		put := func() error { return putWithTimeout(cl, "key", []byte("value"), 10*time.Second) }
		leaveFree := func(bytes int64, wantFull float64) {
			t.Helper()
			free.Store(bytes)
			time.Sleep(5 * time.Second)
			for _, name := range c.Names() {
				if got := c.Metric(name, "kvd_disk_nearly_full", ""); got != wantFull {
					t.Fatalf("with %d MiB left for its log, %s has kvd_disk_nearly_full %v, want %v", bytes>>20, name, got, wantFull)
				}
			}
		}

		leaveFree(512<<20, 0)
		noError(t, put())

		leaveFree(16<<20, 1)
		if got := c.Metric("n1", "kvd_disk_free_bytes", ""); got != 16<<20 {
			t.Errorf("kvd_disk_free_bytes is %v, want the 16 MiB of the log's disk", got)
		}
		err := put()
		if !errors.Is(err, client.ErrOverloaded) {
			t.Fatalf("got the error %v, want ErrOverloaded", err)
		}
		if want := "/" + raftlog.NodeLogDir + ":"; !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %q, want one with %q", err, want)
		}
		_, err = cl.Delete(t.Context(), "key")
		noError(t, err)

		leaveFree(512<<20, 0)
		noError(t, put())
		checkReplicas(t, cl)
	})
}
