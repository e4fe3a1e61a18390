package cluster

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"
)

// This build tag and these environment variables are read by cmd/kvd/faults.go.
const (
	faultsTag     = "faults"
	envDial       = "FAULTS_DIAL"
	envClock      = "FAULTS_CLOCK"
	envLogEntries = "FAULTS_LOG_ENTRIES"
	envControl    = "FAULTS_CONTROL"
	envFixedSlots = "FAULTS_FIXED_SLOTS"
)

// Faults makes the nodes run a kvd with support for fault injection.
type Faults struct {
	// LogEntries is how many log entries a shard keeps for followers that were down; 0: the default.
	LogEntries int
	// Gathers lets the planner gather contended slots. Without it, transactions keep crossing shards.
	Gathers bool
}

// env returns the environment variables that enable faults in a node.
func (n *Node) env(f *Faults) []string {
	var dials []string
	for addr, proxy := range n.DialAddrs {
		dials = append(dials, addr+"="+proxy)
	}
	env := []string{
		envDial + "=" + strings.Join(dials, ","),
		envClock + "=" + n.clockFile,
		envControl + "=" + n.controlAddr,
	}
	if f.LogEntries > 0 {
		env = append(env, fmt.Sprint(envLogEntries, "=", f.LogEntries))
	}
	if !f.Gathers {
		env = append(env, envFixedSlots+"=1")
	}
	return env
}

// SkewClock shifts the wall clock of node i by offset, even before the node is started. This method and those below need
// Options.Faults.
func (c *Cluster) SkewClock(i int, offset time.Duration) error {
	// Write in place, because the node has mapped the file into its memory.
	file, err := os.OpenFile(c.nodes[i].clockFile, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("open clock of %s: %w", c.nodes[i].Name, err)
	}
	_, err = file.WriteAt(binary.NativeEndian.AppendUint64(nil, uint64(offset)), 0)
	err = errors.Join(err, file.Close())
	if err != nil {
		return fmt.Errorf("set clock of %s: %w", c.nodes[i].Name, err)
	}
	return nil
}

// BreakDisk makes every write of node i fail until the node is started again.
func (c *Cluster) BreakDisk(ctx context.Context, i int) error {
	err := c.nodes[i].sendCommand(ctx, "break-disk")
	if errors.Is(err, errNoResponse) { // the node has already ended because of it
		return nil
	}
	return err
}

// SlowDisk delays some syncs of node i's disk: all if `every` is 1, each second one if it is 2, and so on. This lasts
// until `end` is called or the node is started again. `end` returns how many syncs were delayed.
func (c *Cluster) SlowDisk(i int, delay time.Duration, every int) (end func() (delayed int)) {
	n := c.nodes[i]
	n.mu.Lock()
	defer n.mu.Unlock()
	disk, before := n.disk, n.disk.Delayed()
	disk.SetDelay(delay, every)
	return func() int {
		disk.SetDelay(0, 1)
		return disk.Delayed() - before
	}
}

// HandOverLeadership makes node i transfer the leadership of its shards to other nodes.
func (c *Cluster) HandOverLeadership(ctx context.Context, i int) error {
	return c.nodes[i].sendCommand(ctx, "hand-over")
}

// PauseAtStep makes node i pause itself, like Pause, when a cross-shard transaction next reaches a step (twophase.Steps).
func (c *Cluster) PauseAtStep(ctx context.Context, i int, step string) error {
	return c.nodes[i].sendCommand(ctx, "stand-still-at "+step)
}

// CancelPause withdraws PauseAtStep. If the node has already paused, it blocks until the node is resumed or ctx is done.
func (c *Cluster) CancelPause(ctx context.Context, i int) error {
	return c.PauseAtStep(ctx, i, "none") // replaces the step with one that no transaction reaches
}

// IsPaused reports whether the process of node i is paused.
func (c *Cluster) IsPaused(i int) (bool, error) {
	n := c.nodes[i]
	n.mu.Lock()
	defer n.mu.Unlock()
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.cmd.Process.Pid))
	if err != nil {
		return false, fmt.Errorf("read the state of %s: %w", n.Name, err)
	}
	_, state, _ := strings.Cut(string(stat), ") ") // the state follows the name of the process
	return strings.HasPrefix(state, "T"), nil
}

// AwaitCommands waits until node i, which was just started, accepts commands. Only then does the node handle signals,
// so an earlier signal would kill it.
func (c *Cluster) AwaitCommands(ctx context.Context, i int) error {
	ctx, cancel := context.WithTimeout(ctx, WaitTimeout)
	defer cancel()
	conn, err := c.nodes[i].dialControl(ctx)
	if err != nil {
		return fmt.Errorf("wait until %s takes commands: %w", c.nodes[i].Name, err)
	}
	conn.Close()
	return nil
}

var errNoResponse = errors.New("the connection was closed without an answer")

// sendCommand sends a command to a node, and waits until it is executed.
func (n *Node) sendCommand(ctx context.Context, line string) error {
	ctx, cancel := context.WithTimeout(ctx, WaitTimeout)
	defer cancel()
	conn, err := n.dialControl(ctx)
	if err != nil {
		return fmt.Errorf("send %s the command %s: %w", n.Name, line, err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	_, err = fmt.Fprintln(conn, line)
	if err != nil {
		return fmt.Errorf("send %s the command %s: %w", n.Name, line, err)
	}

	response, err := bufio.NewReader(conn).ReadString('\n')
	response = strings.TrimSpace(response)
	switch {
	case err != nil && !errors.Is(err, io.EOF):
		return fmt.Errorf("%s executes %s: %w", n.Name, line, err)
	case response == "":
		return fmt.Errorf("%s executes %s: %w", n.Name, line, errNoResponse)
	case response != "ok":
		return fmt.Errorf("%s executes %s: %q", n.Name, line, response)
	}
	return nil
}

// dialControl connects to a node's port for commands. It retries, because the node may still start.
func (n *Node) dialControl(ctx context.Context) (net.Conn, error) {
	for {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", n.controlAddr)
		if err == nil {
			return conn, nil
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
			return nil, err
		}
	}
}
