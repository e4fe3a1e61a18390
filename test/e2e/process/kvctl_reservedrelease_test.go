package process

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestReservedKeysWithReleasedKvctl: the kvctl of the previous release backs up, restores, exports and mirrors queues, although
// ranges exclude their keys.
func TestReservedKeysWithReleasedKvctl(t *testing.T) {
	t.Parallel()
	endpoints := cluster.Start(t, cluster.Options{}).Endpoints()
	current := newKvctl(t, endpoints...)
	released := &kvctl{binary: cluster.BuildLatestKvctl(t), env: current.env}
	wantJob := func(k *kvctl, after string) {
		t.Helper()
		if got := k.runOK(t, "queue", "depth", "mail"); !strings.HasPrefix(got, "1 waiting") {
			t.Fatalf("after the %s, the queue has %s, want 1 waiting", after, got)
		}
	}
	current.runOK(t, "queue", "push", "mail", "job")
	current.runOK(t, "put", "queued-at", "1")

	if got := released.runOK(t, "export", "-", "--format", "jsonl"); !strings.Contains(got, "queue/{mail}/") {
		t.Errorf("the export lacks the queue: %s", got)
	}

	backup := filepath.Join(t.TempDir(), "backup")
	released.runOK(t, "backup", "create", backup)
	released.runOK(t, "del", "--all")
	released.runOK(t, "backup", "restore", backup)
	wantJob(current, "restore")

	standbyEndpoints := cluster.Start(t, cluster.Options{}).Endpoints()
	standby := newKvctl(t, standbyEndpoints...)
	mirror := &kvctl{binary: released.binary, env: []string{"KVCTL_CONFIG=" + filepath.Join(t.TempDir(), "contexts.yaml")}}
	mirror.runOK(t, "context", "add", "source", "--endpoints", strings.Join(endpoints, ","))
	mirror.runOK(t, "context", "add", "standby", "--endpoints", strings.Join(standbyEndpoints, ","))
	mirror.start(t, "--context", "standby", "mirror", "follow", "source")
	current.runOK(t, "queue", "push", "later", "job")
	current.runOK(t, "put", "last", "1")
	standby.runUntilOK(t, "get", "last")
	standby.runUntilOK(t, "get", "queued-at")
	wantJob(standby, "mirror's copy")
	if got := standby.runOK(t, "queue", "depth", "later"); !strings.HasPrefix(got, "1 waiting") {
		t.Errorf("the mirror has missed a push: %s", got)
	}
}
