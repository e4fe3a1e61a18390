package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// startSeededRegions sets up east and west with the same users, as in the manual. eastProgram is as in cluster.Node.
func startSeededRegions(t *testing.T, eastProgram string) *regions {
	t.Helper()
	m := &regions{kvctl: newKvctl(t), dir: t.TempDir(), clusters: map[string]*cluster.Cluster{}}
	m.env = []string{"KVCTL_CONFIG=" + filepath.Join(m.dir, "contexts.yaml")}
	for name, program := range map[string]string{"east": eastProgram, "west": ""} {
		c := cluster.New(t, cluster.Options{Nodes: 1, Shards: 2})
		c.Node(0).Program = program
		c.StartNode(0)
		c.WaitHealthy(cluster.WaitTimeout)
		m.clusters[name] = c
	}

	tokenFile, backup := filepath.Join(m.dir, "token"), filepath.Join(m.dir, "backup")
	token := adminKvctl(t, m.clusters["east"]).runOK(t, "user", "add", "root", "--role", "admin", "--token")
	if err := os.WriteFile(tokenFile, []byte(token), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range m.clusters {
		m.runOK(t, "context", "add", name, "--endpoints", strings.Join(c.Endpoints(), ","), "--token-file", tokenFile)
	}
	m.runOK(t, "--context", "east", "auth", "on")
	m.runOK(t, "--context", "east", "backup", "create", backup)
	adminKvctl(t, m.clusters["west"]).runOK(t, "backup", "restore", backup, "--access")
	return m
}

// switchOver mirrors a cluster and promotes its standby. It checks that a key with a TTL and a quota arrive.
func (m *regions) switchOver(t *testing.T, from, to string) kvctlResult {
	t.Helper()
	m.runOK(t, "--context", from, "put", from, "old")
	follow := m.start(t, "--context", to, "mirror", "follow", from)
	m.awaitCopied(t, to)
	m.runOK(t, "--context", from, "put", from, "new", "--ttl", "30d")
	m.runOK(t, "--context", from, "quota", "set", from+"/", "--keys", "5")

	promoted := m.run(t, "--context", to, "mirror", "promote")
	if promoted.status != statusOK {
		t.Fatalf("promote exited with status %d: %s", promoted.status, promoted.stderr)
	}
	ended := follow.awaitEnd(t)
	wantEqual(t, "status of the mirror", ended.status, statusConditionFailed)
	if strings.Contains(ended.stderr, "does not recognize") {
		t.Errorf("the mirror printed %q, want no unsupported requests", ended.stderr)
	}

	kv := m.runJSON(t, "--context", to, "get", from)
	wantEqual(t, "mirrored value", strings.TrimSpace(m.runOK(t, "--context", to, "get", from)), "new")
	if jsonString(t, kv["lease"]) == "" {
		t.Errorf("%s has %v, want a TTL", to, kv)
	}
	if quotas := m.runOK(t, "--context", to, "quota", "list"); !strings.Contains(quotas, from+"/") {
		t.Errorf("%s has the quotas %q, want one for %s/", to, quotas, from)
	}
	return promoted
}

// TestSwitchoverAndBack: between clusters with the same users, a switchover loses nothing. A cluster can be demoted manually.
func TestSwitchoverAndBack(t *testing.T) {
	t.Parallel()
	m := startSeededRegions(t, "")
	wantEqual(t, "switchover", m.switchOver(t, "east", "west").stdout, "west now accepts writes; no data was lost\n")
	m.runOK(t, "--context", "west", "user", "add", "late")
	wantEqual(t, "failback", m.switchOver(t, "west", "east").stdout, "east now accepts writes; no data was lost\n")

	m.run(t, "--context", "east", "auth", "read-only", "off", "--demote").wantStatus(t, statusUsage, "requires 'on'")
	m.runOK(t, "--context", "east", "auth", "read-only", "on", "--demote")
	if put := m.run(t, "--context", "east", "put", "k", "v"); !strings.Contains(put.stderr, "its standby was promoted") {
		t.Errorf("an administrator's put printed %q, want a denial", put.stderr)
	}
	adminKvctl(t, m.clusters["east"]).runOK(t, "user", "add", "rescue")
	m.runOK(t, "--context", "east", "auth", "read-only", "off")
	m.runOK(t, "--context", "east", "put", "k", "v")
}

// TestMirrorAcrossReleases: a mirror works from the latest release to the current version and back.
func TestMirrorAcrossReleases(t *testing.T) {
	t.Parallel()
	m := startSeededRegions(t, cluster.BuildLatest(t))
	wantEqual(t, "switchover", m.switchOver(t, "east", "west").stdout, "west now accepts writes; no data was lost\n")
	wantEqual(t, "failback", m.switchOver(t, "west", "east").stdout, "east now accepts writes; no data was lost\n")
	m.runOK(t, "--context", "east", "put", "k", "v")
}
