package process

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestManyConnections: more clients connect than the node may have open files. It rejects some of them. It still serves
// the others and the operators, even when the log needs a new file.
func TestManyConnections(t *testing.T) {
	t.Parallel()
	began := time.Now()
	c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1})
	node := limitFiles(c.Command(0), 150)
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	node.Stderr = log
	if err := node.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = node.Process.Kill() }() // fails if it has ended

	// A client closes a connection that is silent for AttemptTimeout, as on a busy host. One of the others would then take
	// its place for good, because they all come from one host. TestConnectionsPerHost covers clients on other hosts.
	writer := c.Connect(client.Config{Timeout: cluster.WaitTimeout, AttemptTimeout: cluster.WaitTimeout})
	put := func(value []byte) {
		t.Helper()
		if _, err := writer.Put(t.Context(), "k", value); err != nil {
			t.Fatal(err)
		}
	}
	readLog := func() string {
		text, err := os.ReadFile(log.Name())
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	eventually(t, func() bool { return c.CheckReady(t.Context(), 0) == nil })
	put(nil)

	const clients, enough = 300, 30
	const rejecting = "rejecting connections"
	getCtx, stopGets := context.WithCancel(t.Context())
	var gets sync.WaitGroup
	defer gets.Wait()
	defer stopGets()
	var served atomic.Int64
	for range clients {
		cl := c.Client()
		gets.Go(func() {
			// A request also fails by itself if the client cannot connect for too long.
			for getCtx.Err() == nil {
				if _, err := cl.Get(getCtx, "k"); err == nil {
					served.Add(1)
					return
				}
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
	poll.Eventually(t, cluster.WaitTimeout, 10*time.Millisecond, func() error {
		if n := served.Load(); n < enough {
			return fmt.Errorf("with a limit of 150 files, the node has served %d of %d clients, want %d", n, clients, enough)
		}
		if !strings.Contains(readLog(), rejecting) {
			return errors.New("the node has logged no rejected connection")
		}
		return nil
	})
	stopGets()
	gets.Wait()

	value := make([]byte, 1<<20)
	for range 80 { // a segment has 64 MiB
		put(value)
	}
	if status, body := fetchPageWhenReady(t, c.Node(0).HTTPAddr, "/readyz"); status != http.StatusOK {
		t.Errorf("/readyz: %d, %s", status, body)
	}

	if err := node.Process.Signal(syscall.SIGTERM); err != nil {
		t.Error(err)
	}
	if err := node.Wait(); err != nil {
		t.Errorf("after SIGTERM: %v", err)
	}
	maxLines := 1 + int(time.Since(began)/time.Minute) // one line per minute
	if n := strings.Count(readLog(), rejecting); n > maxLines {
		t.Errorf("the log has %d lines about refused connections, want at most %d:\n%s", n, maxLines, readLog())
	}
}

// TestTooFewOpenFiles: if the limit of open files is too low for its shards, a node ends with advice.
func TestTooFewOpenFiles(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 60})
	wantExit(t, limitFiles(c.Command(0), 50), kvdStatusFailed, "50 open files", "ulimit -n")
}

// limitFiles changes a command so that its process may only have the given number of open files.
func limitFiles(cmd *exec.Cmd, limit int) *exec.Cmd {
	script := fmt.Sprintf(`ulimit -n %d && exec "$0" "$@"`, limit)
	cmd.Path, cmd.Args = "/bin/sh", append([]string{"sh", "-c", script}, cmd.Args...)
	return cmd
}
