package process

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/integration/etcdapi"
)

// TestCreateKeyspace: after "kvctl etcd create", nodes with a port for the keyspace serve it immediately, on the requested
// shard.
func TestCreateKeyspace(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Args: []string{"--listen-etcd", "127.0.0.1:0,127.0.0.1:0=events"}})
	k := newKvctl(t, c.Node(0).ClientAddr)

	k.run(t, "etcd", "create", "events", "--shard", "7").wantStatus(t, statusConditionFailed, "there is no shard 7")
	if out := k.runOK(t, "etcd", "create", "events", "--shard", "2"); !strings.Contains(out, "on shard 2") || strings.Contains(out, "no node") {
		t.Errorf("create prints %q", out)
	}
	k.run(t, "etcd", "create", "events", "--shard", "1").wantStatus(t, statusConditionFailed, "already exists on shard 2")
	if out := k.runOK(t, "etcd", "create", "logs"); !strings.Contains(out, "--listen-etcd HOST:PORT=logs") {
		t.Errorf("create without a node that serves it prints %q", out)
	}

	spaces := jsonList(t, wantFields(t, k.runJSON(t, "etcd", "list"), "keyspaces:list")["keyspaces"])
	if len(spaces) != 3 {
		t.Fatalf("the keyspaces are %v", spaces)
	}
	for i, name := range []string{"default", "events", "logs"} {
		s := wantFields(t, spaces[i], "name:string", "shard:number", "prefix:string", "endpoints:list")
		wantEqual(t, "name", s["name"], name)
		endpoints := jsonList(t, s["endpoints"])
		if (len(endpoints) == 1) != (name != "logs") {
			t.Errorf("keyspace %s has the endpoints %v", name, endpoints)
		}
		for _, addr := range endpoints {
			conn := etcdapi.Dial(t, jsonString(t, addr))
			if _, err := conn.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte(name)}); err != nil {
				t.Fatal(err)
			}
			wantEqual(t, "value behind the prefix", k.runOK(t, "get", jsonString(t, s["prefix"])+"kk"), name)
		}
	}
}

// TestEtcdMembers: all nodes return the same members and the same hash of the data to etcd clients.
func TestEtcdMembers(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Args: []string{"--listen-etcd", "127.0.0.1:0"}})
	k := newKvctl(t, c.Node(0).ClientAddr)
	var endpoints []any
	eventually(t, func() bool { // a node publishes its addresses after it has started
		spaces := jsonList(t, wantFields(t, k.runJSON(t, "etcd", "list"), "keyspaces:list")["keyspaces"])
		endpoints = jsonList(t, wantFields(t, spaces[0], "name:string", "shard:number", "prefix:string", "endpoints:list")["endpoints"])
		return len(endpoints) == 3
	})

	conns := map[uint64]*etcdapi.Conn{}
	var members string
	for _, addr := range endpoints {
		conn := etcdapi.Dial(t, jsonString(t, addr))
		var resp *etcdpb.MemberListResponse
		eventually(t, func() bool {
			var err error
			resp, err = conn.Cluster.MemberList(t.Context(), &etcdpb.MemberListRequest{})
			if err != nil {
				t.Fatal(err)
			}
			return !slices.ContainsFunc(endpoints, func(addr any) bool { return !strings.Contains(fmt.Sprint(resp.Members), jsonString(t, addr)) })
		})
		if now := fmt.Sprint(resp.Members); (members != "" && now != members) || len(resp.Members) != 3 {
			t.Errorf("one node returns the members %s, another one %s", members, now)
		}
		members = fmt.Sprint(resp.Members)
		conns[resp.Header.MemberId] = conn
	}

	put, err := slices.Collect(maps.Values(conns))[0].KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	if err != nil {
		t.Fatal(err)
	}
	hashes := map[uint32]bool{}
	for id, conn := range conns {
		hash, err := conn.Maintenance.HashKV(t.Context(), &etcdpb.HashKVRequest{Revision: put.Header.Revision})
		if err != nil {
			t.Fatal(err)
		}
		hashes[hash.Hash] = true

		var state *etcdpb.StatusResponse
		eventually(t, func() bool { // there may be an election
			state, err = conn.Maintenance.Status(t.Context(), &etcdpb.StatusRequest{})
			if err != nil {
				t.Fatal(err)
			}
			return state.Leader != 0
		})
		if conns[state.Leader] == nil {
			t.Errorf("according to member %x, the leader is %x, which is no member", id, state.Leader)
		}

		_, err = conn.Maintenance.MoveLeader(t.Context(), &etcdpb.MoveLeaderRequest{TargetID: id})
		if err == nil || (!strings.Contains(err.Error(), "etcdserver: not leader") && !strings.Contains(err.Error(), "etcdserver: bad leader transferee")) {
			t.Errorf("MoveLeader to a member that leads already, or on a follower, returns %v", err)
		}
	}
	if len(hashes) != 1 {
		t.Errorf("the nodes have different hashes of the same revision: %v", hashes)
	}
}
