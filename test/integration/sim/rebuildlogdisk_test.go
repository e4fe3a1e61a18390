package sim

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/faultfs"
)

// logDiskFS behaves as if the log directory were a mount point.
type logDiskFS struct {
	hookedFS
	mountPoint string
}

func (f logDiskFS) Rename(from, to string) error {
	onLogDisk := func(path string) bool { return strings.HasPrefix(path, f.mountPoint+"/") }
	switch {
	case from == f.mountPoint:
		return &os.LinkError{Op: "rename", Old: from, New: to, Err: syscall.EBUSY}
	case onLogDisk(from) != onLogDisk(to):
		return &os.LinkError{Op: "rename", Old: from, New: to, Err: syscall.EXDEV}
	}
	return f.hookedFS.Rename(from, to)
}

var _ = registerFeatures(feature{name: "log-disk", percent: 30, constant: true, uses: nodeLog, configure: mountLogDisks})

// mountLogDisks gives the log of each node in the swarm a disk of its own.
func mountLogDisks(s *swarm) {
	configure := s.config.ConfigureNode
	s.config.ConfigureNode = func(cfg *server.Config) {
		if configure != nil {
			configure(cfg)
		}
		cfg.FS = logDiskFS{hookedFS{cfg.FS.(*faultfs.FS), new(fileHook)}, filepath.Join(cfg.DataDir, raftlog.NodeLogDir)}
	}
}

// A node starts with an empty disk for its log, and rebuilds itself on it despite crashes, without leaving old segments there.
func TestRebuildWithLogOnOwnDisk(t *testing.T) {
	var hook fileHook
	logDisk := t.TempDir()
	noError(t, os.Mkdir(filepath.Join(logDisk, "lost+found"), 0o700))
	var link string
	mount := func(cfg *server.Config) {
		if cfg.Name != "n1" {
			return
		}
		if link == "" {
			link = filepath.Join(cfg.DataDir, raftlog.NodeLogDir)
			noError(t, os.MkdirAll(cfg.DataDir, 0o700))
			noError(t, os.Symlink(logDisk, link))
		}
		hook.install(cfg)
		cfg.FS = logDiskFS{cfg.FS.(hookedFS), link}
	}

	withRepairTest(t, Config{ConfigureNode: mount, LogStore: raftlog.Node}, func(rt *repairTest) {
		rt.rebuildWithCrashes(&hook)
		if target, err := os.Readlink(link); target != logDisk {
			rt.t.Errorf("the log directory links to %q (%v), want %s", target, err, logDisk)
		}
		entries, err := os.ReadDir(logDisk)
		noError(rt.t, err)
		for _, e := range entries {
			if e.IsDir() && e.Name() != "lost+found" && !strings.HasPrefix(e.Name(), "incarnation-") {
				rt.t.Errorf("%s is left on the log's disk", e.Name())
			}
		}
	})
}

// A node rebuilds itself while its log's disk is not mounted. Whenever the disk comes or goes afterwards, the node finds the log of
// an earlier incarnation, which lacks entries that it has acknowledged, and must rebuild itself again instead of using it.
func TestLogOfPredecessorReturns(t *testing.T) {
	withRepairTest(t, Config{LogStore: raftlog.Node}, func(rt *repairTest) {
		logDir := filepath.Join(rt.dataDir("n1"), raftlog.NodeLogDir)
		hidden, swap := filepath.Join(t.TempDir(), "hidden"), filepath.Join(t.TempDir(), "swap")
		noError(rt.t, os.Mkdir(hidden, 0o700))
		startAndRebuild := func() {
			rt.StartNode("n1")
			if !shardNodeOf(rt.Node("n1")).IsRemoved() {
				rt.t.Fatal("the node has accepted a log that is not its own")
			}
			rt.awaitRebuild("n1")
		}

		for range 4 {
			rt.writeOldEntry()
			rt.StopNode("n1")
			noError(rt.t, errors.Join(os.Rename(logDir, swap), os.Rename(hidden, logDir), os.Rename(swap, hidden)))
			startAndRebuild()
			if marks, _ := filepath.Glob(filepath.Join(logDir, "incarnation-*")); len(marks) != 1 {
				rt.t.Fatalf("the log has the marks %q, want one", marks)
			}
		}

		// Even a log that passes every other check must be the node's own.
		rt.restartIntact("n1", rt.StopNode)
		rt.StopNode("n1")
		marks, _ := filepath.Glob(filepath.Join(logDir, "incarnation-*"))
		noError(rt.t, os.Remove(marks[0]))
		startAndRebuild()
		rt.checkAllKeys()
	})
}
