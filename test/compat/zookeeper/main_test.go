package zookeeper

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// waitTimeout is how long a test waits for something that has to happen, on a busy host.
const waitTimeout = time.Minute

// javaLibraries is where Debian installs ZooKeeper and Curator.
const javaLibraries = "/usr/share/java/"

func TestMain(m *testing.M) {
	if _, err := os.Stat(javaLibraries + "zookeeper.jar"); err != nil {
		fmt.Fprintln(os.Stderr, "These tests need ZooKeeper, Curator and Kazoo. On Debian, 'scripts/tools.sh zookeeper' installs them.")
		os.Exit(1)
	}
	os.Exit(cluster.Run(m))
}

// command returns a command that ends with the test, even if the test process is killed. Its output goes to the test's.
func command(t *testing.T, name string, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// runPython runs a script with Debian's Python, which has Kazoo.
func runPython(t *testing.T, args ...string) {
	t.Helper()
	if err := command(t, "/usr/bin/python3", args...).Run(); err != nil {
		t.Error(err)
	}
}

// startZooKeeper starts a ZooKeeper server, and returns its address.
func startZooKeeper(t *testing.T) string {
	t.Helper()
	addr, dir := loopback.Free(t, 1)[0], t.TempDir()
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		t.Fatal(err)
	}
	config := filepath.Join(dir, "zoo.cfg")
	text := fmt.Sprintf("dataDir=%s\nclientPortAddress=%s\nclientPort=%s\nadmin.enableServer=false\n", dir, host, port)
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	server := command(t, "java", "-Xmx512m", "-Dzookeeper.extendedTypesEnabled=true", // allows TTLs
		"-cp", javaLibraries+"zookeeper.jar:"+javaLibraries+"slf4j-nop.jar", "org.apache.zookeeper.server.ZooKeeperServerMain", config)
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Wait() }) // the end of the test's context has killed it

	// While ZooKeeper starts, it may accept a connection and never respond. A client would wait for over a minute then.
	for deadline := time.Now().Add(waitTimeout); !zooKeeperServes(addr); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("ZooKeeper at %s has not started", addr)
		}
	}
	return addr
}

// zooKeeperServes reports whether a ZooKeeper server says within a second that it serves clients. zk.FLWSrvr sends the
// same query, but cannot parse this server's response.
func zooKeeperServes(addr string) bool {
	conn, err := net.DialTimeout("tcp", addr, time.Second)
	if err != nil {
		return false
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Second))
	_, _ = io.WriteString(conn, "srvr") // after an error there is no response
	resp, _ := io.ReadAll(conn)
	return strings.Contains(string(resp), "Mode: standalone")
}

// connect returns a client with a new session at one of the servers.
func connect(t testing.TB, servers []string, options ...func(*zk.Conn)) *zk.Conn {
	t.Helper()
	c, events, err := zk.Connect(servers, 10*time.Second, zk.WithLogger(noLogger{}), func(c *zk.Conn) {
		for _, option := range options {
			option(c)
		}
	})
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	for {
		select {
		case e := <-events:
			if e.State == zk.StateHasSession {
				return c
			}
		case <-ctx.Done():
			t.Fatalf("no session at %s", strings.Join(servers, ", "))
		}
	}
}

// noLogger discards the client's messages about connections that are lost and made again.
type noLogger struct{}

func (noLogger) Printf(string, ...any) {}
