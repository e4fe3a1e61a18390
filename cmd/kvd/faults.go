//go:build faults

package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/fixedslots"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/test/harness/faultfs"
)

// Environment variables that test/harness/cluster sets to configure faults. They avoid the KVD_ prefix so that kvd does
// not mistake them for settings.
const (
	envDial       = "FAULTS_DIAL"        // ADDR=PROXY,...: proxies to dial instead of the addresses of peers
	envClock      = "FAULTS_CLOCK"       // file holding the wall clock offset in ns, as a native-endian int64
	envLogEntries = "FAULTS_LOG_ENTRIES" // number of log entries that leaders keep for lagging followers
	envControl    = "FAULTS_CONTROL"     // HOST:PORT that accepts commands, one per connection
	envFixedSlots = "FAULTS_FIXED_SLOTS" // if set, contended slots are not gathered
)

// commandTimeout bounds the execution of a command.
const commandTimeout = 5 * time.Second

// faults are the faults that tests can inject into the nodes of this process.
type faults struct {
	disk       *faultfs.FS
	listen     net.Listener // nil if commands are disabled
	nodes      atomic.Pointer[[]*server.Node]
	pauseStep  atomic.Pointer[shard.TxnStep] // next step at which this process pauses
	cancel     context.CancelFunc
	goroutines sync.WaitGroup // serves commands
}

// injectFaults adds the faults from the environment to the configurations.
func injectFaults(configs []server.Config) (*faults, error) {
	wall, err := skewedClock(os.Getenv(envClock))
	if err != nil {
		return nil, err
	}
	retention, err := parseRetention(os.Getenv(envLogEntries))
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	f := &faults{disk: faultfs.New(), cancel: cancel}
	for i := range configs {
		c := &configs[i]
		c.Dial = newProxyDialer(os.Getenv(envDial))
		c.WallClock = wall
		c.Retention = retention
		c.FS = f.disk
		c.OnTxnStep = f.pauseAt
		c.Version = cmp.Or(c.Version, server.Version) + "+faults" // distinguishes this build from a release
	}

	if addr := os.Getenv(envControl); addr != "" {
		f.listen, err = new(net.ListenConfig).Listen(ctx, "tcp", addr)
		if err != nil {
			cancel()
			return nil, fmt.Errorf("listen for commands: %w", err)
		}
		f.goroutines.Go(func() { f.serve(ctx) })
	}
	return f, nil
}

// pauseAt pauses the process with SIGSTOP if a test has requested that for this step, and returns after SIGCONT.
func (f *faults) pauseAt(current shard.TxnStep) {
	step := f.pauseStep.Load()
	if step == nil || *step != current {
		return
	}
	// Claim the request, so that it pauses the process only once.
	if !f.pauseStep.CompareAndSwap(step, nil) {
		return
	}

	resumed := make(chan os.Signal, 1)
	signal.Notify(resumed, unix.SIGCONT)
	defer signal.Stop(resumed)
	if unix.Kill(os.Getpid(), unix.SIGSTOP) == nil {
		<-resumed // SIGSTOP may not take effect immediately
	}
}

// newProxyDialer returns a dialer that redirects addresses to their proxies.
func newProxyDialer(list string) func(context.Context, string) (net.Conn, error) {
	proxies := map[string]string{}
	for pair := range strings.SplitSeq(list, ",") {
		if addr, proxy, ok := strings.Cut(pair, "="); ok {
			proxies[addr] = proxy
		}
	}
	return func(ctx context.Context, addr string) (net.Conn, error) {
		if proxy := proxies[addr]; proxy != "" {
			addr = proxy
		}
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
}

// skewedClock returns a wall clock with an offset, which it reads from a mapped file on each call, so that a test can change
// the clock even while the process is stopped.
func skewedClock(path string) (func() time.Time, error) {
	if path == "" {
		return nil, nil
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("open clock: %w", err)
	}
	defer file.Close()

	var skew int64
	word, err := unix.Mmap(int(file.Fd()), 0, int(unsafe.Sizeof(skew)), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map clock %s: %w", path, err)
	}
	offset := (*int64)(unsafe.Pointer(&word[0]))

	return func() time.Time {
		return time.Now().Add(time.Duration(atomic.LoadInt64(offset)))
	}, nil
}

// parseRetention returns retention settings with a short Raft log, so that a follower needs a snapshot after only seconds
// of downtime.
func parseRetention(entries string) (shard.Retention, error) {
	if entries == "" {
		return shard.Retention{}, nil
	}
	n, err := strconv.ParseUint(entries, 10, 32)
	if err != nil {
		return shard.Retention{}, fmt.Errorf("parse %s: %w", envLogEntries, err)
	}

	r := shard.DefaultRetention
	r.LogEntries = n
	r.LogMinEntries = n / 2
	r.CatchUpBytes = 0
	r.History = time.Minute
	return r, nil
}

// nodeContext returns the context with which to open the nodes.
func (*faults) nodeContext(ctx context.Context) context.Context {
	return fixedslots.NewContext(ctx, os.Getenv(envFixedSlots) != "")
}

// setNodes enables commands that need open nodes.
func (f *faults) setNodes(nodes []*server.Node) { f.nodes.Store(&nodes) }

func (f *faults) close() {
	f.cancel()
	if f.listen != nil {
		f.listen.Close()
	}
	f.goroutines.Wait()
}

// serve executes one command per connection, and responds with "ok" or the error.
func (f *faults) serve(ctx context.Context) {
	for {
		conn, err := f.listen.Accept()
		if err != nil {
			return
		}
		response := "ok"
		if err := f.execute(ctx, conn); err != nil {
			response = strings.ReplaceAll(err.Error(), "\n", "; ")
		}
		fmt.Fprintln(conn, response)
		conn.Close()
	}
}

func (f *faults) execute(ctx context.Context, conn net.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()

	line, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return fmt.Errorf("read command: %w", err)
	}

	command, argument, _ := strings.Cut(strings.TrimSpace(line), " ")
	switch command {
	case "break-disk":
		f.disk.Break(unix.EIO)
		return nil

	case "stand-still-at":
		step := shard.TxnStep(argument)
		f.pauseStep.Store(&step)
		return nil

	case "hand-over":
		nodes := f.nodes.Load()
		if nodes == nil {
			return errors.New("the node is not open yet")
		}
		var errs []error
		for _, n := range *nodes {
			errs = append(errs, n.HandOver(ctx))
		}
		return errors.Join(errs...)

	default:
		return fmt.Errorf("there is no command %q", command)
	}
}
