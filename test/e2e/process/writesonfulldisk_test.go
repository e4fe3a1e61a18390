package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// mountSmallDisk mounts an empty file system of the given size, and returns its directory.
func mountSmallDisk(t *testing.T, mebibytes int) string {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("mounts a small file system, which works only on Linux")
	}
	dir := t.TempDir()
	out, err := exec.CommandContext(t.Context(), "mount", "-t", "tmpfs", "-o", fmt.Sprintf("size=%dm", mebibytes), "tmpfs", dir).CombinedOutput()
	if err != nil {
		t.Skipf("cannot mount a small file system: %v: %s", err, bytes.TrimSpace(out))
	}
	t.Cleanup(func() {
		if out, err := exec.CommandContext(context.WithoutCancel(t.Context()), "umount", "-l", dir).CombinedOutput(); err != nil {
			t.Errorf("umount: %v: %s", err, out)
		}
	})
	return dir
}

// startOnSmallDisks starts a cluster whose nodes have a disk of 100 MiB each. It also returns the directories of the disks.
func startOnSmallDisks(t *testing.T, nodes int) (*cluster.Cluster, []string) {
	t.Helper()
	disks := make([]string, nodes)
	for i := range disks {
		disks[i] = mountSmallDisk(t, 100)
	}
	c := cluster.New(t, cluster.Options{Nodes: nodes, Shards: 1})
	for i, disk := range disks {
		c.StartNode(i, "--data-dir", filepath.Join(disk, "data"))
	}
	c.WaitHealthy(cluster.WaitTimeout)
	return c, disks
}

// halfMebibyte is a value of 512 KiB, so that few puts fill a small disk.
var halfMebibyte = bytes.Repeat([]byte("0123456789abcdef"), 32<<10)

// fillDisks puts keys until the cluster rejects them because of full disks, and returns how many it has accepted. Any
// other error fails the test, unless `ended` reports that the node has exited.
func fillDisks(t *testing.T, cl *client.Client, ended func() bool) int {
	t.Helper()
	for i := 0; ; i++ {
		err := putSettled(t, cl, fmt.Sprintf("k%04d", i))
		if err == nil {
			continue
		}
		if ended() {
			t.Logf("put %d: the node has ended: %v", i, err)
			return i
		}
		if !errors.Is(err, client.ErrOverloaded) || errors.Is(err, client.ErrOutcomeUnknown) || !strings.Contains(err.Error(), "disk is nearly full: node n") {
			t.Fatalf("put %d on a full disk: %v", i, err)
		}
		t.Logf("put %d: %v", i, err)
		return i
	}
}

// putTimeout is how long a put waits for free disk space. Checkpoints can free some within seconds.
const putTimeout = 10 * time.Second

// putSettled puts a key. If the cluster still rejects the put after putTimeout, putSettled returns the error. If the
// outcome is unknown, because an attempt was in flight, it checks whether the attempt was executed. If not, it retries.
// It also retries if the time has run out without a rejection, as on a busy host.
func putSettled(t *testing.T, cl *client.Client, key string) error {
	t.Helper()
	for end := time.Now().Add(cluster.WaitTimeout); ; {
		ctx, cancel := context.WithTimeout(t.Context(), putTimeout)
		_, err := cl.Put(ctx, key, halfMebibyte)
		cancel()
		if time.Now().After(end) {
			return err
		}

		if unknown, ok := errors.AsType[*client.OutcomeUnknownError](err); ok {
			settled, settleErr := unknown.Settle(t.Context())
			if settleErr != nil || settled.Executed {
				return errors.Join(settleErr, settled.Err)
			}
			continue
		}
		if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, client.ErrOverloaded) {
			return err
		}
	}
}

// mustPut puts a key, and waits for free disk space if necessary.
func mustPut(t *testing.T, cl *client.Client) {
	t.Helper()
	if _, err := cl.Put(t.Context(), "again", halfMebibyte); err != nil {
		t.Fatalf("put: %v", err)
	}
}

// awaitFullDiskHealth waits until the cluster reports that it is available, but unhealthy because of full disks. On a busy
// host, a node may miss a health check.
func awaitFullDiskHealth(t *testing.T, cl *client.Client) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		h, err := cl.Admin().Health(t.Context())
		if err != nil {
			return err
		}
		if !strings.Contains(fmt.Sprint(h.Problems), "nearly full") {
			fillDisks(t, cl, func() bool { return false }) // a checkpoint may have freed space in the meantime
		} else if h.Serving && !h.Healthy {
			return nil
		}
		return fmt.Errorf("health on full disks: %+v", h)
	})
}

// awaitReadyOnFullDisks waits until the nodes are ready, because a full disk only prevents puts. The exception is a minority
// that fell behind on a busy host, and has no space for the snapshot that it needs: see TestOneSmallDisk in test/integration/sim.
// There, onFullDisks requires every node to stay ready.
func awaitReadyOnFullDisks(t *testing.T, c *cluster.Cluster, nodes int) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 100*time.Millisecond, func() error {
		lagging := 0
		for i := range nodes {
			err := c.CheckReady(t.Context(), i)
			if err == nil {
				continue
			}
			lagging++
			if lagging > nodes/2 || !strings.Contains(err.Error(), "has no space for") {
				return err
			}
		}
		return nil
	})
}

// TestFullDisk: a cluster with full disks rejects puts, and serves everything else. After keys were deleted, it accepts
// puts again. This works repeatedly, without an operator.
//
// This test and the next one take longest, so they have to start first. Package testing starts parallel tests in the reverse
// order of their files.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	testFullDisk(t, 3)
}

// TestFullDiskOfOneNode is TestFullDisk for a single node. It is no subtest, because parallel subtests start last.
func TestFullDiskOfOneNode(t *testing.T) {
	t.Parallel()
	testFullDisk(t, 1)
}

func testFullDisk(t *testing.T, nodes int) {
	c, _ := startOnSmallDisks(t, nodes)
	cl := c.Client()
	for range 2 {
		if n := fillDisks(t, cl, func() bool { return false }); n < 20 {
			t.Fatalf("disks of 100 MiB are full after %d values of 512 KiB", n)
		}
		awaitFullDiskHealth(t, cl)
		awaitReadyOnFullDisks(t, c, nodes)

		if _, err := cl.DeletePrefix(t.Context(), "k"); err != nil {
			t.Fatalf("delete on full disks: %v", err)
		}
		mustPut(t, cl)
	}

	c.WaitHealthy(cluster.WaitTimeout)
	for i := range nodes {
		if ended, err := c.Exited(i); ended {
			t.Errorf("node %d has ended: %v:\n%s", i, err, c.Log(i))
		}
	}
	checkDisk(t, cl)
}

// TestDiskFilledByOthers: if other files fill its disk, a node rejects puts, or exits. When there is space again, it has
// all
// acknowledged writes, and accepts new ones.
func TestDiskFilledByOthers(t *testing.T) {
	t.Parallel()
	c, disks := startOnSmallDisks(t, 1)
	cl := c.Client()
	mustPut(t, cl)

	ballast, err := os.Create(filepath.Join(disks[0], "ballast"))
	if err != nil {
		t.Fatal(err)
	}
	defer ballast.Close()
	if _, err := io.Copy(ballast, zeroReader{}); err == nil {
		t.Fatal("the disk is not full")
	}

	ended := func() bool {
		if c.Running(0) {
			_, _ = c.Exited(0) // updates Running
		}
		return !c.Running(0)
	}
	acked := fillDisks(t, cl, ended)

	if err := errors.Join(ballast.Truncate(0), ballast.Close()); err != nil {
		t.Fatal(err)
	}
	if ended() {
		c.StartNode(0, "--data-dir", filepath.Join(disks[0], "data"))
	}

	mustPut(t, cl)
	for i := range acked {
		if kv, err := cl.Get(t.Context(), fmt.Sprintf("k%04d", i)); err != nil || !bytes.Equal(kv.Value, halfMebibyte) {
			t.Fatalf("key %d of %d acknowledged: %d bytes, %v", i, acked, len(kv.Value), err)
		}
	}
	checkDisk(t, cl)
}

// zeroReader is an io.Reader that never ends.
type zeroReader struct{}

func (zeroReader) Read(p []byte) (int, error) {
	clear(p)
	return len(p), nil
}
