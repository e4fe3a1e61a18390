//go:build patroni

package patroni

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// startEtcd starts a single-node etcd, and returns its client address.
func startEtcd(t *testing.T) string {
	t.Helper()
	client, peer := "http://"+freeAddr(t), "http://"+freeAddr(t)
	cmd := exec.Command("etcd", "--data-dir", t.TempDir(), "--listen-client-urls", client, "--advertise-client-urls", client,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", "default="+peer)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // it may have ended
		_ = cmd.Wait()
	})
	return strings.TrimPrefix(client, "http://")
}

// copyCommand returns the command in docs/compatibility/migrating-from-etcd.md that copies Patroni's keys.
func copyCommand(t *testing.T) string {
	t.Helper()
	page, err := os.ReadFile("../../../docs/compatibility/migrating-from-etcd.md")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(page), "   for key in")
	loop, _, ok := strings.Cut(rest, "```")
	if !ok {
		t.Fatal("docs/compatibility/migrating-from-etcd.md does not say how to copy Patroni's keys")
	}
	return "for key in" + loop
}

// TestMoveFromEtcd: Patroni moves from a running etcd to kvd and back. No write to PostgreSQL fails meanwhile.
func TestMoveFromEtcd(t *testing.T) {
	t.Parallel()
	old, c := startEtcd(t), cluster.Start(t, cluster.Options{Etcd: true})
	leader, other := newServer(t, "pg1", etcdSettings(old)), newServer(t, "pg2", etcdSettings(old))
	leader.start()
	leader.awaitState("the leader", state.isLeader)
	other.start()
	other.awaitState("the standby", func(s state) bool { return s.SyncStandby })

	w := &writer{t: t, database: leaderURL(leader, other)}
	if _, err := w.psql(t.Context(), "create table orders (n int)"); err != nil {
		t.Fatal(err)
	}
	stop := w.start()
	before := leader.state()

	run := func(env, script string) {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "bash", "-euo", "pipefail", "-c", script)
		cmd.Env = append(cmd.Environ(), strings.Fields("ETCDCTL_API=3 LANG=C.UTF-8 "+env)...)
		out, err := cmd.CombinedOutput()
		t.Logf("%s\n%s", strings.TrimSpace(script), out)
		if err != nil {
			t.Fatal(err)
		}
	}

	patronictl := "patronictl -c " + leader.file("patroni.yml")
	for _, to := range []struct {
		env       string
		endpoints []string
	}{
		{"OLD=" + old + " NEW=" + c.EtcdEndpoints()[0], c.EtcdEndpoints()},
		{"OLD=" + c.EtcdEndpoints()[0] + " NEW=" + old, []string{old}},
	} {
		run("", patronictl+" pause --wait")
		run(to.env, copyCommand(t))
		leader.restart(to.endpoints)
		leader.awaitState("the leader", state.isLeader)
		other.restart(to.endpoints)
		other.awaitState("the standby", func(s state) bool { return s.State == "running" })
		run("", patronictl+" resume --wait && "+patronictl+" list")
		other.awaitState("the standby", func(s state) bool { return s.SyncStandby })

		time.Sleep(ttl) // so that a lease that only exists in the old store has expired
		if now := leader.state(); now != before {
			t.Errorf("after the move, the state of the leader is %+v, before it was %+v", now, before)
		}
	}

	if acked := stop(); w.failed.Load() > 0 {
		t.Errorf("%d writes failed, and %d were acknowledged", w.failed.Load(), len(acked))
	}
}
