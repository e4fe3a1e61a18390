package backup

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// drillDirCommand is the name of the hidden command that createDrillDir runs.
const drillDirCommand = "drill-folder"

// maxSocketDir is the maximum path length of the directory that holds the admin socket. Unix socket paths are limited to
// about 100 bytes.
const maxSocketDir = 80

// createDrillDir creates a drill's data directory, and returns its path and a path for the node's admin socket. The
// directory may hold decrypted backup data, so it must be deleted even if this process is killed. A helper kvctl process
// therefore owns it, and deletes it when remove is called or this process exits.
func createDrillDir(a *cli.App) (dir, socket string, remove func() error, err error) {
	self, err := os.Executable()
	if err != nil {
		return "", "", nil, err
	}

	owner := exec.Command(self, "backup", drillDirCommand) //nolint:gosec,noctx // it ends with its stdin
	owner.Env = a.SubprocessEnv("KVD_")
	owner.Stderr = a.RawStderr
	in, err := owner.StdinPipe()
	if err != nil {
		return "", "", nil, err
	}
	out, err := owner.StdoutPipe()
	if err != nil {
		return "", "", nil, err
	}

	if err := owner.Start(); err != nil {
		return "", "", nil, err
	}
	remove = func() error { return errors.Join(in.Close(), owner.Wait()) }

	paths := bufio.NewReader(out)
	dir, err = paths.ReadString('\n')
	if err == nil {
		socket, err = paths.ReadString('\n')
	}
	if err != nil {
		return "", "", nil, errors.Join(fmt.Errorf("create a directory for the drill: %w", err), remove())
	}
	return strings.TrimSuffix(dir, "\n"), strings.TrimSuffix(socket, "\n"), remove, nil
}

// newDrillDir returns the hidden command that creates a directory, and deletes it when its stdin is closed.
func newDrillDir(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:    drillDirCommand,
		Short:  "Create a temporary directory and delete it when stdin closes",
		Hidden: true,
		Args:   cli.UsageArgs(cobra.NoArgs),
		RunE: func(*cobra.Command, []string) error {
			// SIGTERM and SIGHUP have no effect here either. They are meant for the drill, which then closes stdin.
			signal.Ignore(syscall.SIGINT, syscall.SIGQUIT)
			dir, err := os.MkdirTemp("", "kvd-drill-")
			if err != nil {
				return err
			}

			socketDir := dir
			if len(dir) > maxSocketDir {
				socketDir, err = os.MkdirTemp("/tmp", "kvd-drill-")
				if err != nil {
					return errors.Join(err, os.Remove(dir))
				}
			}
			remove := func() error { return errors.Join(os.RemoveAll(dir), os.RemoveAll(socketDir)) }

			fmt.Fprintf(a.Stdout, "%s\n%s\n", dir, filepath.Join(socketDir, "admin.sock"))
			if err := a.Stdout.Flush(); err != nil {
				return errors.Join(err, remove())
			}

			_, _ = io.Copy(io.Discard, cli.Underlying(a.Stdin)) // wait for EOF, even after a signal

			// Retry, because a killed node may briefly keep writing.
			deadline := time.Now().Add(drillStopTimeout)
			for {
				err = remove()
				if err == nil || time.Now().After(deadline) {
					return err
				}
				time.Sleep(cli.ExitCheckInterval)
			}
		},
	}
}
