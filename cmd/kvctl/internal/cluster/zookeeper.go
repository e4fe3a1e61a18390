package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/textfile"
	"github.com/kvd-io/kvd/proto/secure"
)

func newZooKeeper(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "zookeeper",
		Short: "Copy trees of ZooKeeper to kvd and back",
		Long:  "Nodes started with 'kvd start --listen-zookeeper HOST:PORT' serve clients of ZooKeeper: see docs/compatibility/zookeeper.md.",
	}
	cli.AddCommands(cmd, newZooKeeperCopy(a))
	return cmd
}

func newZooKeeperCopy(a *cli.App) *cobra.Command {
	var fromLogins, toLogins string
	var maxReplay uint32
	cmd := &cobra.Command{
		Use:   "copy FROM TO",
		Short: "Copy a tree from ZooKeeper to kvd, or back",
		Long: "copy copies all znodes with their data, ACLs, versions and sequence counters. FROM and TO are ZooKeeper connect strings:\n" +
			"HOST:PORT,HOST:PORT/PATH. With a PATH, only the tree below it is copied. One of them is usually a port of kvd.\n\n" +
			"Stop the programs that write to the tree first. Ephemeral znodes are skipped and counted, because they belong to sessions.\n" +
			"Containers and znodes with a TTL become ordinary ones, because clients cannot tell the difference. Existing znodes are\n" +
			"overwritten, and none are deleted. After an interrupt, run the same command again.\n\n" +
			"kvd sets the versions and the sequence counter of a znode in one write. ZooKeeper needs one write for each step, up to\n" +
			"--max-replay. The output lists what was not preserved, and the command fails if a version or sequence counter is too low.\n\n" +
			"An address that begins with tls: is reached by TLS, with the CA or the client certificate of --ca or --tls-dir.",
		Example: "  kvctl zookeeper copy zk1:2181,zk2:2181 10.0.0.1:2181\n  kvctl zookeeper copy 10.0.0.1:2181/app zk1:2181/app --to-logins admin.txt",
		Args:    cli.UsageArgs(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx := cmd.Context()
			if a.Timeout > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, a.Timeout)
				defer cancel()
			}
			from, err := openTree(ctx, a, args[0], fromLogins)
			if err != nil {
				return err
			}
			defer from.Close()
			to, err := openTree(ctx, a, args[1], toLogins)
			if err != nil {
				return err
			}
			defer to.Close()
			c := newTreeCopy(from, to, maxReplay)
			bar := cli.NewProgressBar(a.Stderr, "copying")
			err = c.run(ctx, func() { bar.Show(-1, fmt.Sprintf("%d znodes", c.copiedZnodes())) })
			bar.Clear()
			err = cmp.Or(ctx.Err(), err)
			if err != nil && c.result.Znodes > 0 {
				err = fmt.Errorf("%d znodes were copied; to continue, run the same command again: %w", c.result.Znodes, err)
			}
			if err != nil {
				return err
			}
			return printCopyResult(a, c.result)
		},
	}
	cmd.Flags().StringVar(&fromLogins, "from-logins", "", "`file` with logins for FROM, one USER:PASSWORD per line")
	cmd.Flags().StringVar(&toLogins, "to-logins", "", "`file` with logins for TO; for kvd, the password is a token")
	cmd.Flags().Uint32Var(&maxReplay, "max-replay", defaultMaxReplay, "maximum `number` of steps by which to raise one version or sequence counter in ZooKeeper")
	return cmd
}

// printCopyResult prints the result of a copy. It returns errCountersTooLow if applications should not use the copy.
func printCopyResult(a *cli.App, r copyResult) error {
	var text strings.Builder
	fmt.Fprintf(&text, "copied %d znodes", r.Znodes)
	if r.Ephemeral > 0 {
		fmt.Fprintf(&text, "; skipped %d that are ephemeral", r.Ephemeral)
	}
	aclVersions := 0 // in ZooKeeper, nearly every znode with an ACL has a different one
	for _, m := range r.NotPreserved {
		if m.Counter == counterACLVersion {
			aclVersions++
			continue
		}
		fmt.Fprintf(&text, "\nnot preserved: %s of %s is %d instead of %d", m.Counter, cli.OneLine(m.Path), m.Copy, m.Source)
	}
	if aclVersions > 0 {
		fmt.Fprintf(&text, "\nnot preserved: ACL versions of %d znodes", aclVersions)
	}
	err := a.PrintRow(r, []string{"ZNODES", "EPHEMERAL", "NOT PRESERVED"}, []any{r.Znodes, r.Ephemeral, len(r.NotPreserved)}, text.String())
	if err == nil && slices.ContainsFunc(r.NotPreserved, counterMismatch.allowsReuse) {
		return errCountersTooLow
	}
	return err
}

// zkTree is a tree in ZooKeeper, or in kvd.
type zkTree struct {
	*zk.Conn
	root     string // "" is the whole tree
	loggedIn bool
	close    func()
}

func (t *zkTree) Close() { t.close() }

// openTree connects to the servers of an address, until ctx ends. logins is a file, or empty.
func openTree(ctx context.Context, a *cli.App, address, logins string) (*zkTree, error) {
	const sessionTimeout = 30 * time.Second
	servers, root, _ := strings.Cut(address, "/")
	t := &zkTree{root: strings.TrimSuffix("/"+root, "/")}
	dial := net.DialTimeout
	closeTLS := func() {}
	if plain, withTLS := strings.CutPrefix(servers, "tls:"); withTLS {
		certificates, err := secure.Open(secure.Config{Read: secure.DirReader(a.TLSDir + a.CA)})
		if err != nil {
			return nil, &cli.TargetError{Err: err}
		}
		servers, closeTLS = plain, certificates.Close
		dial = func(network, addr string, timeout time.Duration) (net.Conn, error) {
			host, _, _ := net.SplitHostPort(addr) // the library has added a port if there was none
			cfg := certificates.ConfigToServer(host)
			cfg.NextProtos = nil
			return (&tls.Dialer{NetDialer: &net.Dialer{Timeout: timeout}, Config: cfg}).DialContext(ctx, network, addr)
		}
	}
	var err error
	t.Conn, _, err = zk.Connect(strings.Split(servers, ","), sessionTimeout, zk.WithDialer(dial), zk.WithLogger(noZooKeeperLog{}))
	if err != nil {
		closeTLS()
		return nil, &cli.UsageError{Err: err}
	}
	stop := context.AfterFunc(ctx, t.Conn.Close) // ends the calls, which have no context
	t.close = func() {
		if stop() {
			t.Conn.Close()
		}
		closeTLS()
	}
	if err := t.logIn(logins); err != nil {
		t.Close()
		return nil, err
	}
	if _, _, err := t.Exists(rootedPath(t, "")); err != nil {
		t.Close()
		return nil, fmt.Errorf("connect to %s: %w", address, cmp.Or(ctx.Err(), err))
	}
	return t, nil
}

func (t *zkTree) logIn(file string) error {
	if file == "" {
		return nil
	}
	logins, err := readLogins(file)
	if err != nil {
		return &cli.UsageError{Err: err}
	}
	for _, login := range logins {
		t.loggedIn = true
		if err := t.AddAuth("digest", []byte(login)); err != nil {
			user, _, _ := strings.Cut(login, ":")
			return fmt.Errorf("log in as %q: %w", user, err)
		}
	}
	return nil
}

// maxLoginsFileBytes bounds a file with logins.
const maxLoginsFileBytes = 1 << 20

// readLogins returns the lines of a file that are not blank, whichever line ends and byte-order mark it has.
func readLogins(file string) ([]string, error) {
	data, err := textfile.ReadText(file, maxLoginsFileBytes)
	if err != nil {
		return nil, err
	}
	var logins []string
	for line := range strings.Lines(strings.ReplaceAll(string(data), "\r", "\n")) {
		if login := strings.TrimSpace(line); login != "" {
			logins = append(logins, login)
		}
	}
	if len(logins) == 0 {
		return nil, errors.New(file + " has no logins")
	}
	return logins, nil
}

// noZooKeeperLog discards the library's messages: calls return errors.
type noZooKeeperLog struct{}

func (noZooKeeperLog) Printf(string, ...any) {}
