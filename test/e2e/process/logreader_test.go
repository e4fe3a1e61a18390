package process

import (
	"context"
	"errors"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestLogWithoutReader: the process that reads the log of a node, such as journald, may end or hang. The node still serves,
// and stops gracefully.
func TestLogWithoutReader(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(reader, writer *os.File) error{
		"ended": func(reader, _ *os.File) error { return reader.Close() },
		"hangs": func(_, writer *os.File) error { return fillPipe(writer) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			reader, writer, err := os.Pipe()
			if err != nil {
				t.Fatal(err)
			}
			defer reader.Close()
			defer writer.Close()
			if err := prepare(reader, writer); err != nil {
				t.Fatal(err)
			}

			c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 1})
			cmd := c.Command(0)
			cmd.Stderr = writer
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			defer time.AfterFunc(2*cluster.WaitTimeout, func() { _ = cmd.Process.Kill() }).Stop()

			ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
			defer cancel()
			if _, err := c.Client().Put(ctx, "k", []byte("v")); err != nil {
				t.Errorf("put: %v", err)
			}

			if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
				t.Error(err)
			}
			if err := cmd.Wait(); err != nil {
				t.Errorf("after SIGTERM: %v", err)
			}
		})
	}
}

// fillPipe writes to a pipe until its buffer is full.
func fillPipe(pipe *os.File) error {
	if err := pipe.SetWriteDeadline(time.Now().Add(100 * time.Millisecond)); err != nil {
		return err
	}
	for {
		if _, err := pipe.Write(make([]byte, 4096)); errors.Is(err, os.ErrDeadlineExceeded) {
			return nil
		} else if err != nil {
			return err
		}
	}
}
