package apps

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

const (
	// waitTimeout is how long a test waits for something that has to happen, on a busy host.
	waitTimeout    = 3 * time.Minute
	requestTimeout = 30 * time.Second
	pollInterval   = 500 * time.Millisecond
	// sessionTimeout is what the applications request. A node stays down for longer, so sessions have to move.
	sessionTimeout = 15 * time.Second
	nodeDowntime   = sessionTimeout + 3*time.Second
	// logTailBytes is how much of each application's log a failed test prints.
	logTailBytes = 16 << 10
)

// cheapJVM lets several JVMs share two cores.
var cheapJVM = []string{"-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"}

// installDir is where scripts/tools.sh installs the applications and their JDK.
var installDir string

func TestMain(m *testing.M) {
	var err error
	installDir, err = filepath.Abs("../../../../.tools/zookeeper-apps")
	if err == nil {
		_, err = os.Stat(installDir)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "These tests need Solr and Flink, which 'scripts/tools.sh zookeeper-apps' installs: %v\n", err)
		os.Exit(1)
	}
	os.Exit(cluster.Run(m))
}

// killEachNode kills and restarts the nodes in turn. awaitWrites has to return when the application has acknowledged
// writes that began after the call. healthy is called whenever all nodes are up again. No session may expire.
func killEachNode(t *testing.T, c *cluster.Cluster, awaitWrites, healthy func()) {
	t.Helper()
	sessions := connectedSessions(t, c)
	if len(sessions) < 2 {
		t.Fatalf("got the sessions %q, want one for each process of the application", sessions)
	}

	for i := range c.ZooKeeperEndpoints() {
		c.Kill(i)
		killed := time.Now()
		awaitWrites()
		t.Logf("writes succeed %v after the kill of %s", time.Since(killed).Round(100*time.Millisecond), c.Node(i).Name)
		time.Sleep(time.Until(killed.Add(nodeDowntime)))
		awaitWrites()

		c.StartNode(i)
		c.WaitHealthy(waitTimeout)
		healthy()
		newApplication(t).await("the sessions from before the kills", func() error {
			now := connectedSessions(t, c)
			if slices.ContainsFunc(sessions, func(id string) bool { return !slices.Contains(now, id) }) {
				return fmt.Errorf("got %q, want %q", now, sessions)
			}
			return nil
		})
	}
}

var sessionID = regexp.MustCompile(`sid=0x[0-9a-f]+`)

// connectedSessions returns the ids of the sessions on all nodes.
func connectedSessions(t *testing.T, c *cluster.Cluster) (ids []string) {
	t.Helper()
	for _, addr := range c.ZooKeeperEndpoints() {
		conn, err := net.DialTimeout("tcp", addr, requestTimeout)
		if err != nil {
			t.Fatal(err)
		}
		_ = conn.SetDeadline(time.Now().Add(requestTimeout))
		_, _ = io.WriteString(conn, "cons") // the read fails if this does
		response, err := io.ReadAll(conn)
		conn.Close()
		if err != nil {
			t.Fatal(err)
		}
		ids = append(ids, sessionID.FindAllString(string(response), -1)...)
	}
	return ids
}

// process is a server of an application.
type process struct {
	name    string
	logFile string
	cmd     *exec.Cmd
	exited  chan struct{} // closed when cmd has exited
}

// application is a set of processes, none of which may exit unless the test kills it.
type application struct {
	t       *testing.T
	running map[string]*process // by name
}

func newApplication(t *testing.T) *application {
	return &application{t: t, running: map[string]*process{}}
}

// start starts a process that ends with the test. If the test fails, it prints the end of the process's output.
func (a *application) start(name string, env []string, program string, args ...string) {
	a.t.Helper()
	p := &process{name: name, logFile: filepath.Join(a.t.TempDir(), "log"), exited: make(chan struct{})}
	log, err := os.Create(p.logFile)
	if err != nil {
		a.t.Fatal(err)
	}
	defer log.Close()

	p.cmd = exec.CommandContext(a.t.Context(), program, args...)
	p.cmd.Env = append(os.Environ(), env...)
	p.cmd.Stdout, p.cmd.Stderr = log, log
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := p.cmd.Start(); err != nil {
		a.t.Fatal(err)
	}
	go func() {
		_ = p.cmd.Wait() // await reports the exit status
		close(p.exited)
	}()

	a.running[name] = p
	a.t.Cleanup(func() {
		<-p.exited // the end of the test's context has killed it
		if a.t.Failed() {
			text := p.log()
			a.t.Logf("log of %s:\n%s", name, text[max(0, len(text)-logTailBytes):])
		}
	})
}

func (p *process) log() string {
	text, err := os.ReadFile(p.logFile)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// kill kills a process with SIGKILL, so that its session has to expire.
func (a *application) kill(name string) {
	a.t.Helper()
	p := a.running[name]
	if err := p.cmd.Process.Kill(); err != nil {
		a.t.Fatalf("kill %s: %v", name, err)
	}
	<-p.exited
	delete(a.running, name)
}

// await polls until check returns nil.
func (a *application) await(desc string, check func() error) {
	a.t.Helper()
	poll.Eventually(a.t, waitTimeout, pollInterval, func() error {
		for _, p := range a.running {
			select {
			case <-p.exited:
				a.t.Fatalf("waiting for %s: %s has exited: %v", desc, p.name, p.cmd.ProcessState)
			default:
			}
		}
		if err := check(); err != nil {
			return fmt.Errorf("waiting for %s: %w", desc, err)
		}
		return nil
	})
}

// checkNoErrorsLogged fails the test if a running process has logged an error that contains none of the expected texts.
func (a *application) checkNoErrorsLogged(expected ...string) {
	a.t.Helper()
	for _, p := range a.running {
		for line := range strings.Lines(p.log()) {
			isExpected := slices.ContainsFunc(expected, func(text string) bool { return strings.Contains(line, text) })
			if strings.Contains(line, " ERROR ") && !isExpected {
				a.t.Errorf("%s has logged: %s", p.name, line)
			}
		}
	}
}

// request sends a GET request, or a POST request if body is not empty, and decodes the JSON response into result.
func request(ctx context.Context, url, body string, result any) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	method := http.MethodGet
	if body != "" {
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")

	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		return err
	}
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %.500s", url, res.Status, text)
	}
	return json.Unmarshal(text, result)
}
