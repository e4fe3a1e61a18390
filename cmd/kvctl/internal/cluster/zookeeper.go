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

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/textfile"
)

func newZooKeeper(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "zookeeper",
		Short: "Migrate data to or from ZooKeeper",
		Long: "Migrate data to or from ZooKeeper. Nodes serve the ZooKeeper API when started with 'kvd start --listen-zookeeper\n" +
			"HOST:PORT'. See docs/compatibility/zookeeper.md.",
	}
	cli.AddCommands(cmd, newZooKeeperCopy(a))
	return cmd
}

func newZooKeeperCopy(a *cli.App) *cobra.Command {
	var fromLogins, toLogins string
	var maxReplay uint32
	var overwrite, createOnly bool
	cmd := &cobra.Command{
		Use:   "copy FROM TO",
		Short: "Copy a znode tree between ZooKeeper and kvd",
		Long: "Copy all znodes, including their data, ACLs, versions and sequence counters. FROM and TO are ZooKeeper connect\n" +
			"strings (HOST:PORT,HOST:PORT/PATH), one of which usually points to kvd. If PATH is given, only that subtree is\n" +
			"copied.\n\n" +
			"Stop all applications that write to the tree first. Ephemeral znodes belong to sessions, so they are counted but\n" +
			"skipped. Container and TTL znodes become persistent znodes, because clients cannot distinguish them.\n\n" +
			"A copy only adds znodes. If one exists with other data or another ACL, nothing is written, unless you pass\n" +
			"--overwrite or --create-only. No znode is ever deleted. If the copy is interrupted, rerun the command.\n\n" +
			"Each znode is created with its ACL. Until it is complete, the ACL also admits a random login, which kvctl keeps for\n" +
			"reruns in the file zookeeper-copy.logins next to its contexts.\n\n" +
			"kvd sets a znode's versions and sequence counter in a single write, whereas ZooKeeper requires one write per\n" +
			"increment, up to --max-replay. The output lists anything that was not preserved, and the command fails if a version\n" +
			"or sequence counter ends up too low.\n\n" +
			"To connect over TLS, prefix the address with tls: and provide certificates with --ca or --tls-dir.",
		Example: "  kvctl zookeeper copy zk1:2181,zk2:2181 10.0.0.1:2181\n  kvctl zookeeper copy 10.0.0.1:2181/app zk1:2181/app --to-logins admin.txt",
		Args:    cli.UsageArgs(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if overwrite && createOnly {
				return cli.Usagef("--overwrite and --create-only are mutually exclusive")
			}

			ctx := cmd.Context()
			if client.LockScopeOf(ctx) != nil {
				return cli.Usagef("cannot copy under a lock, because the ZooKeeper protocol has no fences: " +
					"pass --unfenced to copy even if the lock is lost")
			}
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
			to, ownACL, err := openTarget(ctx, a, args[1], toLogins)
			if err != nil {
				return err
			}
			defer to.Close()

			copier := &treeCopy{from: from, to: to, ownACL: ownACL, overwrites: overwrite, createOnly: createOnly, maxReplay: maxReplay}
			bar := cli.NewProgressBar(a.Stderr, "copying")
			err = copier.run(ctx, func() {
				bar.Show(-1 /* unknown total */, cli.CountText(copier.copiedZnodes(), "znode"))
			})
			bar.Clear()

			err = cmp.Or(ctx.Err(), err)
			if err != nil && copier.result.Znodes > 0 {
				err = fmt.Errorf("stopped after copying %s; rerun the command to resume: %w",
					cli.CountText(copier.result.Znodes, "znode"), err)
			}
			if err != nil {
				return err
			}
			return printCopyResult(a, copier.result)
		},
	}

	cmd.Flags().StringVar(&fromLogins, "from-logins", "", "`file` containing credentials for FROM, one USER:PASSWORD per line")
	cmd.Flags().StringVar(&toLogins, "to-logins", "", "`file` containing credentials for TO; for kvd, use a token as the password")
	cmd.Flags().BoolVar(&overwrite, "overwrite", false, "replace the data and ACLs of znodes that differ")
	cmd.Flags().BoolVar(&createOnly, "create-only", false, "keep znodes that differ")
	cmd.Flags().Uint32Var(&maxReplay, "max-replay", defaultMaxReplay,
		"maximum `number` of increments to replay per version or sequence counter when copying to ZooKeeper")
	return cmd
}

// printCopyResult prints the result of a copy. It returns errCountersTooLow if applications should not use the copy.
func printCopyResult(a *cli.App, result copyResult) error {
	var text strings.Builder
	fmt.Fprintf(&text, "copied %s", cli.CountText(result.Znodes, "znode"))
	if result.Kept > 0 {
		fmt.Fprintf(&text, "; kept %s", cli.CountText(result.Kept, "different znode"))
	}
	if result.Ephemeral > 0 {
		fmt.Fprintf(&text, "; skipped %s", cli.CountText(result.Ephemeral, "ephemeral znode"))
	}

	// Summarize ACL version mismatches instead of listing them: in ZooKeeper, nearly every znode with an ACL has one.
	aclVersions := 0
	for _, m := range result.NotPreserved {
		if m.Counter == counterACLVersion {
			aclVersions++
			continue
		}
		fmt.Fprintf(&text, "\nnot preserved: %s of %s is %d instead of %d", m.Counter, cli.OneLine(m.Path), m.Copy, m.Source)
	}
	if aclVersions > 0 {
		fmt.Fprintf(&text, "\nnot preserved: ACL versions of %s", cli.CountText(aclVersions, "znode"))
	}

	cells := []any{result.Znodes, result.Ephemeral, len(result.NotPreserved), result.Kept}
	err := a.PrintRow(result, []string{"ZNODES", "EPHEMERAL", "NOT PRESERVED", "KEPT"}, cells, text.String())
	if err == nil && slices.ContainsFunc(result.NotPreserved, counterMismatch.allowsReuse) {
		return errCountersTooLow
	}
	return err
}

// zkTree is a connection to a znode tree in either ZooKeeper or kvd.
type zkTree struct {
	*zk.Conn
	root  string // empty for the whole tree
	close func()
}

func (t *zkTree) Close() { t.close() }

// openTree connects to the servers in address. The connection closes when ctx is done. logins optionally names a
// credentials file.
func openTree(ctx context.Context, a *cli.App, address, logins string) (*zkTree, error) {
	const sessionTimeout = 30 * time.Second
	servers, root, _ := strings.Cut(address, "/")
	tree := &zkTree{root: strings.TrimSuffix("/"+root, "/")}

	// The library allows a connection only 1 s, and fails requests once it has tried each server. Like ZooKeeper's own
	// client, give each server its share of the session timeout.
	netDialer := &net.Dialer{Timeout: sessionTimeout / time.Duration(1+strings.Count(servers, ","))}
	dial := func(network, addr string, _ time.Duration) (net.Conn, error) {
		return netDialer.DialContext(ctx, network, addr)
	}
	closeTLS := func() {}
	if plain, withTLS := strings.CutPrefix(servers, "tls:"); withTLS {
		certificates, err := secure.Open(secure.Config{Read: secure.DirReader(a.TLSDir + a.CA)})
		if err != nil {
			return nil, &cli.TargetError{Err: err}
		}
		servers = plain
		closeTLS = certificates.Close
		dial = func(network, addr string, _ time.Duration) (net.Conn, error) {
			host, _, _ := net.SplitHostPort(addr) // the library has added a port if there was none
			cfg := certificates.ConfigToServer(host)
			cfg.NextProtos = nil
			dialer := &tls.Dialer{NetDialer: netDialer, Config: cfg}
			return dialer.DialContext(ctx, network, addr)
		}
	}

	var err error
	tree.Conn, _, err = zk.Connect(strings.Split(servers, ","), sessionTimeout, zk.WithDialer(dial), zk.WithLogger(noZooKeeperLog{}))
	if err != nil {
		closeTLS()
		return nil, &cli.UsageError{Err: err}
	}
	stop := context.AfterFunc(ctx, tree.Conn.Close) // aborts in-flight requests, which take no context
	tree.close = func() {
		if stop() {
			tree.Conn.Close()
		}
		closeTLS()
	}

	if err := tree.logIn(logins); err != nil {
		tree.Close()
		return nil, err
	}
	if _, _, err := tree.Exists(rootedPath(tree, "")); err != nil {
		tree.Close()
		return nil, fmt.Errorf("connect to %s: %w", address, cmp.Or(ctx.Err(), err))
	}
	return tree, nil
}

func (t *zkTree) logIn(file string) error {
	if file == "" {
		return nil
	}
	logins, err := readLogins(file)
	if err != nil {
		return &cli.UsageError{Err: err}
	}
	return t.addLogins(logins)
}

func (t *zkTree) addLogins(logins []string) error {
	for _, login := range logins {
		if err := t.AddAuth("digest", []byte(login)); err != nil {
			user, _, _ := strings.Cut(login, ":")
			return fmt.Errorf("authenticate as %q: %w", user, err)
		}
	}
	return nil
}

// maxLoginsFileBytes is the maximum size of a credentials file.
const maxLoginsFileBytes = 1 << 20

// readLogins returns the non-blank lines of file. It accepts any line ending and byte-order mark.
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
		return nil, errors.New(file + " contains no credentials")
	}
	return logins, nil
}

// noZooKeeperLog discards the client library's log messages, since failed requests also return errors.
type noZooKeeperLog struct{}

func (noZooKeeperLog) Printf(string, ...any) {}
