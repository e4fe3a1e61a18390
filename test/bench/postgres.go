package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/jackc/pgx/v5"
)

// postgresSettings make a commit wait for the syncs of the primary and of either standby. The data fits in the buffers, and no
// checkpoint falls into a measurement.
var postgresSettings = []string{
	"--synchronous_standby_names=ANY 1 (*)",
	"--synchronous_commit=on",
	"--wal_sync_method=fdatasync",
	"--shared_buffers=512MB",
	"--max_wal_size=8GB",
	"--checkpoint_timeout=1h",
	"--unix_socket_directories=",
}

// postgres is a primary with streaming standbys.
type postgres struct {
	binDir    string
	url       string // of the primary, for clients and standbys
	slowable  bool   // see node
	processes nodes
	admin     *pgx.Conn
}

// startPostgres starts Debian's PostgreSQL, and waits until all standbys count for the quorum.
func startPostgres(ctx context.Context, o options, dir string, slowable bool) (*postgres, error) {
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres") // the pattern is valid
	if len(installed) == 0 {
		return nil, errors.New("PostgreSQL is not installed: run scripts/tools.sh postgres")
	}
	addrs, err := o.ports.take(o.nodes)
	if err != nil {
		return nil, err
	}
	primary, err := o.distance.reach(addrs[:1])
	if err != nil {
		return nil, err
	}
	if err := makePostgresDir(ctx, dir); err != nil {
		return nil, err
	}

	p := &postgres{binDir: filepath.Dir(slices.Max(installed)), url: "postgres://bench@" + primary[0] + "/postgres?sslmode=disable", slowable: slowable}
	ctx, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	if err := p.launch(ctx, dir, addrs); err != nil {
		return nil, errors.Join(err, p.close())
	}
	o.printProgress("PostgreSQL %s\n", p.admin.PgConn().ParameterStatus("server_version"))
	return p, nil
}

// makePostgresDir creates a directory in the benchmark's temporary one, for the user that command selects.
func makePostgresDir(ctx context.Context, dir string) error {
	if err := os.Mkdir(dir, 0o700); err != nil || os.Getuid() != 0 {
		return err
	}
	return errors.Join(os.Chmod(filepath.Dir(dir), 0o711), exec.CommandContext(ctx, "chown", "postgres", dir).Run())
}

// command returns the command line for a program of PostgreSQL, which does not run as root.
func (p *postgres) command(program string, args ...string) []string {
	var prefix []string
	if os.Getuid() == 0 {
		prefix = []string{"setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=QUIT"}
	}
	return slices.Concat(prefix, []string{filepath.Join(p.binDir, program)}, args)
}

func (p *postgres) launch(ctx context.Context, dir string, addrs []string) error {
	if err := p.addInstance(ctx, dir, addrs[0], p.command("initdb", "--username=bench", "--auth=trust", "--locale=C")); err != nil {
		return err
	}
	err := p.processes.waitFor(ctx, "the primary", func(ctx context.Context) (err error) {
		p.admin, err = pgx.Connect(ctx, p.url)
		return err
	})
	if err != nil {
		return err
	}

	for _, addr := range addrs[1:] {
		if err := p.addInstance(ctx, dir, addr, p.command("pg_basebackup", "--dbname="+p.url, "--write-recovery-conf", "--checkpoint=fast")); err != nil {
			return err
		}
	}
	// The short deadline of an attempt would close the connection.
	return p.processes.waitFor(ctx, "the standbys", func(context.Context) error { return p.checkQuorum(ctx) })
}

// addInstance fills a data directory with the command create, and starts a server on it.
func (p *postgres) addInstance(ctx context.Context, dir, addr string, create []string) error {
	name := fmt.Sprint("pg", len(p.processes)+1)
	dataDir := filepath.Join(dir, name)
	if out, err := exec.CommandContext(ctx, create[0], append(create[1:], "--pgdata="+dataDir)...).CombinedOutput(); err != nil {
		return fmt.Errorf("create %s (as root, --dir must be accessible to the user postgres): %w\n%s", name, err, out)
	}

	host, port, _ := net.SplitHostPort(addr) // ports.take returns valid addresses
	command := append(p.command("postgres", "-D", dataDir, "-h", host, "-p", port), postgresSettings...)
	n := &node{name: name, binary: command[0], args: command[1:], dataDir: dataDir, logFile: dataDir + ".log", slowable: p.slowable}
	p.processes = append(p.processes, n)
	return n.start()
}

func (p *postgres) checkQuorum(ctx context.Context) error {
	const query = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'"
	var standbys int
	if err := p.admin.QueryRow(ctx, query).Scan(&standbys); err != nil {
		return err
	}
	if standbys != len(p.processes)-1 {
		return fmt.Errorf("%d of %d standbys take part in commits", standbys, len(p.processes)-1)
	}
	return nil
}

// close uses the immediate shutdown, because SIGKILL would leave child processes and shared memory behind.
func (p *postgres) close() (err error) {
	if p.admin != nil {
		err = p.admin.Close(context.Background())
	}
	return errors.Join(err, p.processes.forEach(func(n *node) error { return n.signalAndWait(syscall.SIGQUIT) }))
}
