package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// newCopyKvctl returns a kvctl that keeps the login of its copies in a temporary directory.
func newCopyKvctl(t *testing.T) *kvctl {
	k := newKvctl(t)
	k.env = append(k.env, "KVCTL_CONFIG="+filepath.Join(t.TempDir(), "contexts"))
	return k
}

// TestCopyNeverExposesZnodes: no other client can read a protected znode or write a read-only one while 'kvctl zookeeper copy' runs,
// after it has stopped half-way, or during its rerun.
func TestCopyNeverExposesZnodes(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	addr := c.Node(0).ZooKeeperAddr
	owner, stranger := dialZooKeeper(t, c), dialZooKeeper(t, c)
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	check(errors.Join(owner.AddAuth("digest", []byte("app:password")), owner.AddAuth("digest", []byte("other:password"))))

	createZnodes(t, owner, "/old", "/old/a", "/old/a/b")
	acls := map[string][]zk.ACL{
		"/secret":    zk.DigestACL(zk.PermAll, "app", "password"),
		"/readonly":  zk.WorldACL(zk.PermRead),
		"/a/b/other": zk.DigestACL(zk.PermAll, "other", "password"),
	}
	for path, acl := range acls {
		_, err := owner.Create("/old"+path, []byte("hunter2"), zk.FlagPersistent, acl)
		check(err)
	}

	probe := func() {
		if data, _, err := stranger.Get("/new/secret"); err == nil {
			t.Errorf("a stranger has read %q", data)
		}
		if _, err := stranger.Set("/new/readonly", nil, -1); err == nil {
			t.Error("a stranger has written a read-only znode")
		}
	}
	done := make(chan struct{})
	var prober sync.WaitGroup
	defer prober.Wait()
	defer close(done)
	prober.Go(func() {
		for !t.Failed() {
			select {
			case <-done:
				return
			default:
				probe()
			}
		}
	})

	// The first run lacks a login for the last znode, and stops before it has finished any.
	k, logins := newCopyKvctl(t), filepath.Join(t.TempDir(), "logins")
	args := []string{"zookeeper", "copy", addr + "/old", addr + "/new", "--from-logins", logins}
	check(os.WriteFile(logins, []byte("app:password\n"), 0o600))
	k.run(t, args...).wantStatus(t, statusFailed, "stopped after copying 5 znodes")
	probe()

	check(os.WriteFile(logins, []byte("app:password\nother:password\n"), 0o600))
	wantEqual(t, "rerun", k.runOK(t, args...), "copied 6 znodes\n")

	// Once a protected znode is complete, only its own users can overwrite it.
	k.run(t, args...).wantStatus(t, statusFailed, "--to-logins")
	_, err := owner.Set("/old/secret", []byte("hunter2"), -1)
	check(err)
	wantEqual(t, "second rerun", k.runOK(t, append(args, "--to-logins", logins)...), "copied 6 znodes\n")

	for path, want := range acls {
		data, _, err := owner.Get("/new" + path)
		check(err)
		wantEqual(t, "data of "+path, string(data), "hunter2")
		acl, _, err := owner.GetACL("/new" + path)
		check(err)
		if !slices.Equal(acl, want) {
			t.Errorf("%s has the ACL %v, want %v", path, acl, want)
		}
	}
}

// TestCopyZnodesWithAuthentication: a cluster with authentication rejects the copy's own login, so the copy uses that of its user.
func TestCopyZnodesWithAuthentication(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, ZooKeeper: true})
	token := adminKvctl(t, c).runOK(t, "user", "add", "root", "--role", "admin", "--token")
	k := newCopyKvctl(t).withToken(strings.TrimSpace(token))
	k.env = append(k.env, "KVCTL_CA="+filepath.Join(c.TLSDir, "ca.crt"))
	k.runOK(t, "--endpoints", c.Node(0).ClientAddr, "auth", "on")

	logins, root := filepath.Join(t.TempDir(), "logins"), dialZooKeeper(t, c)
	login := []byte("root:" + strings.TrimSpace(token))
	if err := errors.Join(os.WriteFile(logins, login, 0o600), root.AddAuth("digest", login)); err != nil {
		t.Fatal(err)
	}
	want := zk.WorldACL(zk.PermRead)
	if _, err := root.Create("/old", nil, zk.FlagPersistent, want); err != nil {
		t.Fatal(err)
	}

	addr := "tls:" + c.Node(0).ZooKeeperAddr
	k.runOK(t, "zookeeper", "copy", addr+"/old", addr+"/new", "--from-logins", logins, "--to-logins", logins)
	if acl, _, err := root.GetACL("/new"); !slices.Equal(acl, want) {
		t.Errorf("the copy has the ACL %v (%v), want %v", acl, err, want)
	}
}

// TestCopyZnodesAgain: 'kvctl zookeeper copy' can be run again after it has set ACLs that forbid writes.
func TestCopyZnodesAgain(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	addr := c.Node(0).ZooKeeperAddr
	trees := dialZooKeeper(t, c)

	create := func(path string) {
		t.Helper()
		if _, err := trees.Create(path, nil, zk.FlagPersistent, zk.WorldACL(zk.PermAll)); err != nil {
			t.Fatal(err)
		}
	}
	setACL := func(path string, permissions int32) {
		t.Helper()
		if _, err := trees.SetACL(path, zk.WorldACL(permissions), -1); err != nil {
			t.Fatal(err)
		}
	}

	for _, path := range []string{"/old", "/new", "/old/readonly", "/old/readonly/child", "/old/final", "/old/writable"} {
		create(path)
	}
	setACL("/old/readonly", zk.PermRead|zk.PermAdmin)
	setACL("/old/final", zk.PermRead)
	setACL("/old/writable", zk.PermRead|zk.PermWrite)
	k := newCopyKvctl(t)
	k.runOK(t, "zookeeper", "copy", addr+"/old", addr+"/new")

	setACL("/old/readonly", zk.PermAll)
	create("/old/readonly/later")
	for _, path := range []string{"/old/readonly", "/old/writable"} {
		if _, err := trees.Set(path, []byte("changed"), -1); err != nil {
			t.Fatal(err)
		}
	}
	setACL("/old/readonly", zk.PermRead|zk.PermAdmin)

	wantEqual(t, "second copy", k.runOK(t, "zookeeper", "copy", addr+"/old", addr+"/new", "--overwrite"), "copied 6 znodes\n")
	for path, permissions := range map[string]int32{"/new/readonly": zk.PermRead | zk.PermAdmin, "/new/writable": zk.PermRead | zk.PermWrite} {
		data, _, err := trees.Get(path)
		if err != nil {
			t.Fatal(err)
		}
		acl, _, err := trees.GetACL(path)
		if err != nil {
			t.Fatal(err)
		}
		wantEqual(t, "data of "+path, string(data), "changed")
		wantEqual(t, "permissions of "+path, acl[0].Perms, permissions)
	}
}

// TestCopyZnodesOnlyAdds: without a flag, 'kvctl zookeeper copy' writes nothing if a znode has other data, another ACL or a session.
func TestCopyZnodesOnlyAdds(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	addr := c.Node(0).ZooKeeperAddr
	trees := dialZooKeeper(t, c)
	create := func(path, data string, flags, permissions int32) {
		t.Helper()
		if _, err := trees.Create(path, []byte(data), flags, zk.WorldACL(permissions)); err != nil {
			t.Fatal(err)
		}
	}
	read := func(path string) string {
		data, _, err := trees.Get(path)
		return fmt.Sprint(string(data), " ", err)
	}

	for _, path := range []string{"/old", "/old/acl", "/old/data", "/old/data/child", "/old/session", "/old/same"} {
		create(path, "old", zk.FlagPersistent, zk.PermAll)
	}
	create("/new", "", zk.FlagPersistent, zk.PermAll)
	create("/new/acl", "old", zk.FlagPersistent, zk.PermRead)
	create("/new/data", "newer", zk.FlagPersistent, zk.PermAll)
	create("/new/session", "old", zk.FlagEphemeral, zk.PermAll)
	create("/new/same", "old", zk.FlagPersistent, zk.PermAll)

	k := newCopyKvctl(t)
	args := []string{"zookeeper", "copy", addr + "/old", addr + "/new"}
	k.run(t, args...).wantStatus(t, statusConditionFailed, "nothing was written", "3 znodes", "/new/acl", "--overwrite")
	wantEqual(t, "new znode after a rejection", read("/new/data/child"), " "+zk.ErrNoNode.Error())

	wantEqual(t, "output", k.runOK(t, append(args, "--create-only")...),
		"copied 3 znodes; kept 3 different znodes\nnot preserved: version of /new is 1 instead of 0\n")
	wantEqual(t, "newer znode", read("/new/data"), "newer <nil>")
	wantEqual(t, "its child", read("/new/data/child"), "old <nil>")
}

// TestCopyZnodesFromSlowServer: 'kvctl zookeeper copy' waits longer for a connection than the 1 s of its client library.
func TestCopyZnodesFromSlowServer(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, TLS: true, ZooKeeper: true})
	createZnodes(t, dialZooKeeper(t, c), "/old", "/old/a")
	addr := "tls:" + c.Node(0).ZooKeeperAddr

	c.Pause(0) // delays the TLS handshake
	copying := newTLSKvctl(t, c).start(t, "zookeeper", "copy", addr+"/old", addr+"/new")
	time.Sleep(3 * time.Second)
	c.Resume(0)

	result := copying.awaitEnd(t)
	result.wantStatus(t, statusOK)
	wantEqual(t, "output", result.stdout, "copied 2 znodes\n")
}

// TestCopyZnodeCounters: 'kvctl zookeeper copy' to kvd preserves versions and sequence counters of any size without replaying
// them, also when it runs again. It reports a counter that is already higher in the target.
func TestCopyZnodeCounters(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	addr := c.Node(0).ZooKeeperAddr
	trees := dialZooKeeper(t, c)

	for _, path := range []string{"/old", "/old/ids", "/old/ids/child", "/old/wrapped", "/old/final"} {
		if _, err := trees.Create(path, []byte(path), zk.FlagPersistent, zk.WorldACL(zk.PermAll)); err != nil {
			t.Fatal(err)
		}
	}
	setCounters := func(path, counters string, permissions int32) {
		t.Helper()
		if _, err := trees.SetACL(path, append(zk.WorldACL(permissions), zk.ACL{Scheme: "kvd-counters", ID: counters}), -1); err != nil {
			t.Fatal(err)
		}
	}
	setCounters("/old/ids", "2000000000,0,1200000000", zk.PermAll)
	setCounters("/old/wrapped", "3000000000,5,2147483647", zk.PermRead|zk.PermAdmin)
	setCounters("/old/final", "7,0,9", zk.PermRead)

	counters := func(path string) string {
		t.Helper()
		_, stat, err := trees.Exists(path)
		if err != nil {
			t.Fatal(err)
		}
		return fmt.Sprintf("version %d, cversion %d, aversion %d", stat.Version, stat.Cversion, stat.Aversion)
	}

	k := newCopyKvctl(t)
	args := []string{"zookeeper", "copy", addr + "/old", addr + "/new", "--max-replay", "0"}
	for range 2 {
		wantEqual(t, "output", k.runOK(t, args...), "copied 5 znodes\n")
		for _, path := range []string{"", "/ids", "/ids/child", "/wrapped", "/final"} {
			wantEqual(t, "counters of /new"+path, counters("/new"+path), counters("/old"+path))
		}
	}

	next, err := trees.Create("/new/ids/id-", nil, zk.FlagSequence, zk.WorldACL(zk.PermAll))
	if err != nil {
		t.Fatal(err)
	}
	wantEqual(t, "next sequential znode", next, "/new/ids/id-1200000000")
	wantEqual(t, "output", k.runOK(t, args...), "copied 5 znodes\nnot preserved: sequence of /new/ids is 1200000001 instead of 1200000000\n")

	setCounters("/new/ids/child", "0,0,0", zk.PermRead)
	setCounters("/old/ids/child", "1,0,0", zk.PermRead)
	result := k.run(t, append(args, "--overwrite", "-o", "json")...)
	result.wantStatus(t, statusFailed, "too low", "ADMIN")
	wantEqual(t, "last counter that is not preserved", fmt.Sprint(jsonList(t, decodeObject(t, result.stdout)["not_preserved"])[1]),
		"map[copy:0 counter:version path:/new/ids/child source:1]")
}
