package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/archive"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/secure/ca"
)

const (
	// drillStartTimeout bounds the start of the drill's temporary cluster.
	drillStartTimeout = time.Minute
	// drillStopTimeout is how long its node may take to stop after SIGTERM.
	drillStopTimeout = 10 * time.Second
)

func newBackupDrill(a *cli.App, b *backupFlags) *cobra.Command {
	f := &restoreFlags{backupFlags: b}
	var in string
	cmd := b.addClusterFlag(&cobra.Command{
		Use:     "drill DIR",
		Aliases: []string{"test"},
		Short:   "Test a backup by restoring it into a temporary cluster",
		Long: "Test that a backup can be restored. The drill verifies the backup against the hashes recorded by the source cluster,\n" +
			"restores it into a temporary local node, compares the restored keys with the backup, removes the node, and reports\n" +
			"the restore time. It requires enough disk space for the data, and the kvd binary next to kvctl or in PATH.\n\n" +
			"With --in, the drill uses a dedicated empty cluster instead of a temporary node, and deletes the restored keys\n" +
			"afterward. Subsequent revisions in that cluster will be higher than any in the backup.\n\n" +
			"If the source cluster is reachable at --endpoints, its nodes export the time since the last drill as a metric. Run a\n" +
			"drill weekly to confirm that your backups are usable.",
		Example: "  kvctl backup drill /backups/kvd\n  kvctl backup drill s3://backups/kvd --in spare",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			stored, all, err := f.listBackups(cmd.Context(), args[0])
			if len(all) == 0 || (err != nil && f.revision == 0 && f.asOf == "") {
				return suggestOlderBackup(all, err)
			}
			now := all[len(all)-1].Cluster // earlier histories are from before a restore or 'kvctl recover'
			m, err := chooseBackup(all, f.revision, cmp.Or(f.cluster, now))
			if err != nil {
				return err
			}
			// if this process is killed, 'kvctl backup restore' can finish the restore with any --as-of
			o := archive.RestoreOptions{WithLeased: true, RevisionIsDefault: true}
			if err := f.parseAsOf(); err != nil {
				return err
			}
			switch {
			case f.asOf != "":
				m, err = f.planAsOf(cmd.Context(), stored, m, &o)
				if err != nil {
					return err
				}
			case f.revision == 0:
				o.Segments, o.Revision, err = segmentsAfter(cmd.Context(), stored, m)
				if err != nil {
					return err
				}
			}
			if err := stored.VerifyBase(cmd.Context(), m, nil); err != nil {
				return err
			}
			restore := func(ctx context.Context, c *client.Client) error { return restoreCluster(ctx, a, c, stored, m, o) }
			if in != "" {
				err = withEmptyCluster(cmd.Context(), a, in, m.Cluster, restore)
			} else {
				err = withTemporaryCluster(cmd.Context(), a, restore)
			}
			if err != nil {
				return err
			}
			reportDrill(a, cmd, m, archive.GlobalName(args[0]))
			return nil
		},
	})
	cmd.Flags().Uint64Var(&f.revision, "revision", 0, "restore the backup at revision `R` (see 'kvctl backup list')")
	cmd.Flags().StringVar(&f.asOf, "as-of", "",
		"restore to this point in `time` (see 'kvctl backup restore' for formats); with --revision, start from that backup")
	cmd.Flags().StringVar(&in, "in", "", "restore into the empty cluster specified by this `context` instead of a temporary node (see 'kvctl context')")
	return cmd
}

// findKvd returns the path of kvd: the one in the directory of kvctl, or else the one in PATH.
func findKvd() (string, error) {
	name := "kvd"
	if runtime.GOOS == "windows" {
		name += ".exe"
	}
	if self, err := os.Executable(); err == nil {
		if beside, err := exec.LookPath(filepath.Join(filepath.Dir(self), name)); err == nil {
			return beside, nil
		}
	}
	path, err := exec.LookPath(name)
	if err != nil {
		return "", errors.New("kvd not found next to kvctl or in PATH: install it on this host")
	}
	return path, nil
}

// withTemporaryCluster runs do with a client of a new cluster on this machine, and deletes the cluster afterwards.
func withTemporaryCluster(ctx context.Context, a *cli.App, do func(context.Context, *client.Client) error) (err error) {
	program, err := findKvd()
	if err != nil {
		return err
	}
	dir, socket, remove, err := createDrillDir(a)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, remove()) }()
	ports, err := freePorts(3)
	if err != nil {
		return err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	key, certificate, err := ca.NewClusterKey() // without a cluster key, any node on this machine could join, and read the backup
	if err != nil {
		return err
	}
	keyFile, caFile := filepath.Join(dir, "cluster.key"), filepath.Join(dir, "cluster.crt")
	if err := errors.Join(os.WriteFile(keyFile, key, 0o600), os.WriteFile(caFile, certificate, 0o600)); err != nil {
		return err
	}
	node := exec.Command(program, "start", "--name", "drill", "--data-dir", filepath.Join(dir, "data"), //nolint:gosec,noctx // it is ended below
		"--admin-socket", socket, "--cluster-key-file", keyFile,
		"--listen-client", ports[0], "--listen-peer", ports[1], "--listen-http", ports[2])
	node.Env = a.SubprocessEnv("KVD_") // drop KVD_ variables, which are settings of kvd: with KVD_INITIAL_CLUSTER the node would join another cluster
	node.Stdout, node.Stderr = log, log
	stop, err := startNode(node)
	if err != nil {
		return err
	}
	defer stop()
	c, err := connectExclusively(ctx, socket, ports[0], caFile)
	if err != nil {
		said, _ := os.ReadFile(log.Name())
		return fmt.Errorf("the temporary node did not become ready: %w; last log line: %s", err, lastLine(said))
	}
	defer func() { _ = c.Close() }()
	return do(ctx, c)
}

// startNode starts a node that also ends if this process is killed. stop ends it.
func startNode(node *exec.Cmd) (stop func(), err error) {
	cli.NewProcessTree(node, true)
	started, ended := make(chan error), make(chan struct{})
	go func() {
		defer close(ended)
		runtime.LockOSThread() // Pdeathsig kills the node when the thread that started it ends
		defer runtime.UnlockOSThread()
		err := node.Start()
		started <- err
		if err == nil {
			_ = node.Wait() // it is ended by a signal, so its exit status says nothing
		}
	}()
	if err := <-started; err != nil {
		return nil, err
	}
	return func() {
		if node.Process.Signal(syscall.SIGTERM) != nil { // it has ended, or this system has no such signal
			_ = node.Process.Kill()
		}
		select {
		case <-ended:
		case <-time.After(drillStopTimeout):
			_ = node.Process.Kill()
			<-ended
		}
	}, nil
}

// connectExclusively returns a client of a new node that nobody else can use, so that other users of this machine cannot
// read the backup. It creates an administrator through the Unix socket, and then turns rights on.
func connectExclusively(ctx context.Context, socket, port, caFile string) (*client.Client, error) {
	ctx, cancel := context.WithTimeout(ctx, drillStartTimeout)
	defer cancel()
	connect := func(endpoint, token string) (*client.Client, error) {
		return client.New(client.Config{Endpoints: []string{endpoint}, TLSDir: caFile, Timeout: cli.DefaultTimeout, Token: token})
	}
	first, err := connect(port, "")
	if err != nil {
		return nil, err
	}
	defer func() { _ = first.Close() }()
	if _, err := first.Count(ctx); err != nil { // waits until the node has started
		return nil, err
	}
	local, err := connect("unix:"+socket, "")
	if err != nil {
		return nil, err
	}
	defer func() { _ = local.Close() }()
	made, err := local.Admin().UpdateUser(ctx, client.UserChange{Name: "drill", Create: true, AddRoles: []string{"admin"}, Token: new(client.NewToken)})
	if err != nil {
		return nil, err
	}
	c, err := connect(port, made.Token)
	if err != nil {
		return nil, err
	}
	if _, err := c.Admin().SetAccessMode(ctx, client.AccessOn); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// freePorts returns n loopback addresses with ports that are free now.
func freePorts(n int) (addrs []string, err error) {
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0") //nolint:noctx // it is closed at once
		if err != nil {
			return nil, err
		}
		defer l.Close()
		addrs = append(addrs, l.Addr().String())
	}
	return addrs, nil
}

func lastLine(text []byte) string {
	last := ""
	for line := range bytes.Lines(text) {
		last = string(bytes.TrimSpace(line))
	}
	return last
}
