package versitygw

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/s3"
	"github.com/kvd-io/kvd/internal/archive/storetest"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// waitLimit is how long a test waits for an expected event. It leaves time for a busy host.
const waitLimit = 3 * time.Minute

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

// server is a versitygw process that stores its objects in dir.
type server struct {
	t             *testing.T
	program, addr string
	dir           string
	process       *exec.Cmd
}

// start builds versitygw, starts it with an empty bucket, and sets the environment variables that s3.Open reads.
func start(t *testing.T) (*server, archive.Store) {
	t.Helper()
	dir := t.TempDir()
	s := &server{t: t, program: filepath.Join(dir, "versitygw"), dir: dir}
	build := exec.CommandContext(t.Context(), "go", "build", "-o", s.program, "github.com/versity/versitygw/cmd/versitygw")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", build, err, out)
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s.addr = l.Addr().String()
	if err := errors.Join(l.Close(), os.MkdirAll(filepath.Join(dir, "objects", "backups"), 0o700), os.Mkdir(filepath.Join(dir, "properties"), 0o700)); err != nil {
		t.Fatal(err)
	}

	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": "http://" + s.addr, "AWS_ENDPOINT_URL_S3": "", "AWS_ACCESS_KEY_ID": "identity",
		"AWS_SECRET_ACCESS_KEY": "a-long-secret", "AWS_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true",
		"AWS_PROFILE": "", "AWS_DEFAULT_PROFILE": "", "AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
	} {
		t.Setenv(name, value)
	}

	s.startProcess()
	t.Cleanup(s.kill)
	store, err := s3.Open("s3://backups/kvd")
	if err != nil {
		t.Fatal(err)
	}
	return s, store
}

// startProcess starts the server process, and waits until it accepts connections.
func (s *server) startProcess() {
	s.t.Helper()
	s.process = exec.Command(s.program, "--port", s.addr, "--access", "identity", "--secret", "a-long-secret", "--quiet",
		"posix", "--sidecar", filepath.Join(s.dir, "properties"), filepath.Join(s.dir, "objects"))
	s.process.Stdout, s.process.Stderr = s.t.Output(), s.t.Output()
	if err := s.process.Start(); err != nil {
		s.t.Fatal(err)
	}
	for began := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		c, err := net.Dial("tcp", s.addr)
		if err == nil {
			c.Close()
			return
		}
		if time.Since(began) > waitLimit {
			s.t.Fatal(err)
		}
	}
}

func (s *server) kill() {
	_ = s.process.Process.Kill()
	_ = s.process.Wait() // it always fails, because the process was killed
}

func TestStore(t *testing.T) {
	_, store := start(t)
	storetest.Run(t, store)
}

// TestBackup: the changes of a cluster are backed up to the bucket continuously, although the server is killed once.
// The backup can be restored into another cluster, and old backups can be deleted.
func TestBackup(t *testing.T) {
	s, store := start(t)
	stored := archive.New(store)
	ctx, cancel := context.WithTimeout(t.Context(), 2*waitLimit)
	defer cancel()
	source := startCluster(t)

	write := func(name string) (revision uint64) {
		t.Helper()
		for i := range 300 {
			res, err := source.Put(ctx, fmt.Sprintf("%s/%d", name, i), []byte(strings.Repeat(name, 1000)))
			if err != nil {
				t.Fatal(err)
			}
			revision = res.Revision
		}
		return revision
	}
	write("before")

	complete := make(chan uint64, 1000)
	followCtx, stop := context.WithCancel(ctx)
	followErr := make(chan error, 1)
	go func() {
		followErr <- stored.Follow(followCtx, source, archive.FollowOptions{
			StoreEvery: time.Second,
			Stored:     func(to uint64) { complete <- to },
			Report:     func(text string) { t.Log(text) },
		})
	}()

	await := func(revision uint64) {
		t.Helper()
		for {
			select {
			case to := <-complete:
				if to >= revision {
					return
				}
			case <-ctx.Done():
				t.Fatal("the changes were not stored in time")
			}
		}
	}

	await(write("following"))
	s.kill()
	last := write("outage")
	s.startProcess()
	await(last)
	stop()
	if err := <-followErr; !errors.Is(err, context.Canceled) {
		t.Errorf("Follow returned %v", err)
	}

	m, err := stored.Create(ctx, archive.NewClusterSource(source), archive.CreateOptions{})
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(stored.VerifyBase(ctx, m, nil), stored.VerifySegments(ctx, m.Cluster)); err != nil {
		t.Error(err)
	}

	first, changes, err := stored.PlanRestore(ctx, m.Cluster, last)
	if err != nil || len(changes) == 0 {
		t.Fatalf("%d changes, %v", len(changes), err)
	}
	restored := startCluster(t)
	if _, err := stored.Restore(ctx, restored, first, archive.RestoreOptions{Revision: last, Segments: changes}); err != nil {
		t.Fatal(err)
	}
	if want, got := keys(ctx, t, source), keys(ctx, t, restored); !slices.Equal(want, got) || len(got) != 900 {
		t.Errorf("the restored cluster has %d keys, the source has %d", len(got), len(want))
	}

	if err := stored.Prune(ctx, m.Cluster, time.Nanosecond); err != nil {
		t.Fatal(err)
	}
	if left, err := stored.BaseBackups(ctx, m.Cluster); err != nil || len(left) != 1 || left[0].Revision != m.Revision {
		t.Errorf("after pruning: %v, %v", left, err)
	}
}

// startCluster starts a cluster with one node, and returns a client.
func startCluster(t *testing.T) *client.Client {
	t.Helper()
	return cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2}).Client()
}

// keys returns all keys, each with its revision and the length of its value.
func keys(ctx context.Context, t *testing.T, cl *client.Client) (entries []string) {
	t.Helper()
	for kv, err := range cl.Range(ctx, client.IncludeReserved()) {
		if err != nil {
			t.Fatal(err)
		}
		entries = append(entries, fmt.Sprint(kv.Key, " ", kv.ModRevision, " ", len(kv.Value)))
	}
	return entries
}
