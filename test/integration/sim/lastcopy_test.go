package sim

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/corrupt"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// On a single node, a corrupt file closes only its shard, also after a restart. The shard returns if the file reads correctly
// again, or if an operator accepts it.
func TestLastCopy(t *testing.T) {
	withRepairTest(t, Config{Nodes: 1, ScrubInterval: 5 * time.Second}, func(rt *repairTest) {
		intact, err := os.ReadFile(rt.dataFile("n1", 1))
		noError(rt.t, err)
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", 1)))
		for range 2 {
			rt.awaitWarning("n1", "no intact replica", "kvd accept-data-file")
			put(rt.t, rt.client, rt.tags[2], "v")
			rt.awaitProbe("n1", grpc_health_v1.HealthCheckResponse_SERVING)
			rt.Crash("n1")
			rt.StartNode("n1")
		}
		rt.awaitWarning("n1", "no intact replica")
		noError(rt.t, os.WriteFile(rt.corruptFiles("n1", 1)[0], intact, 0o600))
		rt.awaitRepair(1, 1, "n1")

		for id, repairs := range []int{1, 2} {
			time.Sleep(5 * time.Second)
			noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", uint32(id))))
			rt.awaitWarning("n1", "no intact replica")
			rt.StopNode("n1")
			_, err = shard.AcceptDataFile(rt.t.Context(), rt.dataDir("n1"), uint32(id))
			noError(rt.t, err)
			rt.StartNode("n1")
			time.Sleep(10 * time.Second)
			rt.awaitRepair(uint32(id), repairs, "n1")
		}
		rt.checkReplicas()
	})
}

// A file that has lost a comparison has valid checksums, but does not go back in use when no other source is reachable.
func TestOutvotedFileIsNotReused(t *testing.T) {
	var hook fileHook
	withRepairTest(t, Config{ScrubInterval: time.Second, ConfigureNode: hook.install}, func(rt *repairTest) {
		hook.set(func(path string) {
			if strings.Contains(path, "corrupt-shard") {
				rt.Net.Partition([]string{"n1"}, []string{"n2", "n3"})
			}
		})
		rt.StopNode("n1")
		rt.diverge("n1", "cur")
		rt.StartNode("n1")
		time.Sleep(repairTimeout)
		rt.Crash("n1")
		rt.StartNode("n1")
		rt.awaitWarning("n1", "shard 1 is corrupt", "n2 is unreachable")

		rt.Net.Heal()
		rt.awaitRepair(1, 1, "n1")
		rt.checkReplicas()
	})
}

// A fault that all replicas share is reported, at the first start after an upgrade and by 'check disk', and stops nothing.
func TestLogicalFaultKeepsServing(t *testing.T) {
	withRepairTest(t, Config{}, func(rt *repairTest) {
		extra := rt.tags[1] + "extra"
		put(rt.t, rt.client, extra, "v")
		time.Sleep(3 * time.Second)
		for _, node := range rt.Names() {
			// Like release 1.1.0, bbolt writes no sums. The counters are wrong afterward.
			rt.StopNode(node)
			db, err := bbolt.Open(rt.dataFile(node, 1), 0o600, nil)
			noError(rt.t, err)
			err = db.Update(func(tx *bbolt.Tx) error { return tx.Bucket([]byte("cur")).Delete([]byte(extra)) })
			noError(rt.t, errors.Join(err, db.Close()))
			rt.StartNode(node)
			rt.awaitWarning(node, "shard 1 is inconsistent")
			rt.WaitReady(repairTimeout, rt.Names()...)
		}

		checks, err := rt.client.Admin().CheckDisk(timeoutContext(rt.t, time.Minute))
		noError(rt.t, err)
		for _, check := range checks {
			wantTexts(rt.t, fmt.Sprint(check.Replicas), "counters", rt.dataFile(check.Node, 1))
		}
		time.Sleep(5 * time.Second)
		rt.awaitRepair(1, 0, rt.Names()...)
	})
}

// awaitProbe waits for a result of a node's readiness probe.
func (rt *repairTest) awaitProbe(node string, want grpc_health_v1.HealthCheckResponse_ServingStatus) {
	rt.t.Helper()
	poll.Eventually(rt.t, repairTimeout, time.Second, func() error {
		resp, err := grpc_health_v1.NewHealthClient(rt.Conn(node)).Check(rt.t.Context(), new(grpc_health_v1.HealthCheckRequest))
		if err == nil && resp.Status != want {
			return fmt.Errorf("%s is %v, want %v", node, resp.Status, want)
		}
		return err
	})
}

// A fault that keeps replicas from applying an entry moves only a file that also has disk damage. The other shards keep serving.
func TestFaultInApplyKeepsFile(t *testing.T) {
	withRepairTest(t, Config{Nodes: 1}, func(rt *repairTest) {
		keys := map[uint32]string{1: rt.tags[1] + "bad", 2: rt.tags[2] + "bad"}
		for _, key := range keys {
			put(rt.t, rt.client, key, "v")
		}
		time.Sleep(3 * time.Second)
		rt.StopNode("n1")
		for id, key := range keys {
			db, err := bbolt.Open(rt.dataFile("n1", id), 0o600, nil)
			noError(rt.t, err)
			err = db.Update(func(tx *bbolt.Tx) error {
				cur := tx.Bucket([]byte("cur"))
				record := slices.Clone(cur.Get([]byte(key)))
				record[0]++ // the format of a large value, for which the record is too short
				return cur.Put([]byte(key), corrupt.WithOtherValue([]byte(key), record, 'w'))
			})
			noError(rt.t, errors.Join(err, db.Close()))
		}
		rt.StartNode("n1")
		rt.WaitReady(repairTimeout, "n1")

		wantMovedFiles := func(id uint32, want int) {
			if _, err := rt.client.Put(timeoutContext(rt.t, 5*time.Second), keys[id], nil); err == nil {
				rt.t.Fatal("got no error, want the put to fail")
			}
			time.Sleep(20 * time.Second)
			if files := rt.corruptFiles("n1", id); len(files) != want {
				rt.t.Fatalf("shard %d: got %v, want %d files in the quarantine", id, files, want)
			}
		}
		wantMovedFiles(2, 0)
		rt.awaitWarning("n1", "a bug has probably stopped it")
		rt.awaitProbe("n1", grpc_health_v1.HealthCheckResponse_SERVING)

		rt.writeAll("second")
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", 1)))
		wantMovedFiles(1, 1)
		rt.awaitProbe("n1", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	})
}

// crowdedDisk is the configuration for crowdDisk.
func crowdedDisk() Config { return Config{DiskSizes: map[string]int64{"n1": 400 << 20}} }

// crowdDisk grows shard 1 to 58 MiB, and leaves n1 this much free space.
func (rt *repairTest) crowdDisk(left int64) {
	rt.t.Helper()
	for i := range 120 {
		put(rt.t, rt.client, fmt.Sprint(rt.tags[1], "large", i), strings.Repeat("x", 500<<10))
	}
	rt.writeAll("second")
	free, _, err := rt.Disk("n1").Space("")
	noError(rt.t, err)
	rt.Occupy("n1", free-left)
}

// A repair takes the space of the corrupt file, but only once a majority of the shard is verified.
func TestRepairTakesSpaceOfCorruptFile(t *testing.T) {
	withRepairTest(t, crowdedDisk(), func(rt *repairTest) {
		rt.crowdDisk(55 << 20)
		rt.Crash("n3")
		rt.Crash("n1")
		noError(rt.t, corrupt.FlipUnusedBit(rt.dataFile("n1", 1)))
		rt.StartNode("n1")
		rt.awaitWarning("n1", "MiB for the copy")
		time.Sleep(5 * time.Second)
		rt.awaitProbe("n1", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		if info, err := os.Stat(rt.corruptFiles("n1", 1)[0]); err != nil || info.Size() == 0 {
			rt.t.Fatalf("got %v and error %v, want the corrupt file", info, err)
		}

		rt.StartNode("n3")
		rt.awaitRepair(1, 1, "n1")
	})
}

// 'check disk' starts a node's check over if the connection breaks, and lists each replica once.
func TestCheckDiskSurvivesLostConnection(t *testing.T) {
	var hook fileHook
	withRepairTest(t, Config{ConfigureNode: hook.install}, func(rt *repairTest) {
		var attempts atomic.Int32
		hook.set(func(path string) {
			if strings.Contains(path, "sync-probe") && attempts.Add(1) == 1 {
				time.Sleep(100 * time.Millisecond)
				rt.Net.ResetConns("n1", "app")
			}
		})

		checks, err := rt.client.Admin().CheckDisk(timeoutContext(rt.t, time.Minute))
		noError(rt.t, err)
		if got := checks[0]; !got.OK() || len(got.Replicas) != 3 || attempts.Load() != 2 {
			rt.t.Errorf("got %+v after %d attempts, want 3 intact replicas after 2", got, attempts.Load())
		}
	})
}
