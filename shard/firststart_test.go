package shard

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// failingFS is a file system that fails after a number of operations, as if the process had been killed.
type failingFS struct {
	*faultfs.FS
	stepsLeft atomic.Int64
}

func (b *failingFS) countOperation() {
	if b.stepsLeft.Add(-1) < 0 {
		b.Break(errors.New("killed"))
	}
}

func (b *failingFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	b.countOperation()
	return b.FS.OpenFile(name, flag, perm)
}

func (b *failingFS) MkdirAll(name string, perm fs.FileMode) error {
	b.countOperation()
	return b.FS.MkdirAll(name, perm)
}

func (b *failingFS) Rename(oldName, newName string) error {
	b.countOperation()
	return b.FS.Rename(oldName, newName)
}

func (b *failingFS) SyncDir(dir string) error {
	b.countOperation()
	return b.FS.SyncDir(dir)
}

// TestFirstStartIsKilled: a first start is killed after each of its steps, and the next start completes it.
func TestFirstStartIsKilled(t *testing.T) {
	steps := 0
	for completed := false; !completed; steps++ {
		inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
			files := &failingFS{FS: faultfs.New()}
			files.stepsLeft.Store(int64(steps))
			cfg := c.config("n1")
			cfg.FS = files
			n, err := Open(t.Context(), cfg)
			delete(c.listeners, "n1")
			if err == nil {
				time.Sleep(10 * time.Second)
				completed = n.Ready() == nil
				files.Break(errors.New("killed"))
				_ = n.Close(context.Background())
			}

			c.start()
			c.awaitReady()
		})
		if t.Failed() {
			t.Fatalf("after %d steps", steps)
		}
	}
	t.Logf("%d steps", steps)
}

// TestHalfBootstrapped: the first start has done only one of the two writes that create a group.
func TestHalfBootstrapped(t *testing.T) {
	for _, kind := range raftlog.Kinds {
		t.Run(string(kind), func(t *testing.T) {
			inVirtualTimeOn(t, []string{"n1"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
				cfg := c.config("n1").WithDefaults()
				d, err := openDirectory(cfg)
				if err != nil {
					t.Fatal(err)
				}
				logs, err := raftlog.OpenFactory(raftlog.Config{Dir: cfg.Dir, Kind: kind})
				if err != nil {
					t.Fatal(err)
				}

				for shard := range uint32(2) {
					log, err := logs.Open(shard, func(err error) { t.Error(err) })
					if err != nil {
						t.Fatal(err)
					}
					if err := log.SetUint64([]byte("CurrentTerm"), 1); err != nil {
						t.Fatal(err)
					}
				}
				if err := errors.Join(logs.Close(), d.close()); err != nil {
					t.Fatal(err)
				}

				c.start()
				c.awaitReady()
			})
		})
	}
}
