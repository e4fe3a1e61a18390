package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	ensembleSize   = 3
	portsPerServer = 4 // the first is that for ZooKeeper clients
	startTimeout   = 2 * time.Minute
	// clockTick is the unit of CPU times in /proc.
	clockTick = 10 * time.Millisecond
	// tmpfsMagic is the type of a file system in memory.
	tmpfsMagic = 0x01021994
)

// ensemble is the servers of one system.
type ensemble struct {
	name    string
	addrs   []string
	servers []*exec.Cmd
	// measured counts the measurements by workload.
	measured map[string]int
}

// serverCommand returns the command line of server i, whose ensemble uses the ports from firstPort on.
type serverCommand func(i int, dir string, firstPort int) ([]string, error)

func makeDataDir(parent string) (string, error) {
	var fs syscall.Statfs_t
	if err := syscall.Statfs(parent, &fs); err != nil {
		return "", fmt.Errorf("--dir %s: %w", parent, err)
	}
	if int64(fs.Type) == tmpfsMagic {
		return "", fmt.Errorf("%s is on a tmpfs, where fsync does nothing: name a directory on a disk with --dir", parent)
	}
	return os.MkdirTemp(parent, "bench-zookeeper-")
}

func serverAddr(firstPort, server, offset int) string {
	return fmt.Sprint("127.0.0.1:", firstPort+server*portsPerServer+offset)
}

func (o options) kvdCommand(i int, dir string, firstPort int) ([]string, error) {
	var peers []string
	for k := range ensembleSize {
		peers = append(peers, fmt.Sprintf("n%d=%s", k+1, serverAddr(firstPort, k, 1)))
	}
	return []string{
		o.kvd, "start", "--name", fmt.Sprint("n", i+1), "--data-dir", filepath.Join(dir, "data"), "--initial-cluster", strings.Join(peers, ","),
		"--listen-zookeeper", serverAddr(firstPort, i, 0), "--listen-peer", serverAddr(firstPort, i, 1),
		"--listen-client", serverAddr(firstPort, i, 2), "--listen-http", serverAddr(firstPort, i, 3),
	}, nil
}

func (o options) zooKeeperCommand(i int, dir string, firstPort int) ([]string, error) {
	// The timing comes from ZooKeeper's sample configuration. All clients share one address, so the per-address connection
	// limit is disabled.
	config := fmt.Sprintf("dataDir=%s\ntickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\nadmin.enableServer=false\n", dir)
	for k := range ensembleSize {
		config += fmt.Sprintf("server.%d=%s:%d;%s\n", k+1, serverAddr(firstPort, k, 1), firstPort+k*portsPerServer+2, serverAddr(firstPort, k, 0))
	}
	file := filepath.Join(dir, "zoo.cfg")
	err := errors.Join(os.WriteFile(file, []byte(config), 0o600), os.WriteFile(filepath.Join(dir, "myid"), []byte(strconv.Itoa(i+1)), 0o600))
	return []string{"java", "-Xmx1g", "-cp", o.classPath, "org.apache.zookeeper.server.quorum.QuorumPeerMain", file}, err
}

// startEnsemble starts the servers, and waits until each opens a session.
func startEnsemble(ctx context.Context, name, dir string, firstPort int, command serverCommand) (*ensemble, error) {
	e := &ensemble{name: name, measured: map[string]int{}}
	if err := checkPortsFree(ctx, firstPort); err != nil {
		return nil, err
	}

	serverDir := func(i int) string { return filepath.Join(dir, fmt.Sprint(name, i+1)) }
	for i := range ensembleSize {
		if err := e.startServer(ctx, i, serverDir(i), firstPort, command); err != nil {
			e.close()
			return nil, fmt.Errorf("start %s: %w", name, err)
		}
	}

	for i, addr := range e.addrs {
		if err := awaitSession(ctx, addr); err != nil {
			e.close()
			log, _ := os.ReadFile(filepath.Join(serverDir(i), "log")) // the error is useful without it
			return nil, fmt.Errorf("%s at %s opens no session: %w\n%s", name, addr, err, log)
		}
	}
	return e, nil
}

func (e *ensemble) startServer(ctx context.Context, i int, dir string, firstPort int, command serverCommand) error {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	args, err := command(i, dir, firstPort)
	if err != nil {
		return err
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return err
	}
	defer log.Close()

	server := exec.CommandContext(ctx, args[0], args[1:]...)
	server.Stdout, server.Stderr = log, log
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := server.Start(); err != nil {
		return err
	}

	e.addrs = append(e.addrs, serverAddr(firstPort, i, 0))
	e.servers = append(e.servers, server)
	return nil
}

// checkPortsFree keeps the workloads away from servers that this program has not started.
func checkPortsFree(ctx context.Context, firstPort int) error {
	for offset := range ensembleSize * portsPerServer {
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", serverAddr(firstPort, 0, offset))
		if err != nil {
			return fmt.Errorf("%w: choose other ports with --port", err)
		}
		l.Close()
	}
	return nil
}

func awaitSession(ctx context.Context, addr string) error {
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(100 * time.Millisecond) {
		s, err := openSession(ctx, addr)
		if err == nil {
			return s.close()
		}
		if ctx.Err() != nil || time.Now().After(deadline) {
			return err
		}
	}
}

func (e *ensemble) close() {
	for _, server := range e.servers {
		_ = server.Process.Kill() // it may have exited
		_ = server.Wait()         // it reports the signal
	}
}

// cpuTime returns the CPU time that the servers have used, including JIT compilation and garbage collection.
func (e *ensemble) cpuTime() (total time.Duration) {
	const userField, systemField = 11, 12 // behind the name of the process
	for _, server := range e.servers {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", server.Process.Pid)) // the requests to a server that has exited fail
		_, rest, _ := strings.Cut(string(stat), ") ")
		if fields := strings.Fields(rest); len(fields) > systemField {
			user, _ := strconv.Atoi(fields[userField])
			system, _ := strconv.Atoi(fields[systemField])
			total += time.Duration(user+system) * clockTick
		}
	}
	return total
}

// awaitIdle waits up to a second for background work to finish, which would slow down the next measurement.
func (e *ensemble) awaitIdle() {
	const interval, attempts = 100 * time.Millisecond, 10
	for range attempts {
		before := e.cpuTime()
		time.Sleep(interval)
		if e.cpuTime()-before <= 2*clockTick {
			return
		}
	}
}
