package zookeeper

import (
	"context"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"net"
	"reflect"
	"runtime"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestRecordFormat: records are permanent formats, so these bytes never change.
func TestRecordFormat(t *testing.T) {
	n := &znode{
		data:            []byte("data"),
		acl:             []aclEntry{{31, "world", "anyone"}},
		czxid:           1,
		mzxid:           5 << zxidBatchIndexBits,
		ctime:           3,
		mtime:           4,
		version:         5,
		aclVersion:      6,
		owner:           7,
		childrenCreated: 8,
		pzxid:           9,
	}
	const node = "0000000000000001000000000000140000000000000000030000000000000004000000050000000600000000000000070000000100" +
		"00001f00000005776f726c6400000006616e796f6e650164617461"
	const children = "000000080000000000000009"

	if got := hex.EncodeToString(encodeNode(n)); got != node {
		t.Errorf("a znode is written as\n%s, want\n%s", got, node)
	}
	if got := hex.EncodeToString(encodeChildren(n)); got != children {
		t.Errorf("children are written as %s, want %s", got, children)
	}

	value, _ := hex.DecodeString(node)
	got := decodeNode(client.KeyValue{Value: value, ModRevision: 2})
	value, _ = hex.DecodeString(children)
	got.decodeChildren(client.KeyValue{Value: value, ModRevision: 3})
	n.czxid, n.revision = 2<<zxidBatchIndexBits|1, 2
	n.pzxid, n.childrenRevision = 3<<zxidBatchIndexBits|9, 3
	if !reflect.DeepEqual(got, n) {
		t.Errorf("read %+v, want %+v", got, n)
	}
	if key := sessionKey(0xab); key != "s00000000000000ab" {
		t.Error(key)
	}
}

// TestSizeInMemory: the bound on the size of a tree covers the memory that it takes, and is not far above.
func TestSizeInMemory(t *testing.T) {
	heap := func() int64 {
		for range 3 { // pools keep what earlier tests have used for two cycles
			runtime.GC()
		}
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}

	before := heap()
	tree := newTree(&Server{prefix: "{zookeeper/default}"})
	for i := range 50_000 {
		n := &znode{acl: openACL, data: make([]byte, 100), czxid: 1, mzxid: 1}
		e := &client.Event{KV: client.KeyValue{Key: tree.server.prefix + nodeKey(fmt.Sprintf("/%03d", i/100)), Value: encodeNode(n), ModRevision: uint64(i + 1)}}
		if i%100 > 0 {
			e.KV.Key += fmt.Sprintf("/%010d", i)
		}
		tree.apply(client.Update{Events: []*client.Event{e}, Revision: e.KV.ModRevision})
	}

	if took := heap() - before; tree.memoryBytes < took || tree.memoryBytes > took*4 {
		t.Errorf("the tree takes %d bytes, and counts as %d", took, tree.memoryBytes)
	} else {
		t.Logf("the tree takes %d bytes, and counts as %d", took, tree.memoryBytes)
	}
	runtime.KeepAlive(tree)
}

func randomWrite(r *rand.Rand, depth int) *writeRequest {
	text := func() string { return "/abc"[:r.IntN(5)] }
	ops := []int32{opCreate, opCreate2, opCreateContainer, opCreateTTL, opDelete, opCheck, opSetData, opSetACL, opMulti}
	w := &writeRequest{op: ops[r.IntN(len(ops)-depth)]}

	switch w.op {
	case opCreate, opCreate2, opCreateContainer, opCreateTTL:
		w.path = text()
		w.data = []byte(text())
		w.acl = []aclEntry{{r.Int32N(32), text(), text()}}
		w.mode = r.Int32N(7)
		if w.op == opCreateTTL {
			w.ttl = r.Int64()
		}
	case opDelete, opCheck:
		w.path, w.version = text(), r.Int32()
	case opSetData:
		w.path, w.version = text(), -1
	case opSetACL:
		w.path, w.version = text(), r.Int32()
	case opMulti:
		for range r.IntN(4) {
			w.parts = append(w.parts, randomWrite(r, 1))
		}
	}
	return w
}

// TestDecodeWrite: the gateway decodes each write as its client sent it, and rejects a truncated request.
func TestDecodeWrite(t *testing.T) {
	r := seeded.Rand(t)
	c := new(conn)
	for range 2000 {
		sent := randomWrite(r, 0)
		var e encoder
		encodeWrite(sent)(&e)

		d := decoder{unread: e}
		got := c.decodeWrite(sent.op, &d)
		for _, w := range append(got.parts, got) {
			w.conn, w.done = nil, nil
		}
		if d.failed || len(d.unread) > 0 || !reflect.DeepEqual(got, sent) {
			t.Fatalf("read %+v, want %+v", got, sent)
		}

		d = decoder{unread: e[:r.IntN(len(e))]}
		c.decodeWrite(sent.op, &d)
		if !d.failed {
			t.Fatalf("%d of %d bytes of operation %d are accepted", len(e)-len(d.unread), len(e), sent.op)
		}
	}
}

// fakeNode is a node with authentication disabled.
type fakeNode struct{ Node }

func (fakeNode) HandleZooKeeper(func(context.Context, []byte) ([]byte, error)) {}

func (fakeNode) IsMember() bool                   { return true }
func (fakeNode) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_OFF }
func (fakeNode) AuditsWrites() bool               { return false }
func (fakeNode) Vouches() bool                    { return false }
func (fakeNode) Map() *kvdpb.ClusterMap           { return nil }
func (fakeNode) Syncing() bool                    { return false }
func (fakeNode) ReadOnly() bool                   { return false }
func (fakeNode) DisksFull(string) bool            { return false }
func (fakeNode) KeyReader(string, string, grpctls.Info) func(string) bool {
	return func(string) bool { return true }
}

// FuzzCalls: no request stops the gateway, whatever bytes it has.
func FuzzCalls(f *testing.F) {
	seed := func(op int32, body func(e *encoder)) {
		var e encoder
		e.int32(1)
		e.int32(op)
		body(&e)
		f.Add([]byte(e))
	}

	r := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		w := randomWrite(r, 0)
		seed(w.op, encodeWrite(w))
	}
	for _, op := range []int32{
		opExists, opGetData, opGetACL, opGetChildren, opGetChildren2, opAddWatch, opRemoveWatches, opGetEphemerals,
		opCountDescendants, opWhoAmI, opMultiRead, opSetWatches2, opAuth,
	} {
		seed(op, encodePath("/a", true))
	}

	s, err := Open(Config{Node: fakeNode{}, Client: client.Config{Endpoints: []string{"127.0.0.1:1"}}})
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(s.Close)
	f.Fuzz(func(t *testing.T, frame []byte) {
		serverConn, clientConn := net.Pipe()
		defer clientConn.Close()
		c := newConn(s, serverConn)
		defer c.close()
		c.tree = newTree(s)
		c.sessionID = 1
		c.sessionRevision = 1
		c.tree.getOrAddSession(1).revision = 1
		c.mayRead = fakeNode{}.KeyReader("", "", grpctls.Info{})
		c.tree.nodes["/a"] = &znode{acl: openACL, revision: 1}
		c.tree.addToParent("/a")

		k := &call{body: decoder{unread: frame}}
		k.xid, k.op = k.body.int32(), k.body.int32()
		k.write = c.decodeWrite(k.op, &k.body)
		if k.write == nil {
			if k.op != opSync {
				c.respondToCall(k)
			}
			c.tree.removeWatches(c)
		} else if !k.body.failed {
			k.write.login = gateway.Login{}
			batch, _, _ := c.tree.prepareBatch([]*writeRequest{k.write})
			var e encoder
			if batch[0].code == 0 {
				batch[0].encodeResult(&e)
			}
		}
		c.outputMemory.Release()
	})
}
