package etcdapi

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// TestMembers: clients get the addresses of the nodes. Each keyspace has ports and addresses of its own.
func TestMembers(t *testing.T) {
	t.Parallel()
	node := startNode(t, Options{ChangeNode: func(c *server.Config) { c.ListenEtcd += "," + anyAddr + "=events" }})
	_, err := Dial(t, node.EtcdAddrs()[1]).KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("k")})
	if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "kvctl etcd create events") {
		t.Errorf("a read in a keyspace that does not exist: %v", err)
	}

	if _, err := kvdClient(t, client.Config{Endpoints: []string{node.ClientAddr()}}).Admin().CreateKeyspace(t.Context(), "events", 2); err != nil {
		t.Fatal(err)
	}

	for i, addr := range node.EtcdAddrs() {
		c := Dial(t, addr)
		list, err := c.Cluster.MemberList(t.Context(), &etcdpb.MemberListRequest{})
		if err != nil {
			t.Fatal(err)
		}
		if len(list.Members) != 1 {
			t.Fatalf("port %d: the members are %v, want one", i, list.Members)
		}
		m := list.Members[0]
		if m.Name != node.Name() || strings.Join(m.ClientURLs, " ") != "http://"+addr || m.ID != list.Header.MemberId || m.ID == 0 || list.Header.ClusterId == 0 {
			t.Errorf("port %d at %s: the member is %v, and the header %v", i, addr, m, list.Header)
		}

		put, err := c.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte(addr)})
		if err != nil {
			t.Fatal(err)
		}
		if put.Header.ClusterId != list.Header.ClusterId || put.Header.MemberId != m.ID {
			t.Errorf("a put has the header %v, want the ids of %v", put.Header, list.Header)
		}

		state, err := c.Maintenance.Status(t.Context(), &etcdpb.StatusRequest{})
		if err != nil {
			t.Fatal(err)
		}
		if state.Leader != m.ID || !strings.HasPrefix(state.Version, "3.7.") || state.RaftTerm == 0 || state.RaftAppliedIndex == 0 ||
			state.DbSize == 0 || len(state.Errors) > 0 || state.Header.Revision < put.Header.Revision {
			t.Errorf("after a put at %d, the status is %v", put.Header.Revision, state)
		}
	}

	for _, addr := range node.EtcdAddrs() { // each keyspace has its own value
		got, err := Dial(t, addr).KV.Range(t.Context(), &etcdpb.RangeRequest{Key: []byte("k")})
		if err != nil {
			t.Fatal(err)
		}
		if len(got.Kvs) != 1 || string(got.Kvs[0].Value) != addr {
			t.Errorf("the port at %s has %v", addr, got.Kvs)
		}
	}
}

// TestMaintenance: maintenance requests work as in etcd, or are rejected with etcd's errors.
func TestMaintenance(t *testing.T) {
	node := startNode(t, Options{})
	c := Dial(t, node.EtcdAddrs()[0])
	put := func(value string) int64 {
		resp, err := c.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte(value)})
		if err != nil {
			t.Fatal(err)
		}
		return resp.Header.Revision
	}

	hash := func(rev int64) uint32 {
		resp, err := c.Maintenance.HashKV(t.Context(), &etcdpb.HashKVRequest{Revision: rev})
		if err != nil {
			t.Fatal(err)
		}
		if (rev != 0 && resp.HashRevision != rev) || resp.Header.Revision < rev {
			t.Errorf("the hash at revision %d has %v", rev, resp)
		}
		return resp.Hash
	}

	first := put("1")
	hashAtFirst := hash(first)
	second := put("2")
	if now := hash(0); hash(first) != hashAtFirst || hash(second) != now || now == hashAtFirst {
		t.Errorf("the hash at revision %[2]d was %[1]d and is %[3]d, and at %[5]d it is %[4]d", hashAtFirst, first, hash(first), now, second)
	}

	_, err := c.Maintenance.HashKV(t.Context(), &etcdpb.HashKVRequest{Revision: second + 1<<40})
	wantError(t, "hash at a future revision", err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	if _, err := c.KV.Compact(t.Context(), &etcdpb.CompactionRequest{Revision: second}); err != nil {
		t.Fatal(err)
	}
	_, err = c.Maintenance.HashKV(t.Context(), &etcdpb.HashKVRequest{Revision: first})
	wantError(t, "hash at a compacted revision", err, codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")

	if _, err := c.Maintenance.Defragment(t.Context(), &etcdpb.DefragmentRequest{}); err != nil {
		t.Error(err)
	}
	alarms, err := c.Maintenance.Alarm(t.Context(), &etcdpb.AlarmRequest{})
	if err != nil || len(alarms.Alarms) > 0 {
		t.Errorf("the alarms are %v, %v", alarms, err)
	}

	_, err = c.Maintenance.MoveLeader(t.Context(), &etcdpb.MoveLeaderRequest{TargetID: 1})
	wantError(t, "a leader that is no member", err, codes.FailedPrecondition, "etcdserver: bad leader transferee")
	_, err = c.Maintenance.Downgrade(t.Context(), &etcdpb.DowngradeRequest{Action: etcdpb.DowngradeRequest_ENABLE, Version: "3.6.0"})
	wantError(t, "a downgrade", err, codes.FailedPrecondition, "etcdserver: not capable")
	_, err = c.Cluster.MemberAdd(t.Context(), &etcdpb.MemberAddRequest{PeerURLs: []string{"http://" + loopback.Free(t, 1)[0]}})
	wantError(t, "a new member", err, codes.FailedPrecondition, "etcdserver: not capable")

	snapshot, err := c.Maintenance.Snapshot(t.Context(), &etcdpb.SnapshotRequest{})
	if err == nil {
		_, err = snapshot.Recv()
	}
	if status.Code(err) != codes.Unimplemented || !strings.Contains(err.Error(), "kvctl backup") {
		t.Errorf("a snapshot: %v", err)
	}
}
