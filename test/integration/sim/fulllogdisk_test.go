package sim

import (
	"errors"
	"fmt"
	"os"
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

// logSpaceFS reports the log directory as a disk of its own.
type logSpaceFS struct {
	*faultfs.FS
	logDir string
	total  int64
	free   func(logDir string) int64
}

func (f logSpaceFS) Space(dir string) (free, total int64, err error) {
	if dir == f.logDir {
		return f.free(dir), f.total, nil
	}
	return f.FS.Space(dir)
}

func mountLogDisk(cfg *server.Config, total int64, free func(logDir string) int64) {
	cfg.FS = logSpaceFS{cfg.FS.(*faultfs.FS), filepath.Join(cfg.DataDir, raftlog.NodeLogDir), total, free}
}

// startWithLogDisks starts one shard on three nodes with large data disks.
func startWithLogDisks(t *testing.T, mount func(*server.Config)) (*Cluster, *client.Client) {
	sizes := map[string]int64{"n1": 8 << 30, "n2": 8 << 30, "n3": 8 << 30}
	return startOneShard(t, Config{ConfigureNode: mount, LogStore: raftlog.Node, DiskSizes: sizes})
}

// A log on a disk of its own is watched like the data files: before that disk is full, the alert's metric rises, puts are rejected
// with the name of the directory, and deletes still work.
func TestLogDiskNearlyFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		free.Store(512 << 20)
		c, cl := startWithLogDisks(t, func(cfg *server.Config) {
			mountLogDisk(cfg, 1<<30, func(string) int64 { return free.Load() })
		})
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

// If only one node's log disk is nearly full, the shard continues without that node, which keeps its last space and catches up later.
func TestOneLogDiskNearlyFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		free.Store(512 << 20)
		c, cl := startWithLogDisks(t, func(cfg *server.Config) {
			if cfg.Name == "n3" {
				mountLogDisk(cfg, 1<<30, func(string) int64 { return free.Load() })
			}
		})
		defer c.Close()
		free.Store(8 << 20)
		time.Sleep(30 * time.Second)

		value := make([]byte, 256<<10)
		before := c.Metric("n3", "kvd_nodelog_written_bytes_total", "")
		for range 4 {
			noError(t, putWithTimeout(cl, "key", value, 10*time.Second))
			time.Sleep(3 * time.Second)
		}
		if written := c.Metric("n3", "kvd_nodelog_written_bytes_total", "") - before; written >= float64(len(value)) {
			t.Errorf("n3 wrote %v bytes to its nearly full log disk, want none of the values", written)
		}

		free.Store(512 << 20)
		time.Sleep(30 * time.Second)
		checkReplicas(t, cl)
	})
}

// A log that is alone on a small disk retains only what fits there, so puts continue, however large the disk of the data files is.
func TestSmallLogDisk(t *testing.T) {
	const size = 64 << 20
	synctest.Test(t, func(t *testing.T) {
		free := func(logDir string) int64 {
			left := int64(size)
			files, _ := os.ReadDir(logDir) // it does not exist at first
			for _, file := range files {
				if info, err := file.Info(); err == nil {
					left -= info.Size()
				}
			}
			return max(left, 0)
		}
		mount := func(cfg *server.Config) { mountLogDisk(cfg, size, free) }
		c := Start(t, Config{Nodes: 1, Shards: 8, ConfigureNode: mount, LogStore: raftlog.Node, DiskSizes: map[string]int64{"n1": 8 << 30}})
		defer c.Close()
		c.WaitReady(recoverTimeout, c.Names()...)
		cl := c.Connect("app", client.Config{})

		value := make([]byte, 1<<20)
		for i := range 100 {
			if err := putWithTimeout(cl, fmt.Sprint("key", i%32), value, time.Minute); err != nil {
				t.Fatalf("put %d: %v", i, err)
			}
		}
	})
}
