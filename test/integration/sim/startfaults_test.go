package sim

import (
	"errors"
	"maps"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/faultfs"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// Two nodes read their logs wrongly during one start, and correctly afterwards. The cluster recovers without an operator.
func TestReadErrorAtStartPasses(t *testing.T) {
	withEachLogStore(t, Config{}, func(rt *repairTest) {
		undo := rt.restartWithCorruptLogs("n1", "n2")
		time.Sleep(10 * time.Second)
		rt.awaitWarning("n1", "cannot rebuild itself yet")
		noError(rt.t, errors.Join(undo[0](), undo[1]()))

		poll.Eventually(rt.t, time.Minute, 200*time.Millisecond, func() (err error) {
			for _, node := range rt.Names() {
				rt.reopenIfAsked(node)
				err = errors.Join(err, rt.Node(node).Ready())
			}
			return err
		})
		rt.checkAllKeys()
		rt.checkReplicas()
	})
}

// withOldMachine runs a test that can start a process as n1 from another data directory, on a host of its own.
func withOldMachine(t *testing.T, test func(rt *repairTest, startOld func(dir string) (stop func()))) {
	var like server.Config
	remember := func(cfg *server.Config) {
		if cfg.Name == "n1" {
			like = *cfg
		}
	}
	withRepairTest(t, Config{ConfigureNode: remember}, func(rt *repairTest) {
		test(rt, func(dir string) func() {
			host := rt.Net.Host("old")
			cfg := server.Config{
				Name:           like.Name,
				DataDir:        dir,
				InitialCluster: maps.Clone(like.InitialCluster),
				ListenClient:   "old:" + ClientPort,
				ListenPeer:     "old:" + PeerPort,
				ListenHTTP:     "old:" + HTTPPort,
				AdminSocket:    "old:" + AdminPort,
				Insecure:       true,
				Listen:         host.Listen,
				Dial:           host.Dial,
				FS:             faultfs.New(),
				MaxMemory:      like.MaxMemory,
				WallClock:      like.WallClock,
				Logger:         like.Logger.With("machine", "old"),
				Shards:         like.Shards,
			}
			cfg.InitialCluster[like.Name] = cfg.ListenPeer
			n, err := embed.Open(rt.t.Context(), cfg)
			noError(rt.t, err)
			return func() { _ = n.Close(timeoutContext(rt.t, time.Minute)) }
		})
	})
}

// wantNotEvicted takes n1 down for long enough that the cluster would admit another directory in its place.
func (rt *repairTest) wantNotEvicted() {
	rt.t.Helper()
	time.Sleep(30 * time.Second)
	rt.StopNode("n1")
	time.Sleep(10 * time.Second)
	rt.Net.Heal()
	rt.StartNode("n1")
	time.Sleep(time.Minute)
	if err := rt.Node("n1").Ready(); err != nil {
		rt.t.Fatalf("got %v, want a ready node: an old directory has evicted n1", err)
	}
}

// n1's host is replaced, as the manual says. Later the old one is switched on again. Its directory stays harmless, even if its log
// is corrupt, and even while the replacement has no votes.
func TestOldMachineReturns(t *testing.T) {
	for name, tc := range map[string]struct{ corrupt, withoutVotes bool }{
		"intact":        {},
		"corrupt":       {corrupt: true},
		"without votes": {corrupt: true, withoutVotes: true},
	} {
		t.Run(name, func(t *testing.T) {
			withOldMachine(t, func(rt *repairTest, startOld func(string) func()) {
				rt.writeOldEntry()
				rt.Crash("n1")
				if tc.corrupt {
					rt.flipOldEntry("n1")
				}
				old := rt.dataDir("n1") + "-old"
				noError(rt.t, os.Rename(rt.dataDir("n1"), old))
				rt.StartNode("n1")
				poll.Eventually(rt.t, time.Minute, time.Millisecond, func() error {
					if !shardNodeOf(rt.Node("n1")).IsMember() {
						return errors.New("the replacement has not joined")
					}
					return nil
				})
				if tc.withoutVotes {
					rt.Net.Partition([]string{"n1"}, rt.NamesExcept("n1"))
				}
				time.Sleep(30 * time.Second)

				defer startOld(old)()
				rt.wantNotEvicted()
				rt.WaitReady(time.Minute, rt.Names()...)
				rt.checkAllKeys()
			})
		})
	}
}

func (rt *repairTest) setPaused(paused bool) {
	rt.t.Helper()
	_, _, err := rt.client.Admin().SetPolicy(timeoutContext(rt.t, time.Minute), client.PolicyChange{Paused: &paused}, false)
	noError(rt.t, err)
}

// A copy of a directory that was waiting for its rebuild does not evict the node that this rebuild has produced.
func TestOldCopyOfWaitingNode(t *testing.T) {
	withOldMachine(t, func(rt *repairTest, startOld func(string) func()) {
		rt.writeOldEntry()
		rt.Crash("n1")
		rt.flipOldEntry("n1")
		rt.Net.Partition([]string{"n1"}, rt.NamesExcept("n1"))
		rt.StartNode("n1")
		time.Sleep(5 * time.Second)
		old := rt.dataDir("n1") + "-copy"
		noError(rt.t, os.CopyFS(old, os.DirFS(rt.dataDir("n1"))))
		rt.Net.Heal()
		rt.awaitRebuild("n1")

		defer startOld(old)()
		rt.wantNotEvicted()
		rt.WaitReady(time.Minute, rt.Names()...)
	})
}

// A node crashes between its admission and the commit point. If its log is still corrupt, it rebuilds itself, however long it was
// down. If the log reads correctly again, it says what to do.
func TestCrashAfterAdmission(t *testing.T) {
	var hook fileHook
	withRepairTest(t, Config{ConfigureNode: hook.install}, func(rt *repairTest) {
		crashAfterAdmission := func() (undo func() error) {
			undo = rt.restartWithCorruptLogs("n1")[0]
			disk := rt.Disk("n1")
			hook.set(func(path string) {
				if data, _ := os.ReadFile(path + ".tmp"); strings.Contains(string(data), "predecessor") {
					disk.Break(errCrash)
				}
			})
			time.Sleep(20 * time.Second)
			hook.call.Store(nil)
			if err := rt.Node("n1").Err(); !errors.Is(err, errCrash) {
				rt.t.Fatalf("got %v, want a crash at the commit point", err)
			}
			rt.Crash("n1")
			return undo
		}

		crashAfterAdmission()
		time.Sleep(time.Minute)
		rt.StartNode("n1")
		rt.awaitRebuild("n1")

		noError(rt.t, crashAfterAdmission()())
		rt.StartNode("n1")
		rt.awaitWarning("n1", "its rebuild was interrupted", "with an empty one, under the same name")
		noError(rt.t, rt.crashAndWipe("n1"))
		rt.StartNode("n1")
		rt.WaitReady(time.Minute, rt.Names()...)
		rt.checkAllKeys()
	})
}

// A file system check has removed a data file. It is repaired like an empty one.
func TestMissingDataFile(t *testing.T) {
	withEachLogStore(t, Config{}, func(rt *repairTest) {
		rt.Crash("n1")
		noError(rt.t, os.Remove(rt.dataFile("n1", 1)))
		rt.StartNode("n1")
		rt.awaitRepair(1, 1, "n1")
		rt.checkReplicas()
	})
}

// Right after a snapshot, the log is empty, and the data file was the only record of the replica's entries. The replica does not
// start empty.
func TestMissingDataFileAfterSnapshot(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		node := rt.NamesExcept(rt.leaderOfShard(1))[0]
		rt.Crash(node)
		time.Sleep(15 * time.Second)
		rt.writeAll("second")
		rt.StartNode(node)
		rt.WaitReady(time.Minute, node)

		rt.Crash(node)
		noError(rt.t, os.Remove(rt.dataFile(node, 1)))
		rt.StartNode(node)
		rt.awaitRepair(1, 1, node)
	})
}

// A node that has joined its cluster gets a missing meta shard back even if the shard has no quorum without it.
func TestMissingMetaFileWithoutQuorum(t *testing.T) {
	withRepairTest(t, Config{Joiners: 2}, func(rt *repairTest) {
		rt.StartNode("n2")
		rt.StartNode("n3")
		noError(rt.t, rt.awaitMembers(timeoutContext(rt.t, moveTimeout), rt.client, rt.Names()))
		for i := range 100 { // until the log is trimmed
			rt.setPaused(i%2 == 0)
		}
		time.Sleep(10 * time.Second)

		rt.Crash("n2")
		rt.Crash("n3")
		noError(rt.t, os.Remove(rt.dataFile("n2", shard.MetaShard)))
		rt.StartNode("n2")
		rt.awaitRepair(shard.MetaShard, 1, "n2")
	})
}
