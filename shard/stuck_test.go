package shard

import (
	"errors"
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/shard/consensus"
	"github.com/kvd-io/kvd/store/vfs"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// hangingFS is a disk on which opening files with a certain name blocks until the disk is released.
type hangingFS struct {
	vfs.FS
	name     string
	released chan struct{}
}

func (f hangingFS) OpenFile(name string, flag int, perm fs.FileMode) (*os.File, error) {
	if strings.Contains(name, f.name) {
		<-f.released
	}
	return f.FS.OpenFile(name, flag, perm)
}

// TestReplicaLeftRunning: a node gives up a replica whose Raft waits for a hanging disk, and is closed. The replica's
// log is still open when the disk responds again.
func TestReplicaLeftRunning(t *testing.T) {
	withManualMembership(t, func(t *testing.T, c *cluster, _ *memnet.Network) {
		c.close("n4")
		disk := hangingFS{vfs.OS, "install", make(chan struct{})}
		configure := c.configure
		c.configure = func(cfg *Config) { configure(cfg); cfg.FS = disk }
		c.start("n4")
		n4 := c.nodes["n4"]
		c.waitUntil(time.Minute, n4.Ready) // otherwise a later map would delete the replica

		r := c.openReplica("n4", 57)
		c.changeMember((*consensus.Leadership).AddLearner, "n4", 57)
		time.Sleep(time.Second) // it is sent a snapshot
		if err := n4.closeReplica(t.Context(), r, false); !errors.Is(err, consensus.ErrStuck) {
			t.Fatalf("closed while the disk hangs: %v", err)
		}

		c.close("n4")
		if err := r.Log().StoreLog(&raft.Log{Index: 1, Term: 1}); err != nil {
			t.Errorf("the log under a Raft that runs: %v", err)
		}

		close(disk.released)
		time.Sleep(time.Minute)
		if err := errors.Join(unexportedField[fsm.SnapshotStore](r, "snapshots").Close(), r.Log().Close(), r.Store().Close(), n4.logs.Close()); err != nil {
			t.Error(err)
		}
	})
}

// TestDiskHangsDuringRemoval: the disk hangs while a node removes a replica. Once the disk responds again, the node
// finishes the removal, and is ready.
func TestDiskHangsDuringRemoval(t *testing.T) {
	inVirtualTimeOn(t, []string{"n1", "n2", "n3", "n4"}, func(t *testing.T, c *cluster, _ *memnet.Network) {
		inner := c.configure
		c.configure = func(cfg *Config) { inner(cfg); cfg.Replicas = 3 }
		disks := c.useTestDisks()
		c.start()
		c.awaitReady()
		time.Sleep(10 * time.Second) // the cluster map is at rest then

		name := slices.DeleteFunc(slices.Clone(c.names), func(name string) bool { _, ok := c.nodes[name].Replica(1); return ok })[0]
		n, r := c.nodes[name], c.openReplica(name, 57)
		disks[name].SetSyncDelay(time.Minute)
		raftOf(r.Group()).BootstrapCluster(raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(r.Member().String()), Address: "a"}}}) // writes to the log
		n.clusterMap.WakeWaiters()
		time.Sleep(30 * time.Second)
		if err := n.Ready(); !errors.Is(err, consensus.ErrStuck) {
			t.Errorf("while the disk hangs: %v", err)
		}

		disks[name].SetSyncDelay(0)
		c.waitUntil(5*time.Minute, n.Ready)
	})
}
