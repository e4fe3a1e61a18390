package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// regions has two clusters with authentication enabled, east and west. Its kvctl has a context for each administrator.
type regions struct {
	*kvctl
	dir        string // has a file with the administrator's token for each cluster
	clusters   map[string]*cluster.Cluster
	appClients map[string]*client.Client // clients of a user who may write shop/
}

func startRegions(t *testing.T) *regions {
	t.Helper()
	dir := t.TempDir()
	m := &regions{kvctl: newKvctl(t), dir: dir, clusters: map[string]*cluster.Cluster{}, appClients: map[string]*client.Client{}}
	m.env = []string{"KVCTL_CONFIG=" + filepath.Join(dir, "contexts.yaml")}

	for _, name := range []string{"east", "west"} {
		c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 3})
		m.clusters[name] = c
		token := adminKvctl(t, c).runOK(t, "user", "add", "root", "--role", "admin", "--token")
		if err := os.WriteFile(filepath.Join(dir, name), []byte(token), 0o600); err != nil {
			t.Fatal(err)
		}
		m.runOK(t, "context", "add", name, "--endpoints", strings.Join(c.Endpoints(), ","), "--token-file", filepath.Join(dir, name))
		m.runOK(t, "--context", name, "auth", "on")

		m.runOK(t, "--context", name, "role", "grant", "app", "read,write", "shop/")
		token = m.runOK(t, "--context", name, "user", "add", "app", "--role", "app", "--token")
		app, err := client.New(client.Config{Endpoints: c.Endpoints(), Token: strings.TrimSpace(token), Timeout: cluster.WaitTimeout})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = app.Close() })
		m.appClients[name] = app
	}
	return m
}

// startWrites starts eight writers, which put keys until the cluster denies writes, or stop is closed. wait then returns
// the revision of each acknowledged key.
func (m *regions) startWrites(t *testing.T, to string, stop <-chan struct{}) (wait func() map[string]uint64) {
	var mu sync.Mutex // guards acknowledged
	acknowledged := make(map[string]uint64)
	var writers sync.WaitGroup
	for i := range 8 {
		writers.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-stop:
					return
				default:
				}

				key := fmt.Sprintf("shop/%s/%d/%d", to, i, n)
				res, err := m.appClients[to].Put(t.Context(), key, []byte("v"))
				if errors.Is(err, client.ErrDenied) {
					return
				}
				if err != nil {
					t.Errorf("put %s: %v", key, err)
					return
				}
				mu.Lock()
				acknowledged[key] = res.Revision
				mu.Unlock()
			}
		})
	}
	return func() map[string]uint64 { writers.Wait(); return acknowledged }
}

// shopKeys returns the keys below shop/ in a cluster.
func (m *regions) shopKeys(t *testing.T, in string) map[string]bool {
	t.Helper()
	keys := make(map[string]bool)
	for kv, err := range m.appClients[in].Range(t.Context(), client.Prefix("shop/"), client.KeysOnly()) {
		if err != nil {
			t.Fatal(err)
		}
		keys[kv.Key] = true
	}
	return keys
}

// awaitCopied waits until a cluster is a consistent copy of the one that it follows.
func (m *regions) awaitCopied(t *testing.T, name string) {
	t.Helper()
	for deadline := time.Now().Add(cluster.WaitTimeout); ; time.Sleep(50 * time.Millisecond) {
		if a := m.run(t, "--context", name, "mirror", "status", "-o", "json"); a.status == statusOK && strings.Contains(a.stdout, `"whole":true`) {
			return
		} else if time.Now().After(deadline) {
			t.Fatalf("%s does not become a consistent copy: %s%s", name, a.stdout, a.stderr)
		}
	}
}

// TestMirror: a planned switch to the other cluster loses no write, even under load. If a region is lost, "mirror promote"
// prints the time up to which the other cluster has all changes. Exactly the later changes are missing.
func TestMirror(t *testing.T) {
	t.Parallel()
	m := startRegions(t)
	if _, err := m.appClients["east"].Put(t.Context(), "shop/first", nil); err != nil {
		t.Fatal(err)
	}
	m.run(t, "--context", "west", "mirror", "status").wantStatus(t, statusNotFound, "is not a mirror")
	wantEqual(t, "a dry run", m.runJSON(t, "--context", "west", "mirror", "follow", "east", "--dry-run")["added"], 1.0)
	follow := m.start(t, "--context", "west", "mirror", "follow", "east")
	m.awaitCopied(t, "west")
	if _, err := m.appClients["west"].Put(t.Context(), "shop/x", nil); !errors.Is(err, client.ErrDenied) {
		t.Errorf("the following cluster accepts writes: %v", err)
	}
	if out := m.runOK(t, "--context", "west", "mirror", "status"); !strings.Contains(out, "east    following  yes") {
		t.Errorf("status prints %s", out)
	}

	waitForWrites := m.startWrites(t, "east", nil)
	time.Sleep(500 * time.Millisecond)
	m.runOK(t, "context", "add", "night", "--endpoints", strings.Join(m.clusters["west"].Endpoints(), ","), "--token-file", filepath.Join(m.dir, "west"))
	// Each cluster has its own tokens, so the mirror has left west's alone.
	promoted := m.run(t, "--context", "night", "mirror", "promote")
	wantEqual(t, "promote", promoted.stdout, "night now accepts writes; it has caught up with the source\n")
	if promoted.status != statusOK || !strings.Contains(promoted.stderr, "not carried over: users, roles or tokens") {
		t.Errorf("promote exited with status %d and printed %q, want a notice about the tokens", promoted.status, promoted.stderr)
	}
	// East monitors the mirror by the name that the service has for it.
	m.run(t, "--context", "east", "mirror", "forget", "west").wantStatus(t, statusNotFound, "currently monitored: none")

	acknowledged, copied := waitForWrites(), m.shopKeys(t, "west")
	for key := range acknowledged {
		if !copied[key] {
			t.Fatalf("after a planned switch, the acknowledged key %s is missing", key)
		}
	}
	wantEqual(t, "keys after the switch", len(copied), len(acknowledged)+1)
	if _, err := m.appClients["west"].Put(t.Context(), "shop/new", nil); err != nil {
		t.Error(err)
	}
	if a := follow.awaitEnd(t); a.status != statusConditionFailed || !strings.Contains(a.stderr, "was promoted") || strings.Contains(a.stderr, "retrying") {
		t.Errorf("the mirror of the promoted cluster ended with status %d: %s", a.status, a.stderr)
	}

	back := m.start(t, "--context", "east", "mirror", "follow", "west")
	m.awaitCopied(t, "east")
	stop := make(chan struct{})
	waitForWrites = m.startWrites(t, "west", stop)
	time.Sleep(500 * time.Millisecond)
	back.signal(t, os.Kill) // the mirror runs in the lost region
	time.Sleep(100 * time.Millisecond)
	close(stop)
	acknowledged = waitForWrites()

	m.clusters["west"].Kill(0)
	m.run(t, "--context", "east", "mirror", "promote", "--timeout", "1s").wantStatus(t, statusFailed, "is permanently lost, pass --source-lost")
	lost := m.runJSON(t, "--context", "east", "mirror", "promote", "--source-lost")
	upTo, err := time.Parse("2006-01-02T15:04:05.000Z", jsonString(t, lost["up_to"]))
	if err != nil {
		t.Fatal(err)
	}

	copied = m.shopKeys(t, "east")
	missing := 0
	for key, revision := range acknowledged {
		writtenAt := client.TimeOf(revision)
		switch {
		case writtenAt.Before(upTo) && !copied[key]:
			t.Errorf("%s of %v is missing, although promote reports all changes up to %v", key, writtenAt, upTo)
		case writtenAt.After(upTo) && copied[key]:
			t.Errorf("%s of %v exists, although promote reports no changes after %v", key, writtenAt, upTo)
		case !copied[key]:
			missing++
		}
	}
	if missing == 0 || missing == len(acknowledged) {
		t.Errorf("%d of %d keys are missing, want some, but not all", missing, len(acknowledged))
	}
	if _, err := m.appClients["east"].Put(t.Context(), "shop/last", nil); err != nil {
		t.Error(err)
	}
}
