package process

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestManyConnections: more clients connect than the node may have open files. It rejects some of them. It still serves
// the others and the operators, even when the log needs a new file.
func TestManyConnections(t *testing.T) {
	t.Parallel()
	began := time.Now()
	c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1})
	node := limitFiles(c.Command(0), 150)
	var log bytes.Buffer
	node.Stderr = &log
	if err := node.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = node.Process.Kill() }() // fails if it has ended

	writer := c.Client()
	ctx, cancel := context.WithTimeout(t.Context(), 2*startTimeout)
	defer cancel()
	if _, err := writer.Put(ctx, "k", nil); err != nil {
		t.Fatal(err)
	}

	const clients, enough = 300, 30
	getCtx, stopGets := context.WithTimeout(ctx, startTimeout)
	defer stopGets()
	var gets sync.WaitGroup
	var served atomic.Int64
	for range clients {
		cl := c.Client()
		gets.Go(func() {
			if _, err := cl.Get(getCtx, "k"); err == nil && served.Add(1) == enough {
				stopGets()
			}
		})
	}
	gets.Wait()
	if n := served.Load(); n < enough {
		t.Errorf("with a limit of 150 files, the node has served %d of %d clients", n, clients)
	}

	value := make([]byte, 1<<20)
	for range 80 { // a segment has 64 MiB
		if _, err := writer.Put(ctx, "k", value); err != nil {
			t.Fatal(err)
		}
	}
	if status, body := fetchPage(t, c.Node(0).HTTPAddr, "/readyz"); status != http.StatusOK {
		t.Errorf("/readyz: %d, %s", status, body)
	}

	if err := node.Process.Signal(syscall.SIGTERM); err != nil {
		t.Error(err)
	}
	if err := node.Wait(); err != nil {
		t.Errorf("after SIGTERM: %v", err)
	}
	maxLines := 1 + int(time.Since(began)/time.Minute) // one line per minute
	if n := strings.Count(log.String(), "rejecting connections"); n < 1 || n > maxLines {
		t.Errorf("the log has %d lines about refused connections, want from 1 to %d:\n%s", n, maxLines, log.String())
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
