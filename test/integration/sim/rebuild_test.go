package sim

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/shard/raftlog"
	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/poll"
)

const oldValue = "an-old-value"

// fileHook calls a function before n1 renames or removes a file, or syncs a directory.
type fileHook struct {
	call atomic.Pointer[func(path string)]
}

func (h *fileHook) set(call func(path string)) { h.call.Store(&call) }

func (h *fileHook) install(cfg *server.Config) {
	if cfg.Name == "n1" {
		cfg.FS = hookedFS{cfg.FS.(*faultfs.FS), h}
	}
}

type hookedFS struct {
	*faultfs.FS
	hook *fileHook
}

func (f hookedFS) afterHook(path string) *faultfs.FS {
	if call := f.hook.call.Load(); call != nil {
		(*call)(path)
	}
	return f.FS
}

func (f hookedFS) Rename(from, to string) error { return f.afterHook(to).Rename(from, to) }
func (f hookedFS) Remove(path string) error     { return f.afterHook(path).Remove(path) }
func (f hookedFS) SyncDir(dir string) error     { return f.afterHook(dir).SyncDir(dir) }

func withEachLogStore(t *testing.T, cfg Config, test func(rt *repairTest)) {
	for _, kind := range raftlog.Kinds {
		cfg.LogStore = kind
		t.Run(string(kind), func(t *testing.T) { withRepairTest(t, cfg, test) })
	}
}

// writeOldEntry puts oldValue into the logs of shard 1, below the checkpoint.
func (rt *repairTest) writeOldEntry() {
	rt.t.Helper()
	for _, value := range []string{oldValue, rt.value, rt.value} {
		put(rt.t, rt.client, rt.key(0), value)
	}
	time.Sleep(3 * time.Second)
}

func (rt *repairTest) flipOldEntry(node string) (undo func() error) {
	rt.t.Helper()
	undo, err := corrupt.FlipLogText(rt.dataDir(node), oldValue)
	noError(rt.t, err)
	return undo
}

// restartWithCorruptLogs crashes the nodes together, and starts them with corrupt logs.
func (rt *repairTest) restartWithCorruptLogs(nodes ...string) (undo []func() error) {
	rt.t.Helper()
	rt.writeOldEntry()
	for _, node := range nodes {
		rt.Crash(node)
		undo = append(undo, rt.flipOldEntry(node))
	}
	for _, node := range nodes {
		rt.StartNode(node)
	}
	return undo
}

func (rt *repairTest) oldFiles(node string) []string {
	dirs, _ := filepath.Glob(filepath.Join(rt.dataDir(node), "corrupt-log-*"))
	return dirs
}

// reopenIfAsked does what "kvd start" does for a node that has stopped with ErrRebuild.
func (rt *repairTest) reopenIfAsked(node string) {
	if n := rt.Node(node); n != nil && errors.Is(n.Err(), server.ErrRebuild) {
		rt.StopNode(node)
		rt.StartNode(node)
	}
}

// checkRebuilt returns nil if a node is ready after a rebuild, and has deleted its old files.
func (rt *repairTest) checkRebuilt(node string) error {
	rt.reopenIfAsked(node)
	if err := rt.Node(node).Ready(); err != nil {
		return fmt.Errorf("%s: %w", node, err)
	}
	if old := rt.oldFiles(node); len(old) > 0 || rt.Metric(node, "kvd_replicas_repaired", "") == 0 {
		return fmt.Errorf("%s has not finished a rebuild, and has the old files %v", node, old)
	}
	return nil
}

func (rt *repairTest) awaitRebuild(nodes ...string) {
	rt.t.Helper()
	poll.Eventually(rt.t, time.Minute, 500*time.Millisecond, func() (err error) {
		for _, node := range nodes {
			err = errors.Join(err, rt.checkRebuilt(node))
		}
		return err
	})
}

// If two or all nodes start with corrupt logs, they neither vote, nor bootstrap a cluster, nor give up their files, although
// n3 lacks acknowledged writes. Once enough logs read correctly again, the last node rebuilds itself.
func TestRebuildNeedsMajority(t *testing.T) {
	withEachLogStore(t, Config{}, func(rt *repairTest) {
		for _, nodes := range [][]string{{"n1", "n2"}, rt.Names()} {
			if len(nodes) == 2 {
				rt.Net.Partition(nodes, []string{"n3"})
				rt.writeAll("second")
			}
			undo := rt.restartWithCorruptLogs(nodes...)
			rt.Net.Heal()
			time.Sleep(20 * time.Second)
			for _, node := range nodes {
				rt.awaitWarning(node, "cannot rebuild itself yet", "start all other nodes", "kvctl recover")
			}
			if value, err := rt.Get(timeoutContext(rt.t, 3*time.Second), rt.Names(), rt.key(0)); err == nil {
				rt.t.Fatalf("got %q, want no quorum", value)
			}

			for i := 1; i < len(nodes); i++ {
				rt.Crash(nodes[i])
				noError(rt.t, undo[i]())
				rt.StartNode(nodes[i])
			}
			rt.awaitRebuild("n1")
			rt.checkAllKeys()
		}
	})
}

// With one replica per shard, a node with a corrupt log keeps its files where they are.
func TestRebuildKeepsLastCopy(t *testing.T) {
	withRepairTest(t, Config{ConfigureNode: func(cfg *server.Config) { cfg.Replicas = 1 }}, func(rt *repairTest) {
		node := rt.leaderOfShard(1)
		undo := rt.restartWithCorruptLogs(node)
		time.Sleep(time.Minute)
		rt.awaitWarning(node, "cannot rebuild itself yet", "restore a backup")

		rt.Crash(node)
		noError(rt.t, undo[0]())
		rt.StartNode(node)
		rt.checkAllKeys()
	})
}

// Waiting nodes rejoin after a recovery, but keep their old files, which may have the lost writes.
func TestRebuildAfterRecovery(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		rt.restartWithCorruptLogs("n1", "n2")
		time.Sleep(quietTime)
		admin := rt.Connect("operator", client.Config{}).Admin()
		plan, err := admin.PlanRecovery(timeoutContext(rt.t, recoverTimeout))
		noError(rt.t, err)
		noError(rt.t, admin.Recover(timeoutContext(rt.t, recoverTimeout), plan))
		rt.WaitReady(time.Minute, rt.Names()...)
		time.Sleep(10 * time.Second)

		rt.checkAllKeys()
		if old := rt.oldFiles("n1"); len(old) != 1 {
			rt.t.Errorf("got %v, want the files from before the recovery", old)
		}
	})
}

// A corrupt log does not bring back a node that was removed while it was down.
func TestRebuildOfRemovedNode(t *testing.T) {
	withRepairTest(t, Config{Nodes: 4}, func(rt *repairTest) {
		node := rt.leaderOfShard(1)
		rt.writeOldEntry()
		rt.Crash(node)
		rt.flipOldEntry(node)
		_, err := rt.client.Admin().SetNodeState(timeoutContext(rt.t, time.Minute), client.NodeDecommissioned, false, node)
		noError(rt.t, err)
		noError(rt.t, rt.awaitMembers(timeoutContext(rt.t, moveTimeout), rt.client, rt.NamesExcept(node)))

		rt.StartNode(node)
		rt.awaitWarning(node, "it was removed", "kvctl node keep")
		_, err = rt.client.Admin().SetNodeState(timeoutContext(rt.t, time.Minute), client.NodeActive, false, node)
		noError(rt.t, err)
		rt.awaitRebuild(node)
	})
}

// A node finds its cluster even if its flags name no peer and its map is corrupt too. It serves nothing without the permissions.
func TestRebuildWithoutMap(t *testing.T) {
	withRepairTest(t, Config{Joiners: 2}, func(rt *repairTest) {
		rt.StartNode("n2")
		rt.StartNode("n3")
		noError(rt.t, rt.awaitMembers(timeoutContext(rt.t, moveTimeout), rt.client, rt.Names()))
		rt.client = rt.EnableAccessControl(rt.t.Context())
		rt.writeOldEntry()

		rt.Crash("n1")
		rt.flipOldEntry("n1")
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", shard.MetaShard)))
		rt.Net.Partition([]string{"n1"}, rt.NamesExcept("n1"))
		rt.StartNode("n1")
		time.Sleep(5 * time.Second)
		if _, err := kvdpb.NewAccessClient(rt.Conn("n1")).GetAccess(rt.t.Context(), new(kvdpb.GetAccessRequest)); err == nil {
			rt.t.Error("n1 serves a request without credentials")
		}

		rt.Net.Heal()
		rt.awaitRebuild("n1")
		rt.checkReplicas()
	})
}

// The old files stay until the node is ready, unless their space is needed.
func TestRebuildTakesSpaceOfOldFiles(t *testing.T) {
	withRepairTest(t, crowdedDisk(), func(rt *repairTest) {
		rt.setPaused(true)
		rt.restartWithCorruptLogs("n1")
		time.Sleep(20 * time.Second)
		if old := rt.oldFiles("n1"); len(old) != 1 {
			rt.t.Fatalf("got %v, want the old files while the node reports %v", old, rt.Node("n1").Ready())
		}
		_, err := os.Stat(filepath.Join(rt.oldFiles("n1")[0], "shard-1", "data.db"))
		noError(rt.t, err)
		rt.setPaused(false)
		rt.awaitRebuild("n1")
		rt.awaitWarning("n1", kvdpb.AlertReplicaRepaired, "Raft log was corrupt")

		// New replicas must leave 64 MiB free.
		rt.crowdDisk(80 << 20)
		rt.restartWithCorruptLogs("n1")
		rt.awaitRebuild("n1")
	})
}

// A rebuild survives a crash before each change of a directory.
func TestRebuildSurvivesCrashes(t *testing.T) {
	var hook fileHook
	withEachLogStore(t, Config{ConfigureNode: hook.install}, func(rt *repairTest) { rt.rebuildWithCrashes(&hook) })
}

// rebuildWithCrashes rebuilds n1 repeatedly, and crashes it at a later step each time.
func (rt *repairTest) rebuildWithCrashes(hook *fileHook) {
	for step := int32(1); ; step += unlessShort[int32](1, 4) {
		rt.restartWithCorruptLogs("n1")
		var steps atomic.Int32
		disk := rt.Disk("n1")
		hook.set(func(string) {
			if steps.Add(1) == step {
				disk.Break(errCrash)
			}
		})
		poll.Eventually(rt.t, time.Minute, 500*time.Millisecond, func() error {
			if steps.Load() >= step {
				return nil
			}
			return rt.checkRebuilt("n1")
		})

		hook.call.Store(nil)
		rt.Crash("n1")
		rt.StartNode("n1")
		rt.awaitRebuild("n1")
		if steps.Load() < step {
			rt.t.Logf("a rebuild has %d steps", steps.Load())
			break
		}
	}
	rt.checkAllKeys()
	rt.checkReplicas()
}

// The health on which the cluster has admitted a node can be outdated at once. If a second log is corrupt then, the node keeps
// its old files, and forms no quorum with the third one.
func TestRebuildWithOutdatedHealth(t *testing.T) {
	var hook fileHook
	withRepairTest(t, Config{ConfigureNode: hook.install}, func(rt *repairTest) {
		hook.set(func(path string) {
			if strings.Contains(path, "corrupt-log") {
				rt.Net.Partition([]string{"n2"}, []string{"n1", "n3"})
			}
		})
		rt.restartWithCorruptLogs("n1")
		time.Sleep(repairTimeout)
		hook.set(func(string) {})
		rt.Crash("n2")
		undo := rt.flipOldEntry("n2")
		rt.Net.Heal()
		rt.StartNode("n2")
		time.Sleep(repairTimeout)

		rt.awaitWarning("n2", "cannot rebuild itself yet")
		if old := rt.oldFiles("n1"); len(old) != 1 {
			rt.t.Fatalf("got %v, want the old files", old)
		}

		rt.Crash("n2")
		noError(rt.t, undo())
		rt.StartNode("n2")
		rt.awaitRebuild("n1")
		rt.checkAllKeys()
	})
}

// Only n1 and n2 have the last writes. They survive if n1's log and n2's data file are corrupt together.
func TestRebuildBesideClosedReplica(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		rt.Crash("n3")
		rt.writeAll("second")
		rt.writeOldEntry()
		rt.Crash("n1")
		rt.Crash("n2")
		undo := rt.flipOldEntry("n1")
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n2", 1)))
		for _, node := range rt.Names() {
			rt.StartNode(node)
		}
		time.Sleep(repairTimeout)
		rt.awaitWarning("n1", "cannot rebuild itself yet", "shard 1")

		rt.Crash("n1")
		noError(rt.t, undo())
		rt.StartNode("n1")
		rt.awaitRepair(1, 1, "n2")
	})
}
