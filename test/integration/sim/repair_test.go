package sim

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/poll"
)

const (
	repairKeys = 300
	// repairTimeout is far below the time after which the planner would replace a replica.
	repairTimeout = 30 * time.Second
	// checkpointTime is how long idle replicas take to checkpoint and to trim their logs.
	checkpointTime = 3 * time.Second
)

// repairTest is a cluster whose shard 1 has keys on several pages, and a log that no longer begins at the first entry.
type repairTest struct {
	*Cluster
	t      *testing.T
	client *client.Client
	tags   map[uint32]string
	value  string // of all keys
}

func withRepairTest(t *testing.T, cfg Config, test func(rt *repairTest)) {
	t.Helper()
	cfg.Retention = shortRetention
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		rt := &repairTest{Cluster: c, t: t, client: cl, tags: map[uint32]string{1: tagOnShard(m, 1), 2: tagOnShard(m, 2)}}
		rt.writeAll("first")
		test(rt)
	})
}

func (rt *repairTest) key(i int) string { return fmt.Sprintf("%s%03d", rt.tags[1], i) }

// writeAll overwrites all keys, and waits for the checkpoints.
func (rt *repairTest) writeAll(value string) {
	rt.t.Helper()
	rt.putAll(value)
	time.Sleep(checkpointTime)
}

func (rt *repairTest) putAll(value string) {
	rt.t.Helper()
	for i := range repairKeys {
		put(rt.t, rt.client, rt.key(i), value)
	}
	rt.value = value
}

func (rt *repairTest) checkAllKeys() {
	rt.t.Helper()
	for i := range repairKeys {
		kv, err := rt.client.Get(timeoutContext(rt.t, repairTimeout), rt.key(i))
		if err != nil || string(kv.Value) != rt.value {
			rt.t.Fatalf("%s: got %q and error %v, want %q", rt.key(i), kv.Value, err, rt.value)
		}
	}
}

// emptyPage makes a page of live keys in a node's file of shard 1 look empty, so that its keys read as absent.
func (rt *repairTest) emptyPage(node string) {
	rt.t.Helper()
	path := rt.dataFile(node, 1)
	image, err := corrupt.Read(path)
	noError(rt.t, err)

	// In `cur`, a key is followed by the format of its record.
	for _, id := range image.ChangedSince(image[:2*os.Getpagesize()]) {
		if image.IsLeafWith(id, rt.key(repairKeys/2)+"\x01") && image.IsLeafWith(id, rt.value) {
			page := image.Page(id)
			page[10], page[11] = 1, 0 // the number of keys
			noError(rt.t, corrupt.WritePage(path, id, page))
			return
		}
	}
	rt.t.Fatalf("no page of %s has the keys", node)
}

// awaitRepair waits until each node has repaired its replica of a shard so many times, and is ready again.
func (rt *repairTest) awaitRepair(id uint32, times int, nodes ...string) {
	rt.t.Helper()
	poll.Eventually(rt.t, repairTimeout, 100*time.Millisecond, func() error {
		for _, node := range nodes {
			if files := rt.corruptFiles(node, id); len(files) != times {
				return fmt.Errorf("%s has moved %v aside, want %d files", node, files, times)
			}
		}
		return nil
	})
	rt.WaitReady(repairTimeout, nodes...)
	rt.checkAllKeys()
}

func (rt *repairTest) checkReplicas() {
	rt.t.Helper()
	noError(rt.t, check.Replicas(timeoutContext(rt.t, time.Minute), rt.client))
}

// warnings returns what 'kvctl check health' shows for a node.
func (rt *repairTest) warnings(node string) string {
	rt.t.Helper()
	status, err := kvdpb.NewClusterClient(rt.Conn(node)).NodeStatus(timeoutContext(rt.t, time.Minute), new(kvdpb.NodeStatusRequest))
	noError(rt.t, err)
	return strings.Join(append(status.Warnings, status.NotReady), "\n")
}

// awaitWarning waits until a node, which has to keep running, reports all the texts.
func (rt *repairTest) awaitWarning(node string, texts ...string) {
	rt.t.Helper()
	poll.Eventually(rt.t, repairTimeout, 500*time.Millisecond, func() error {
		noError(rt.t, rt.Node(node).Err())
		got := fmt.Sprint(rt.Node(node).Ready(), shardNodeOf(rt.Node(node)).IntegrityWarnings())
		for _, text := range texts {
			if !strings.Contains(got, text) {
				return fmt.Errorf("%s reports %q, want %q", node, got, text)
			}
		}
		return nil
	})
}

func wantTexts(t *testing.T, got string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if !strings.Contains(got, text) {
			t.Errorf("got %q, want it to contain %q", got, text)
		}
	}
}

// A replica that is corrupt at the start is repaired on three nodes without a spare. The repair is reported, even after
// another restart, and the corrupt file is kept.
func TestRepairAtStart(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		leader := rt.leaderOfShard(1)
		rt.Crash(leader)
		rt.emptyPage(leader)
		rt.StartNode(leader)
		rt.awaitRepair(1, 1, leader)

		rt.StopNode(leader)
		rt.StartNode(leader)
		time.Sleep(20 * time.Second)
		if got := rt.leaderOfShard(1); got != leader {
			rt.t.Errorf("%s leads, want the repaired %s", got, leader)
		}
		rt.checkAllKeys()
		rt.checkReplicas()

		wantTexts(rt.t, rt.warnings(leader), "shard 1 was found corrupt", "was repaired")
		if got := rt.Metric(leader, "kvd_replicas_repaired", ""); got != 1 {
			rt.t.Errorf("kvd_replicas_repaired is %v, want 1", got)
		}
		if info, err := os.Stat(rt.corruptFiles(leader, 1)[0]); err != nil || info.Size() == 0 {
			rt.t.Errorf("got %v and error %v, want the corrupt file", info, err)
		}
	})
}

// The scrub finds corruption in the files of leaders without any command, also in the meta shard's. The node's other shards
// keep their leaders.
func TestScrubFindsCorruption(t *testing.T) {
	for _, id := range []uint32{shard.MetaShard, 1} {
		withRepairTest(t, Config{ScrubInterval: 10 * time.Second}, func(rt *repairTest) {
			leader := rt.leaderOfShard(int(id))
			otherTerm := rt.Metric(leader, "kvd_shard_term", "2")
			noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile(leader, id)))
			rt.awaitRepair(id, 1, leader)

			if got := rt.Metric(leader, "kvd_shard_term", "2"); got != otherTerm {
				rt.t.Errorf("shard 2 is in term %v, want still %v", got, otherTerm)
			}
			rt.EnableAccessControl(rt.t.Context()) // needs the meta shard, and the repaired node to follow it
			if _, err := rt.KV(leader).Get(rt.t.Context(), &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte("k")}, Stale: true}); err == nil {
				rt.t.Error("the repaired node serves a request without credentials")
			}
		})
	}
}

// A node that starts with a corrupt meta shard gets the map back from its peers, whether it has bootstrapped the cluster or
// joined it, and serves nothing without the permissions.
func TestRepairMetaShardAtStart(t *testing.T) {
	withRepairTest(t, Config{Nodes: 4, Joiners: 1}, func(rt *repairTest) {
		rt.StartNode("n4")
		rt.WaitReady(time.Minute, rt.Names()...)
		rt.client = rt.EnableAccessControl(rt.t.Context())

		for _, node := range []string{"n1", "n4"} {
			rt.Crash(node)
			noError(rt.t, os.WriteFile(rt.dataFile(node, shard.MetaShard), []byte("garbage"), 0o600))
			rt.Net.Partition([]string{node}, rt.NamesExcept(node))
			rt.StartNode(node)
			time.Sleep(5 * time.Second)
			if _, err := kvdpb.NewAccessClient(rt.Conn(node)).GetAccess(rt.t.Context(), new(kvdpb.GetAccessRequest)); err == nil {
				rt.t.Errorf("%s serves a request without credentials", node)
			}

			rt.Net.Heal()
			rt.awaitRepair(shard.MetaShard, 1, node)
		}
		rt.checkReplicas()
	})
}

// The meta shard is repaired even if it has no quorum meanwhile, and on a node whose initial cluster is that node alone.
func TestRepairMetaShardOfGrownCluster(t *testing.T) {
	withRepairTest(t, Config{Joiners: 2}, func(rt *repairTest) {
		rt.StartNode("n2")
		rt.StartNode("n3")
		rt.WaitReady(time.Minute, rt.Names()...)
		time.Sleep(time.Minute)

		for _, nodes := range [][]string{{"n2", "n3"}, {"n1"}} {
			for _, node := range nodes {
				rt.Crash(node)
				noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile(node, shard.MetaShard)))
			}
			for _, node := range nodes {
				rt.StartNode(node)
			}
			rt.awaitRepair(shard.MetaShard, 1, nodes...)
		}
		rt.checkReplicas()
	})
}

// A repair needs no quorum, and gives none up: it succeeds while another node is down, and for two of three replicas. The
// writes that only the corrupt replica and one other had acknowledged survive the loss of that other one.
func TestRepairWithoutQuorum(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		rt.Crash("n3")
		rt.writeAll("second")
		rt.Crash("n1")
		rt.emptyPage("n1")
		rt.StartNode("n1")
		rt.awaitRepair(1, 1, "n1")

		rt.Crash("n2")
		rt.StartNode("n3")
		rt.checkAllKeys()
		rt.StartNode("n2")
		rt.writeAll("third")

		for _, node := range []string{"n2", "n3"} {
			rt.Crash(node)
			rt.emptyPage(node)
		}
		rt.StartNode("n2")
		rt.StartNode("n3")
		rt.awaitRepair(1, 1, "n2", "n3")
		rt.checkReplicas()
	})
}

// A replica that has lagged gets a file from a later term, and does not accept one that its log does not continue.
func TestRepairFromLaggingOrNewerReplica(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		rt.Crash("n3")
		rt.writeAll("second")
		rt.Crash("n1")
		rt.emptyPage("n1")
		rt.Crash("n2")

		rt.StartNode("n1")
		rt.StartNode("n3")
		time.Sleep(20 * time.Second)
		wantTexts(rt.t, rt.warnings("n1"), "n2 is unreachable", "copy from n3", "is needed")

		// The others go on in a new term while n1 cannot reach them.
		rt.Net.Partition([]string{"n1"}, rt.NamesExcept("n1"))
		rt.StartNode("n2")
		rt.writeAll("third")
		rt.Net.Heal()
		rt.awaitRepair(1, 1, "n1")
		rt.checkReplicas()
	})
}

// A replica that is known to be corrupt stays closed across restarts while no intact one is reachable, even if its file is
// too large to be verified at the start. The node's other shards keep working, and the file is not discarded.
func TestCorruptionIsRemembered(t *testing.T) {
	withRepairTest(t, Config{VerifyAtStartBytes: -1, ScrubInterval: 5 * time.Second}, func(rt *repairTest) {
		rt.Net.Partition([]string{"n1"}, rt.NamesExcept("n1"))
		rt.emptyPage("n1")
		time.Sleep(10 * time.Second)
		rt.Crash("n1")
		rt.StartNode("n1")
		rt.Disk("n1").SetSpace(1<<20, 1<<30)
		time.Sleep(time.Minute)

		wantTexts(rt.t, rt.warnings("n1"), "shard 1 is corrupt", "n2 is unreachable")
		read := &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte(rt.key(repairKeys / 2))}, Stale: true}
		if resp, err := rt.KV("n1").Get(rt.t.Context(), read); err == nil {
			rt.t.Errorf("the corrupt replica serves %v", resp)
		}
		if got := rt.Metric("n1", "kvd_replicas_corrupt", ""); got != 1 {
			rt.t.Errorf("kvd_replicas_corrupt is %v, want 1", got)
		}
		if got := rt.Metric("n1", "kvd_shard_term", "2"); got == 0 {
			rt.t.Error("the replica of shard 2 is not open")
		}
		kept := rt.corruptFiles("n1", 1)[0]
		if info, err := os.Stat(kept); err != nil || info.Size() == 0 {
			rt.t.Fatalf("got %v and error %v, want the corrupt file even on a full disk", info, err)
		}

		rt.Disk("n1").SetSpace(0, 0)
		rt.Net.Heal()
		rt.awaitRepair(1, 1, "n1")

		// Now the file may go if its space is needed.
		rt.Disk("n1").SetSpace(1<<20, 1<<30)
		time.Sleep(20 * time.Second)
		if info, err := os.Stat(kept); err != nil || info.Size() > 0 {
			rt.t.Errorf("got %v and error %v, want an empty file in place of the corrupt one", info, err)
		}
	})
}

// verifyGate holds up the verification of data files on some nodes.
type verifyGate struct{ held sync.Map }

func (g *verifyGate) onStep(node string, step shard.TxnStep) {
	for step == shard.StepVerify {
		if _, held := g.held.Load(node); !held {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// A node with large files is ready before they are verified. Meanwhile it neither leads nor serves stale reads, even if
// Raft elects it because it has the longest log.
func TestUnverifiedReplicaDoesNotServe(t *testing.T) {
	gate := new(verifyGate)
	withRepairTest(t, Config{VerifyAtStartBytes: -1, OnTxnStep: gate.onStep}, func(rt *repairTest) {
		defer gate.held.Clear()
		leader := rt.leaderOfShard(1)
		unverified, verified := rt.NamesExcept(leader)[0], rt.NamesExcept(leader)[1]
		rt.Crash(unverified)
		rt.emptyPage(unverified)
		gate.held.Store(unverified, true)
		rt.StartNode(unverified)
		rt.WaitReady(5*time.Second, unverified)
		wantTexts(rt.t, rt.warnings(unverified), "being verified")

		read := &kvdpb.GetRequest{Op: &kvdpb.GetOp{Key: []byte(rt.key(repairKeys / 2))}, Stale: true}
		if resp, err := rt.KV(unverified).Get(rt.t.Context(), read); err == nil {
			rt.t.Errorf("the unverified replica serves %v", resp)
		}

		rt.Net.Partition([]string{verified}, []string{leader})
		put(rt.t, rt.client, rt.tags[1]+"longer", "log")
		rt.Crash(leader)
		rt.checkAllKeys()
		if got := rt.leaderOfShard(1); got != verified {
			rt.t.Errorf("%q leads, want the verified %s", got, verified)
		}

		gate.held.Clear()
		rt.awaitRepair(1, 1, unverified)
	})
}

// After a power loss of all nodes, shards do not wait for verification. They move to the first verified replica.
func TestAllReplicasUnverified(t *testing.T) {
	gate := new(verifyGate)
	withRepairTest(t, Config{VerifyAtStartBytes: -1, OnTxnStep: gate.onStep}, func(rt *repairTest) {
		defer gate.held.Clear()
		for _, node := range rt.Names() {
			rt.Crash(node)
			gate.held.Store(node, true)
		}
		for _, node := range rt.Names() {
			rt.StartNode(node)
		}
		rt.WaitReady(3*time.Second, rt.Names()...)
		rt.checkAllKeys()

		first := rt.NamesExcept(rt.leaderOfShard(1))[0]
		gate.held.Delete(first)
		for range 20 {
			time.Sleep(time.Second)
			if got := rt.leaderOfShard(1); got != first {
				rt.t.Fatalf("%q leads, want the only verified replica on %s", got, first)
			}
		}
	})
}

// A node repairs the third corruption within a day too, even if the quorum depends on it, and asks for a new disk.
func TestRepeatedCorruptionIsRepaired(t *testing.T) {
	withRepairTest(t, Config{ScrubInterval: 5 * time.Second}, func(rt *repairTest) {
		for repairs := 1; repairs <= 2; repairs++ {
			noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", 1)))
			rt.awaitRepair(1, repairs, "n1")
		}
		time.Sleep(10 * time.Second)
		if info, err := os.Stat(rt.corruptFiles("n1", 1)[0]); err != nil || info.Size() > 0 {
			rt.t.Errorf("got %v and error %v, want only the newest corrupt file to take space", info, err)
		}

		rt.StopNode("n3")
		time.Sleep(5 * time.Second)
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", 1)))
		rt.awaitRepair(1, 3, "n1")
		rt.writeAll("second")
		rt.awaitWarning("n1", kvdpb.AlertRepairsRepeat, "3 times", "replace the disk")
	})
}

// A node recovers from a power loss that corrupts all its data files.
func TestRepairOfAllShards(t *testing.T) {
	withRepairTest(t, Config{Shards: 4}, func(rt *repairTest) {
		rt.Crash("n2")
		for id := range uint32(5) {
			noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n2", id)))
		}
		rt.StartNode("n2")
		for id := range uint32(5) {
			rt.awaitRepair(id, 1, "n2")
		}
		rt.checkReplicas()
	})
}

// If all replicas of a shard are corrupt, the other shards keep serving, and every file is kept.
func TestNoIntactReplica(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		for _, node := range rt.Names() {
			rt.emptyPage(node)
		}
		checks, err := rt.client.Admin().CheckDisk(timeoutContext(rt.t, time.Minute))
		noError(rt.t, err)
		if slices.ContainsFunc(checks, client.DiskCheck.OK) {
			rt.t.Errorf("got %+v, want faults on all nodes", checks)
		}

		time.Sleep(repairTimeout)
		put(rt.t, rt.client, rt.tags[2], "v")
		for _, node := range rt.Names() {
			rt.awaitWarning(node, "no intact replica", "restore the data from a backup")
			if files := rt.corruptFiles(node, 1); len(files) != 1 {
				rt.t.Errorf("%s has kept %v, want one file", node, files)
			}
		}

		rt.StopNode("n1")
		_, err = shard.AcceptDataFile(rt.t.Context(), rt.dataDir("n1"), 1)
		wantTexts(rt.t, fmt.Sprint(err), "cannot accept", "restore a backup")
	})
}

// If the only intact replica has not applied entries that the corrupt ones have dropped from their logs, waiting cannot help.
func TestIntactReplicaTooFarBehind(t *testing.T) {
	for name, leaveBehind := range map[string]func(rt *repairTest){
		"entries missing": func(rt *repairTest) {
			rt.Crash("n3")
			rt.writeAll("second")
		},
		"entries only in its log": func(rt *repairTest) {
			rt.putAll("second")
			time.Sleep(10 * time.Millisecond)
			rt.Crash("n3")
			time.Sleep(checkpointTime)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRepairTest(t, Config{}, func(rt *repairTest) {
				leaveBehind(rt)
				for _, node := range []string{"n1", "n2"} {
					rt.Crash(node)
					rt.emptyPage(node)
				}
				for _, node := range rt.Names() {
					rt.StartNode(node)
				}

				for _, node := range []string{"n1", "n2"} {
					rt.awaitWarning(node, "lack acknowledged writes", "on n3 is intact", "kvctl recover")
				}
				noError(rt.t, rt.Node("n3").Err())
				put(rt.t, rt.client, rt.tags[2], "v")
			})
		})
	}
}

// diverge changes the last record of a bucket in a stopped node's file of shard 1, which then still passes all checks.
func (rt *repairTest) diverge(node, bucket string) {
	rt.t.Helper()
	db, err := bbolt.Open(rt.dataFile(node, 1), 0o600, nil)
	noError(rt.t, err)
	noError(rt.t, errors.Join(db.Update(func(tx *bbolt.Tx) error {
		b := tx.Bucket([]byte(bucket))
		key, value := b.Cursor().Last()
		if bucket != "cur" {
			return b.Delete(key)
		}
		return b.Put(key, corrupt.WithOtherValue(key, value, node[1]))
	}), db.Close()))
}

// The regular comparison finds a replica whose checksums are all valid, but whose keys or other state differ, even if it leads.
func TestComparisonRepairsMinority(t *testing.T) {
	for _, bucket := range []string{"cur", "dedupe"} {
		withRepairTest(t, Config{ScrubInterval: time.Second}, func(rt *repairTest) {
			leader := rt.leaderOfShard(1)
			rt.StopNode(leader)
			rt.diverge(leader, bucket)
			rt.StartNode(leader)
			time.Sleep(repairTimeout)
			rt.awaitRepair(1, 1, leader)
			rt.checkReplicas()
		})
	}
}

// Without a majority, a comparison only reports the difference.
func TestComparisonWithoutMajority(t *testing.T) {
	withRepairTest(t, Config{ScrubInterval: time.Second}, func(rt *repairTest) {
		for _, node := range rt.Names() {
			rt.StopNode(node)
		}
		rt.diverge("n1", "cur")
		rt.diverge("n2", "cur")
		for _, node := range rt.Names() {
			rt.StartNode(node)
		}
		time.Sleep(time.Minute)

		leader := rt.leaderOfShard(1)
		wantTexts(rt.t, rt.warnings(leader), "replicas of shard 1 differ")
		if got := rt.Metric(leader, "kvd_shards_differing", ""); got != 1 {
			rt.t.Errorf("kvd_shards_differing is %v, want 1", got)
		}
		for _, node := range rt.Names() {
			if files := rt.corruptFiles(node, 1); len(files) > 0 {
				rt.t.Errorf("%s has given up %v", node, files)
			}
		}
	})
}
