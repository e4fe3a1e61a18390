//go:build patroni

package patroni

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	ttl      = 20 * time.Second // time without a renewal after which a leader is replaced
	loopWait = 5 * time.Second  // interval at which Patroni checks and renews the state
)

// server is a PostgreSQL server with the Patroni process that manages it.
type server struct {
	t                        *testing.T
	name, dir                string
	postgresAddr, statusAddr string    // addresses of PostgreSQL, and of Patroni's REST API
	patroni                  *exec.Cmd // nil: not running
}

// settings is a part of Patroni's configuration.
type settings = map[string]any

// etcdSettings returns the settings for a store with the etcd API.
func etcdSettings(endpoints ...string) settings {
	return settings{"etcd3": settings{"hosts": endpoints}}
}

// newServer returns a server that is not running yet. store has the settings of the store for Patroni's state.
func newServer(t *testing.T, name string, store settings) *server {
	t.Helper()
	dir, err := os.MkdirTemp("", "patroni-") // PostgreSQL runs as another user, who cannot access t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	s := &server{t: t, name: name, dir: dir, postgresAddr: freeAddr(t), statusAddr: freeAddr(t)}
	s.configure(store)
	if id := postgresUser(t); id != nil {
		if err := os.Chown(dir, int(id.Uid), int(id.Gid)); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// configure writes Patroni's configuration file.
func (s *server) configure(store settings) {
	s.t.Helper()
	programs, err := filepath.Glob("/usr/lib/postgresql/*/bin")
	if err != nil || len(programs) == 0 {
		s.t.Fatalf("PostgreSQL is not installed: %v", err)
	}

	type set = settings
	merged := set{
		"scope": "shop", "name": s.name,
		"restapi": set{"listen": s.statusAddr, "connect_address": s.statusAddr},
		"bootstrap": set{
			"dcs": set{
				"ttl": ttl / time.Second, "loop_wait": loopWait / time.Second, "retry_timeout": loopWait / time.Second,
				"synchronous_mode": true, "postgresql": set{"use_pg_rewind": true},
			},
			"initdb": []any{set{"encoding": "UTF8"}, "data-checksums"},
		},
		"postgresql": set{
			"listen": s.postgresAddr, "connect_address": s.postgresAddr, "data_dir": s.dataDir(), "bin_dir": programs[len(programs)-1],
			"authentication": set{"superuser": set{"username": "postgres"}, "replication": set{"username": "replicator"}},
			"parameters":     set{"unix_socket_directories": s.dir, "wal_log_hints": "on"},
			"pg_hba":         []string{"local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"},
		},
	}
	maps.Copy(merged, store)

	config, err := json.Marshal(merged) // JSON is valid YAML
	if err == nil {
		err = os.WriteFile(s.file("patroni.yml"), config, 0o644)
	}
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *server) file(name string) string { return filepath.Join(s.dir, name) }
func (s *server) dataDir() string         { return s.file("data") }

// postgresUser returns the user for PostgreSQL, which cannot run as root, or nil for the user that runs the test.
func postgresUser(t *testing.T) *syscall.Credential {
	t.Helper()
	if os.Geteuid() != 0 {
		return nil
	}
	u, err := user.Lookup("postgres")
	if err != nil {
		t.Fatal(err)
	}
	uid, _ := strconv.Atoi(u.Uid) // always numbers on Unix
	gid, _ := strconv.Atoi(u.Gid)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
}

// start starts Patroni, which then starts PostgreSQL. Both end at the end of the test.
func (s *server) start() {
	s.t.Helper()
	log, err := os.OpenFile(s.file("log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		s.t.Fatal(err)
	}
	defer log.Close()

	s.patroni = exec.Command("patroni", s.file("patroni.yml"))
	s.patroni.Dir = s.dir
	s.patroni.Stdout = log
	s.patroni.Stderr = log
	s.patroni.Env = []string{"PATH=/usr/bin:/bin", "HOME=" + s.dir, "LANG=C.UTF-8"}
	s.patroni.SysProcAttr = &syscall.SysProcAttr{Credential: postgresUser(s.t), Pdeathsig: syscall.SIGKILL}
	if err := s.patroni.Start(); err != nil {
		s.t.Fatal(err)
	}

	s.t.Cleanup(func() {
		s.kill()
		if s.t.Failed() {
			log, _ := os.ReadFile(s.file("log")) // the log is only for debugging
			s.t.Logf("log of %s:\n%s", s.name, log[max(0, len(log)-10_000):])
		}
	})
}

// restart restarts Patroni with another store. If Patroni is paused, PostgreSQL keeps running.
func (s *server) restart(endpoints []string) {
	s.t.Helper()
	s.configure(etcdSettings(endpoints...))
	if err := s.patroni.Process.Signal(syscall.SIGTERM); err != nil {
		s.t.Fatal(err)
	}
	_ = s.patroni.Wait() // the error is the signal
	s.start()
}

// kill kills Patroni and PostgreSQL together, as if their host had failed.
func (s *server) kill() {
	if s.patroni == nil {
		return
	}
	_ = s.patroni.Process.Kill() // fails if it has ended already
	_ = s.patroni.Wait()
	s.patroni = nil
	lines, err := os.ReadFile(filepath.Join(s.dataDir(), "postmaster.pid"))
	if err != nil {
		return // PostgreSQL has never started, or has ended
	}
	first, _, _ := strings.Cut(string(lines), "\n")
	if pid, err := strconv.Atoi(first); err == nil && pid > 1 {
		_ = syscall.Kill(pid, syscall.SIGKILL)
	}
}

// state is the state of a server as its Patroni reports it.
type state struct {
	State, Role string
	Timeline    int
	SyncStandby bool `json:"sync_standby"`
}

func (s state) isLeader() bool {
	return s.State == "running" && (s.Role == "master" || s.Role == "primary")
}

// state returns the current state, or the zero value if Patroni does not respond.
func (s *server) state() (now state) {
	httpClient := http.Client{Timeout: loopWait}
	resp, err := httpClient.Get("http://" + s.statusAddr + "/patroni")
	if err != nil {
		return now
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err == nil {
		_ = json.Unmarshal(text, &now) // incomplete while Patroni starts
	}
	return now
}

// awaitState waits until the state of the server satisfies a condition. role describes the condition for the error message.
func (s *server) awaitState(role string, holds func(state) bool) {
	s.t.Helper()
	const timeout = 3 * time.Minute
	for end := time.Now().Add(timeout); !holds(s.state()); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(end) {
			s.t.Fatalf("%s does not become %s: %+v", s.name, role, s.state())
		}
	}
}

func freeAddr(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return l.Addr().String()
}

// leaderURL returns an address for psql, which leads to the current leader of the servers.
func leaderURL(servers ...*server) string {
	var addrs []string
	for _, s := range servers {
		addrs = append(addrs, s.postgresAddr)
	}
	return fmt.Sprintf("postgresql://postgres@%s/postgres?target_session_attrs=read-write&connect_timeout=2", strings.Join(addrs, ","))
}
