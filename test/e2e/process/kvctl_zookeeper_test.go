package process

import (
	"fmt"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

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
	k := newKvctl(t, c.Endpoints()...)
	k.runOK(t, "zookeeper", "copy", addr+"/old", addr+"/new")

	setACL("/old/readonly", zk.PermAll)
	create("/old/readonly/later")
	for _, path := range []string{"/old/readonly", "/old/writable"} {
		if _, err := trees.Set(path, []byte("changed"), -1); err != nil {
			t.Fatal(err)
		}
	}
	setACL("/old/readonly", zk.PermRead|zk.PermAdmin)

	wantEqual(t, "second copy", k.runOK(t, "zookeeper", "copy", addr+"/old", addr+"/new"), "copied 6 znodes\n")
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

	k := newKvctl(t, c.Endpoints()...)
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
	result := k.run(t, append(args, "-o", "json")...)
	result.wantStatus(t, statusFailed, "too low", "ADMIN")
	wantEqual(t, "last counter that is not preserved", fmt.Sprint(jsonList(t, decodeObject(t, result.stdout)["not_preserved"])[1]),
		"map[copy:0 counter:version path:/new/ids/child source:1]")
}
