package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// ttlMirror is a mirror between two regions, whose source has keys with TTLs.
type ttlMirror struct {
	*regions
	from, to       string
	source, target *client.Client
	process        *kvctlProcess
	keys           []string
}

// startTTLMirror writes a key with a TTL, and starts the mirror of the given kvctl.
func (m *regions) startTTLMirror(t *testing.T, mirrorKvctl *kvctl, from, to string) *ttlMirror {
	t.Helper()
	connect := func(name string) *client.Client {
		cfg := client.Config{Endpoints: m.clusters[name].Endpoints(), TokenFile: filepath.Join(m.dir, "token"), Timeout: cluster.WaitTimeout}
		c, err := client.New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		return c
	}

	x := &ttlMirror{regions: m, from: from, to: to, source: connect(from), target: connect(to)}
	x.put(t, "copied")
	x.process = mirrorKvctl.start(t, "--context", to, "mirror", "follow", from)
	x.awaitTTLs(t)
	return x
}

func (x *ttlMirror) put(t *testing.T, name string) {
	t.Helper()
	key := x.from + "/" + name
	x.keys = append(x.keys, key)
	x.runOK(t, "--context", x.from, "put", key, "v", "--ttl", "1h")
}

// renew renews the lease ID of a key once the standby's grace period no longer covers that.
func (x *ttlMirror) renew(t *testing.T, name string) {
	t.Helper()
	kv, err := x.source.Get(t.Context(), x.from+"/"+name)
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Until(client.TimeOf(kv.ModRevision).Add(40 * time.Second)))
	if _, err := x.source.KeepAlive(t.Context(), kv.Lease); err != nil {
		t.Fatal(err)
	}
}

// checkTTLs returns an error unless each key expires in the target up to a minute after it does in the source.
func (x *ttlMirror) checkTTLs(t *testing.T) error {
	for _, key := range x.keys {
		var expires [2]time.Time
		for i, c := range []*client.Client{x.source, x.target} {
			kv, err := c.Get(t.Context(), key)
			if err != nil {
				return err
			}
			info, err := c.Admin().LeaseTTL(t.Context(), kv.Lease)
			if err != nil {
				return err
			}
			expires[i] = time.Now().Add(info.Left)
		}
		if late := expires[1].Sub(expires[0]); late < 0 || late > time.Minute {
			return fmt.Errorf("%s expires %v later in the target, want up to a minute", key, late)
		}
	}
	return nil
}

func (x *ttlMirror) awaitTTLs(t *testing.T) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 200*time.Millisecond, func() error { return x.checkTTLs(t) })
}

func (x *ttlMirror) awaitTargetLeases(t *testing.T, want int) {
	t.Helper()
	poll.Eventually(t, cluster.WaitTimeout, 200*time.Millisecond, func() error {
		leases, err := x.target.Leases(t.Context())
		if err == nil && len(leases) != want {
			return fmt.Errorf("the target has %d leases, want %d", len(leases), want)
		}
		return err
	})
}

// promote returns the notices of the promotion.
func (x *ttlMirror) promote(t *testing.T) string {
	t.Helper()
	promoted := x.run(t, "--context", x.to, "mirror", "promote")
	if promoted.status != statusOK {
		t.Fatalf("promote exited with status %d: %s", promoted.status, promoted.stderr)
	}
	x.process.awaitEnd(t)
	return promoted.stderr
}

// renewAndPromote checks that a promotion carries over a last-moment renewal, and everything else.
func (x *ttlMirror) renewAndPromote(t *testing.T, name string) {
	t.Helper()
	x.renew(t, name)
	if notices := x.promote(t); strings.Contains(notices, "not carried over") {
		t.Errorf("the promotion printed %q, want everything carried over", notices)
	}
	if err := x.checkTTLs(t); err != nil {
		t.Error(err)
	}
}

// upgrade restarts a cluster with the current release, and finalizes the upgrade.
func (x *ttlMirror) upgrade(t *testing.T, name string, cl *client.Client) {
	t.Helper()
	c := x.clusters[name]
	c.Stop(0)
	c.Node(0).Program = ""
	c.StartNode(0)
	c.WaitHealthy(cluster.WaitTimeout)
	x.put(t, "unfinalized")
	x.awaitTTLs(t)

	poll.Eventually(t, cluster.WaitTimeout, time.Second, func() error {
		got, err := cl.Admin().FinishUpgrade(t.Context())
		if err == nil && got < level.StoredTTL {
			return fmt.Errorf("got feature level %d, want at least %d", got, level.StoredTTL)
		}
		return err
	})
	x.put(t, "finalized")
	x.awaitTTLs(t)
}

// TestMirrorTTLsAcrossReleases: TTLs and their renewals are mirrored from 1.1.0, to it, and across an upgrade of either cluster.
func TestMirrorTTLsAcrossReleases(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for the grace period of TTLs in real time")
	}
	t.Parallel()
	released := cluster.BuildAsReleased(t, "d3d35f90")
	run := func(name, eastProgram string, test func(*testing.T, *regions)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, startSeededRegions(t, eastProgram))
		})
	}

	run("there and back", released, func(t *testing.T, m *regions) {
		there := m.startTTLMirror(t, m.kvctl, "east", "west")
		there.put(t, "streamed")
		there.renewAndPromote(t, "copied")

		back := m.startTTLMirror(t, m.kvctl, "west", "east")
		back.keys = append(back.keys, there.keys...)
		for range 3 {
			back.put(t, "rewritten")
			back.awaitTTLs(t)
		}
		back.awaitTargetLeases(t, 4)
		back.renewAndPromote(t, "copied")
	})

	run("upgrade of the source", released, func(t *testing.T, m *regions) {
		x := m.startTTLMirror(t, m.kvctl, "east", "west")
		x.upgrade(t, "east", x.source)
		x.awaitTargetLeases(t, 2) // for the keys from before the upgrade
		x.renewAndPromote(t, "finalized")
	})

	run("upgrade of the target", released, func(t *testing.T, m *regions) {
		m.runOK(t, "--context", "west", "auth", "on")
		x := m.startTTLMirror(t, m.kvctl, "west", "east")
		x.awaitTargetLeases(t, 1)
		x.upgrade(t, "east", x.target)
		x.awaitTargetLeases(t, 0)
		x.renewAndPromote(t, "copied")
	})

	releasedKvctl := func(m *regions) *kvctl {
		return &kvctl{binary: filepath.Join(filepath.Dir(released), "kvctl"), env: m.env}
	}
	run("released kvctl", "", func(t *testing.T, m *regions) {
		x := m.startTTLMirror(t, releasedKvctl(m), "east", "west")
		x.put(t, "streamed")
		x.awaitTTLs(t)
		x.renew(t, "streamed")
		if notices := x.promote(t); !strings.Contains(notices, "renewals of keys with TTLs") {
			t.Errorf("the promotion printed %q, want a notice about renewals", notices)
		}
		t.Logf("after the renewal: %v", x.checkTTLs(t))
	})

	run("upgrade of kvctl", "", func(t *testing.T, m *regions) {
		x := m.startTTLMirror(t, releasedKvctl(m), "east", "west")
		x.put(t, "streamed")
		x.awaitTTLs(t)
		x.awaitTargetLeases(t, 2)
		x.renew(t, "streamed")
		x.process.signal(t, os.Interrupt)
		x.process.awaitEnd(t)

		x.process = m.start(t, "--context", "west", "mirror", "follow", "east")
		x.awaitTTLs(t)
		x.awaitTargetLeases(t, 1) // for the renewed key
		x.renewAndPromote(t, "copied")
	})
}
