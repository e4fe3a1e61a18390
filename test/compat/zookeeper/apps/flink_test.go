package apps

import (
	"errors"
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// TestFlink: a job with two JobManagers in high-availability mode keeps completing checkpoints while each kvd node is killed, and
// after each JobManager is killed. Flink stores the pointers to its checkpoints in znodes. Whenever the job is restored, it
// continues from the last checkpoint that was reported as complete, or a later one.
func TestFlink(t *testing.T) {
	c := cluster.Start(t, cluster.Options{ZooKeeper: true})
	f := newFlink(t, c.ZooKeeperEndpoints())
	for _, addr := range f.addrs {
		f.startJobManager(addr)
	}
	f.startJVM("TaskManager", "org.apache.flink.runtime.taskexecutor.TaskManagerRunner")
	f.awaitCheckpoint()
	// The REST handler fails while the job is initializing, and this test polls it.
	f.checkNoErrorsLogged("CheckpointingStatisticsHandler")
	killEachNode(t, c, f.awaitCheckpoint, f.awaitCheckpoint)

	// One of the two is the leader when it is killed.
	failover := time.Now()
	f.kill(f.addrs[0])
	f.awaitCheckpoint()
	f.startJobManager(f.addrs[0])
	f.kill(f.addrs[1])
	f.awaitCheckpoint()
	if f.lastRestore.Before(failover) {
		t.Errorf("the job was last restored at %v, want a restore after the JobManagers were killed at %v", f.lastRestore, failover)
	}
	t.Logf("checkpoint %d is complete; the job was restored %d times", f.completed[len(f.completed)-1].id, f.restores)
}

// flink is a cluster in application mode. The name of a JobManager's process is the address of its REST API.
type flink struct {
	*application
	addrs     []string
	classPath string
	settings  []string // supplements testdata/config.yaml

	completed   []completedCheckpoint // ordered by report time
	lastRestore time.Time
	restores    int
}

type completedCheckpoint struct {
	id       int64
	reported time.Time
}

// newFlink compiles the job.
func newFlink(t *testing.T, zookeeper []string) *flink {
	t.Helper()
	jars, err := filepath.Glob(filepath.Join(installDir, "lib/python3.*/site-packages/pyflink/lib/flink-dist-*.jar"))
	if len(jars) == 0 {
		t.Fatalf("no Flink in %s: %v", installDir, err)
	}

	classes, dir := t.TempDir(), t.TempDir()
	f := &flink{
		application: newApplication(t),
		addrs:       loopback.Free(t, 2),
		classPath:   classes + ":" + filepath.Dir(jars[0]) + "/*",
		settings: []string{
			"-Dhigh-availability.zookeeper.quorum=" + strings.Join(zookeeper, ","),
			fmt.Sprintf("-Dhigh-availability.zookeeper.client.session-timeout=%dms", sessionTimeout.Milliseconds()),
			"-Dhigh-availability.storageDir=file://" + dir + "/ha", "-Dexecution.checkpointing.dir=file://" + dir + "/checkpoints",
		},
	}

	javac := exec.CommandContext(t.Context(), filepath.Join(installDir, "bin/javac"),
		"--release", "17", "-proc:none", "-cp", jars[0], "-d", classes, "testdata/CountingJob.java")
	if out, err := javac.CombinedOutput(); err != nil {
		t.Fatalf("javac: %v: %s", err, out)
	}
	return f
}

func (f *flink) startJVM(name, mainClass string, args ...string) {
	f.t.Helper()
	jvm := []string{
		"-Xmx256m", "--add-opens=java.base/java.util=ALL-UNNAMED", "--add-opens=java.base/java.lang=ALL-UNNAMED",
		"-Djava.io.tmpdir=" + f.t.TempDir(), "-Dlog4j.configurationFile=testdata/log4j2.properties",
		"-cp", f.classPath, mainClass, "--configDir", "testdata",
	}
	f.start(name, nil, filepath.Join(installDir, "bin/java"), slices.Concat(cheapJVM, jvm, f.settings, args)...)
}

func (f *flink) startJobManager(addr string) {
	f.t.Helper()
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		f.t.Fatal(err)
	}
	f.startJVM(addr, "org.apache.flink.container.entrypoint.StandaloneApplicationClusterEntryPoint", "--job-classname", "CountingJob",
		"-Drest.address="+host, "-Drest.bind-address="+host, "-Drest.port="+port)
}

// checkpointStatus has the latest checkpoints of a job. Times are Unix milliseconds.
type checkpointStatus struct {
	Completed *struct {
		ID        int64
		Triggered int64 `json:"trigger_timestamp"`
	}
	Restored *struct {
		ID       int64
		Restored int64 `json:"restore_timestamp"`
	}
}

// latestCheckpoints queries any JobManager that runs.
func (f *flink) latestCheckpoints() (checkpointStatus, error) {
	addr := f.addrs[slices.IndexFunc(f.addrs, func(addr string) bool { return f.running[addr] != nil })]
	var list struct{ Jobs []struct{ ID string } }
	if err := request(f.t.Context(), "http://"+addr+"/jobs", "", &list); err != nil {
		return checkpointStatus{}, err
	}
	if len(list.Jobs) != 1 {
		return checkpointStatus{}, fmt.Errorf("%d jobs, want 1", len(list.Jobs))
	}
	var res struct{ Latest checkpointStatus }
	err := request(f.t.Context(), "http://"+addr+"/jobs/"+list.Jobs[0].ID+"/checkpoints", "", &res)
	return res.Latest, err
}

// awaitCheckpoint waits until a checkpoint is complete that was triggered after the call.
func (f *flink) awaitCheckpoint() {
	f.t.Helper()
	since := time.Now()
	f.await("a checkpoint", func() error {
		latest, err := f.latestCheckpoints()
		if err != nil {
			return err
		}
		if r := latest.Restored; r != nil {
			f.checkRestore(r.ID, time.UnixMilli(r.Restored))
		}
		if latest.Completed == nil || time.UnixMilli(latest.Completed.Triggered).Before(since) {
			return errors.New("no new checkpoint is complete")
		}

		if n := len(f.completed); n > 0 && latest.Completed.ID <= f.completed[n-1].id {
			f.t.Errorf("checkpoint %d follows checkpoint %d", latest.Completed.ID, f.completed[n-1].id)
		}
		f.completed = append(f.completed, completedCheckpoint{latest.Completed.ID, time.Now()})
		return nil
	})
}

// checkRestore fails the test if the job was restored from an older checkpoint than one that had been reported by then.
func (f *flink) checkRestore(id int64, restoredAt time.Time) {
	f.t.Helper()
	if !restoredAt.After(f.lastRestore) {
		return
	}
	f.lastRestore = restoredAt
	f.restores++
	for _, c := range f.completed {
		if c.reported.Before(restoredAt) && c.id > id {
			f.t.Errorf("checkpoint %d is lost: the job was restored from checkpoint %d", c.id, id)
		}
	}
}
