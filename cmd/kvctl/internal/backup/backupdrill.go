package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// A drill proves that a backup is usable by restoring it. Unless the user provides an empty cluster, the drill starts a
// single kvd node as a subprocess. That node holds the decrypted backup on a host that may have other users, so:
//
//   - Its directory belongs to a helper process, which deletes it even if kvctl is killed (see createDrillDir).
//   - It gets a new cluster key, so that no other node can join it.
//   - Authentication is enabled before the first key is restored, and only this process knows the token.

const (
	// drillStartTimeout bounds the start of the drill's temporary cluster.
	drillStartTimeout = time.Minute
	// drillStopTimeout is how long its node may take to stop after SIGTERM.
	drillStopTimeout = 10 * time.Second
)

func newBackupDrill(a *cli.App, b *backupFlags) *cobra.Command {
	f := &restoreFlags{backupFlags: b, keysOnly: true}
	var targetContext string
	cmd := b.addClusterFlag(&cobra.Command{
		Use:     "drill DIR",
		Aliases: []string{"test"},
		Short:   "Test a backup by restoring it into a temporary cluster",
		Long: "Test that a backup can be restored. The drill verifies the backup against the hashes recorded by the source cluster,\n" +
			"restores it into a temporary local node, compares the restored keys with the backup, removes the node, and reports\n" +
			"the restore time. Like 'kvctl backup restore', it restores TTLs. It skips expired keys and keys that belong to a\n" +
			"session, and reports their number. It requires enough disk space for the data, and the kvd binary next to kvctl or\n" +
			"in PATH.\n\n" +
			"With --in, the drill uses a dedicated empty cluster instead of a temporary node, and deletes the restored keys\n" +
			"afterward. Subsequent revisions in that cluster will be higher than any in the backup. It must require authentication\n" +
			"if the backed-up cluster does.\n\n" +
			"If the source cluster is reachable at --endpoints, its nodes export the time since the last drill as a metric. Run a\n" +
			"drill weekly to confirm that your backups are usable.",
		Example: "  kvctl backup drill /backups/kvd\n  kvctl backup drill s3://backups/kvd --in spare",
		Args:    cli.UsageArgs(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return runDrill(a, cmd, f, args[0], targetContext)
		},
	})

	cmd.Flags().Uint64Var(&f.revision, "revision", 0, "restore the backup at revision `R` (see 'kvctl backup list')")
	cmd.Flags().Var(&f.asOf, "as-of", "restore to this `TIME`: "+cli.PointFormats+"; with --revision, start from that backup")
	cmd.Flags().StringVar(&targetContext, "in", "",
		"restore into the empty cluster specified by this `context` instead of a temporary node (see 'kvctl context')")
	return cmd
}

// runDrill selects and verifies a backup, and restores it into targetContext, or into a temporary cluster if that is empty.
func runDrill(a *cli.App, cmd *cobra.Command, f *restoreFlags, location, targetContext string) error {
	source, backups, err := f.listBackups(cmd.Context(), location)
	wantsLatest := f.revision == 0 && !f.asOf.IsSet()
	latestUnknown := wantsLatest && err != nil
	if len(backups) == 0 || latestUnknown {
		return suggestOlderBackup(backups, err)
	}
	// Earlier histories predate a restore or 'kvctl recover'.
	newestCluster := backups[len(backups)-1].Cluster
	manifest, err := chooseBackup(backups, f.revision, cmp.Or(f.cluster, newestCluster))
	if err != nil {
		return err
	}

	manifest, opts, err := f.planRestore(cmd.Context(), source, manifest)
	if err != nil {
		return err
	}
	// If this process is killed, 'kvctl backup restore' can finish the restore with any --as-of.
	opts.RevisionIsDefault = true

	if err := source.VerifyBase(cmd.Context(), manifest, nil /* progress */); err != nil {
		return err
	}
	if err := verifyLaterRecords(cmd.Context(), source, manifest, opts, wantsLatest); err != nil {
		return err
	}

	restore := func(ctx context.Context, c *client.Client, onGrant func(uint64)) (archive.RestoreResult, error) {
		if err := source.CheckProtection(ctx, c, manifest, opts); err != nil {
			return archive.RestoreResult{}, err
		}
		opts.OnGrant = onGrant
		return restoreCluster(ctx, a, c, source, manifest, opts)
	}
	if targetContext != "" {
		err = withEmptyCluster(cmd.Context(), a, targetContext, manifest.Cluster, restore)
	} else {
		err = withTemporaryCluster(cmd.Context(), a, restore)
	}
	if err != nil {
		return err
	}

	reportDrill(a, cmd, manifest, archive.GlobalName(location))
	return nil
}

// restoreFunc restores a backup into an empty cluster.
type restoreFunc func(ctx context.Context, c *client.Client, onGrant func(lease uint64)) (archive.RestoreResult, error)

// verifyLaterRecords reads the TTLs and users as of the restore point, before the drill touches a cluster. The drill does not
// restore the users, who would gain access to that cluster.
func verifyLaterRecords(
	ctx context.Context, source *archive.Archive, m *archive.Manifest, opts archive.RestoreOptions, wantsLatest bool,
) error {
	if _, err := source.Leases(ctx, m, opts.Segments); err != nil {
		return err
	}

	asOf := max(opts.Revision, m.Revision)
	if wantsLatest {
		asOf = 0
	}
	_, _, err := source.UsersAndRolesAt(ctx, m.Cluster, asOf)
	return err
}

// findKvd looks for the kvd binary next to kvctl, and then in PATH.
func findKvd() (string, error) {
	name := "kvd"
	if runtime.GOOS == "windows" {
		name += ".exe"
	}

	if self, err := os.Executable(); err == nil {
		if sibling, err := exec.LookPath(filepath.Join(filepath.Dir(self), name)); err == nil {
			return sibling, nil
		}
	}

	path, err := exec.LookPath(name)
	if err != nil {
		return "", errors.New("kvd not found next to kvctl or in PATH: install it on this host")
	}
	return path, nil
}

// withTemporaryCluster runs restore with a client of a new cluster on this host, and deletes the cluster afterwards.
func withTemporaryCluster(ctx context.Context, a *cli.App, restore restoreFunc) (err error) {
	binary, err := findKvd()
	if err != nil {
		return err
	}
	dir, socket, remove, err := createDrillDir(a)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, remove()) }()

	addrs, err := freePorts(3)
	if err != nil {
		return err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()

	// Without a cluster key, any node on this host could join and read the backup.
	key, certificate, err := ca.NewClusterKey()
	if err != nil {
		return err
	}
	keyFile := filepath.Join(dir, "cluster.key")
	caFile := filepath.Join(dir, "cluster.crt")
	if err := errors.Join(os.WriteFile(keyFile, key, 0o600), os.WriteFile(caFile, certificate, 0o600)); err != nil {
		return err
	}

	node := exec.Command(binary, "start", //nolint:gosec,noctx // stopped below
		"--name", "drill",
		"--data-dir", filepath.Join(dir, "data"),
		"--admin-socket", socket,
		"--cluster-key-file", keyFile,
		"--listen-client", addrs[0],
		"--listen-peer", addrs[1],
		"--listen-http", addrs[2])
	// Drop the KVD_ variables, which configure kvd: with KVD_INITIAL_CLUSTER, the node would join another cluster.
	node.Env = a.SubprocessEnv("KVD_")
	node.Stdout, node.Stderr = log, log
	stop, err := startNode(node)
	if err != nil {
		return err
	}
	defer stop()

	c, err := connectExclusively(ctx, socket, addrs[0], caFile)
	if err != nil {
		output, _ := os.ReadFile(log.Name())
		return fmt.Errorf("the temporary node did not become ready: %w; last log line: %s", err, lastLine(output))
	}
	defer func() { _ = c.Close() }()

	_, err = restore(ctx, c, nil /* onGrant */)
	return err
}

// startNode starts a node that also exits if this process is killed. stop terminates it.
func startNode(node *exec.Cmd) (stop func(), err error) {
	node.SysProcAttr = cli.BackgroundAttributes()
	started := make(chan error)
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		runtime.LockOSThread() // Pdeathsig kills the node when the thread that started it ends
		defer runtime.UnlockOSThread()
		err := node.Start()
		started <- err
		if err == nil {
			_ = node.Wait() // the node is stopped by a signal, so its exit status is meaningless
		}
	}()

	if err := <-started; err != nil {
		return nil, err
	}

	return func() {
		if node.Process.Signal(syscall.SIGTERM) != nil { // the node has exited, or the platform lacks this signal
			_ = node.Process.Kill()
		}
		select {
		case <-exited:
		case <-time.After(drillStopTimeout):
			_ = node.Process.Kill()
			<-exited
		}
	}, nil
}

// connectExclusively returns a client with exclusive access to a new node, so that other users of this host cannot read
// the backup. It creates an administrator through the Unix socket, and then enables authentication.
func connectExclusively(ctx context.Context, socket, addr, caFile string) (*client.Client, error) {
	ctx, cancel := context.WithTimeout(ctx, drillStartTimeout)
	defer cancel()
	connect := func(endpoint, token string) (*client.Client, error) {
		return client.New(client.Config{
			Endpoints: []string{endpoint},
			TLSDir:    caFile,
			Timeout:   cli.DefaultTimeout,
			Token:     token,
			Logger:    slog.New(slog.DiscardHandler), // the drill reports its own failures
		})
	}

	anonymous, err := connect(addr, "" /* token */)
	if err != nil {
		return nil, err
	}
	defer func() { _ = anonymous.Close() }()
	if _, err := anonymous.Count(ctx); err != nil { // waits until the node has started
		return nil, err
	}

	local, err := connect("unix:"+socket, "" /* token */)
	if err != nil {
		return nil, err
	}
	defer func() { _ = local.Close() }()
	created, err := local.Admin().UpdateUser(ctx, client.UserChange{
		Name:     "drill",
		Create:   true,
		AddRoles: []string{"admin"},
		Token:    new(client.NewToken),
	})
	if err != nil {
		return nil, err
	}

	c, err := connect(addr, created.Token)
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
		l, err := net.Listen("tcp", "127.0.0.1:0") //nolint:noctx // the listener is short-lived
		if err != nil {
			return nil, err
		}
		defer l.Close() // held until return, so that the ports are distinct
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
