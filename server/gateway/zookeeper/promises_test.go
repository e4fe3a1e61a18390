package zookeeper

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestCallsInOrder: calls of a client take effect in the order in which it sends them, also if it does not wait for
// replies. It receives an event before it can read the change.
func TestCallsInOrder(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	c.mustExecute(newCreateWrite("/other", "", 0))

	for i := range 20 {
		path := fmt.Sprint("/a", i)
		c.takeEvents()
		c.send(opSetData, encodeWrite(newSetWrite("/other", ""))) // keeps the next call waiting
		exists := c.send(opExists, encodePath(path, true))
		c.send(opCreate2, encodeWrite(newCreateWrite(path, "1", 0)))
		get := c.send(opGetData, encodePath(path, false))
		set := c.send(opSetData, encodeWrite(newSetWrite(path, "2")))

		for {
			xid, code, body := c.receive()
			if xid == exists && code != codeNoNode {
				t.Errorf("exists returned %d for a znode that was created later", code)
			}
			if xid == get && string(body.buffer()) != "1" {
				t.Error("a read returned what its client has written later")
			}
			if xid == set || code == codeConnClosed {
				break
			}
		}

		event, reply := slices.Index(c.received, "event 1 "+path), slices.Index(c.received, fmt.Sprint("reply ", get))
		if event < 0 || event > reply {
			t.Fatalf("received %q: the event is missing, or comes after the read of the znode", c.received)
		}
	}

	secret := newCreateWrite("/secret", "", 0)
	secret.acl = []aclEntry{{31, "digest", "user:tpUq/4Pn5A64fVZyQ0gOJ8ZWqkY="}} // user:password
	c.mustExecute(secret)
	c.send(opAuth, func(e *encoder) { e.int32(0); e.string("digest"); e.buffer([]byte("user:password")) })
	c.send(opSetData, encodeWrite(newSetWrite("/secret", "")))
	for range 2 {
		if _, code, _ := c.receive(); code != 0 {
			t.Errorf("a write right after the login: %d", code)
		}
	}
	other := g.dial(1, nil)
	if got := other.get("/secret"); got != fmt.Sprint(codeNoAuth) {
		t.Errorf("without the login: %s", got)
	}
}

// TestWritesOfOtherNodesAreSeen: a write depends on all earlier ones, also if this node has not received them yet. A
// read after sync sees them, too.
func TestWritesOfOtherNodesAreSeen(t *testing.T) {
	g := startGateways(t, "", nil)
	c, other := g.dial(0, nil), g.dial(1, nil)
	for i := range 50 {
		path := fmt.Sprint("/", i)
		c.mustExecute(newCreateWrite(path, "old", 0))
		other.mustExecute(newCreateWrite(path+"/child", "", 0))
		c.mustExecute(newSetWrite(path, "new"))
		other.call(opSync, func(e *encoder) { e.string(path) })
		if other.get(path) != "new" {
			t.Fatal("a read after sync has missed a write")
		}
	}
}

// TestSequenceNumbers: numbers rise without gaps, also when clients of several nodes create and delete children, and
// the czxids rise, too: programs use these as fencing tokens.
func TestSequenceNumbers(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	c.mustExecute(newCreateWrite("/queue", "", 0))

	const clients, each = 4, 25
	var mu sync.Mutex
	var paths []string
	czxids := map[string]int64{}
	var running sync.WaitGroup
	for i := range clients {
		writer := g.dial(i%2, nil)
		running.Go(func() {
			for range each {
				code, d := writer.call(opCreate2, encodeWrite(newCreateWrite("/queue/", "", modeSequential)))
				path, czxid := d.string(), d.int64()
				deleted, _ := writer.call(opDelete, encodeWrite(newDeleteWrite(path)))
				mu.Lock()
				if code != 0 || deleted != 0 {
					t.Errorf("create %d, delete %d", code, deleted)
				}
				paths, czxids[path] = append(paths, path), czxid
				mu.Unlock()
			}
		})
	}
	running.Wait()

	slices.Sort(paths)
	for i, path := range paths {
		if want := fmt.Sprintf("/queue/%010d", i); path != want || (i > 0 && czxids[path] <= czxids[paths[i-1]]) {
			t.Fatalf("child %d is %s, want %s; its czxid is %x after %x", i, path, want, czxids[path], czxids[paths[max(i, 1)-1]])
		}
	}
	if code, _ := c.call(opSync, func(e *encoder) { e.string("/queue") }); code != 0 {
		t.Error(code)
	}
	if got, _ := c.execute(newCreateWrite("/queue/a/b", "", 0)); got != codeNoNode {
		t.Errorf("create below a missing znode: %d", got)
	}
}

// TestEndOfSessionDeletesEphemerals: when a session ends, its client learns of it, its ephemeral znodes are deleted,
// and others are not.
func TestEndOfSessionDeletesEphemerals(t *testing.T) {
	g := startGateways(t, "", nil)
	c, other := g.dial(0, nil), g.dial(1, nil)
	c.mustExecute(newCreateWrite("/kept", "", 0))
	container := newCreateWrite("/container", "", modeContainer)
	container.op = opCreateContainer
	code, d := c.call(container.op, encodeWrite(container))
	if _, stat := d.string(), d.bytes(44); code != 0 || d.int64() != 0 {
		t.Errorf("create a container: %d, %x; clients take a znode with an owner for ephemeral", code, stat)
	}
	if code, _ := c.execute(newCreateWrite("/", "", 0)); code != codeNodeExists {
		t.Errorf("create the root: %d", code)
	}

	const ephemerals = maxBatchWrites + 100 // more than one batch deletes
	for range ephemerals {
		c.send(opCreate2, encodeWrite(newCreateWrite("/kept/", "", modeEphemeralSequential)))
	}
	for range ephemerals {
		if _, code, _ := c.receive(); code != 0 {
			t.Fatal(code)
		}
	}
	if code, _ := c.execute(newCreateWrite("/kept/0000000000/a", "", 0)); code != codeNoChildrenForEphemerals {
		t.Errorf("create below an ephemeral znode: %d", code)
	}

	last := fmt.Sprintf("/kept/%010d", ephemerals-1)
	other.call(opSync, func(e *encoder) { e.string("/") })
	other.call(opExists, encodePath(last, true))

	// The lease expires as if the client had stopped sending heartbeats.
	if err := g.newKvdClient().Revoke(t.Context(), g.servers[0].leaseSlot|uint64(c.sessionID)); err != nil {
		t.Fatal(err)
	}
	other.awaitEvents("2 " + last)
	for deadline := time.Now().Add(testTimeout); ; time.Sleep(time.Millisecond) {
		_, d := other.call(opGetChildren, encodePath("/kept", false))
		left := len(decodeList(&d, d.string))
		if left == 0 {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("%d ephemeral znodes are left", left)
		}
	}

	if got := other.get("/container"); got != "" {
		t.Errorf("the container: %s", got)
	}
	if code, _ := c.execute(newCreateWrite("/late", "", 0)); code != codeConnClosed {
		t.Errorf("a write after the end of the session: %d", code)
	}
	if resumed := g.dial(0, c); resumed.timeout != 0 {
		t.Error("the client has got its expired session back")
	}

	// A session that its client closes.
	c = g.dial(0, nil)
	c.mustExecute(newCreateWrite("/mine", "", modeEphemeral))
	other.call(opSync, func(e *encoder) { e.string("/") })
	other.call(opGetData, encodePath("/mine", true))
	if code, _ := c.call(opCloseSession, nil); code != 0 {
		t.Errorf("close the session: %d", code)
	}
	other.awaitEvents("2 /mine")
}

// TestRestoredSession: 'kvctl backup restore --with-leased' restores the keys of sessions without their leases. These
// sessions count as expired, and do not keep their locks.
func TestRestoredSession(t *testing.T) {
	g := startGateways(t, "", nil)
	kv := g.newKvdClient()
	const id = 7
	lock := &znode{czxid: 1, mzxid: 1, acl: openACL, owner: id}
	for key, value := range map[string][]byte{sessionKey(id): hashPassword(nil), nodeKey("/lock"): encodeNode(lock)} {
		if _, err := kv.Put(t.Context(), g.servers[0].prefix+key, value, client.AllowReserved()); err != nil {
			t.Fatal(err)
		}
	}
	c := g.dial(0, nil)
	for deadline := time.Now().Add(testTimeout); c.get("/lock") != fmt.Sprint(codeNoNode); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the lock is still held")
		}
	}
}

// TestStoredExclusiveKey: stored data may contain a key that once reserved the tree for one node. It blocks no client.
func TestStoredExclusiveKey(t *testing.T) {
	g := startGateways(t, "", nil)
	kv := g.newKvdClient()
	key := g.servers[0].prefix + sessionKind + "exclusive"
	if _, err := kv.Put(t.Context(), key, nil, client.AllowReserved()); err != nil {
		t.Fatal(err)
	}
	for i := range g.servers {
		g.dial(i, nil).mustExecute(newCreateWrite(fmt.Sprint("/", i), "", 0))
	}
}

// TestSessionMoves: a session moves to another node with its watches. Writes of the old connection fail, and other clients
// go on. A client never reads an older state than before.
func TestSessionMoves(t *testing.T) {
	g := startGateways(t, "", nil)
	other := g.dial(0, nil)
	other.mustExecute(newCreateWrite("/a", "", 0))
	other.mustExecute(newCreateWrite("/b", "", 0))

	for i := range 10 {
		old := g.dial(0, nil)
		old.mustExecute(newSetWrite("/a", fmt.Sprint(i)))
		moved := g.dial(1, old)
		if moved.sessionID != old.sessionID {
			t.Fatal("the session has not moved")
		}
		if got := moved.get("/a"); got != fmt.Sprint(i) {
			t.Errorf("after the move the client reads %s, want %d", got, i)
		}
		if code, _ := old.execute(newSetWrite("/a", "late")); code != codeConnClosed {
			t.Errorf("a write of the old connection: %d", code)
		}

		other.mustExecute(newSetWrite("/b", ""))
		thief := *old
		thief.password = make([]byte, passwordBytes)
		if resumed := g.dial(1, &thief); resumed.timeout != 0 {
			t.Error("the session moves with a wrong password")
		}
	}

	c := g.dial(0, nil)
	c.call(opExists, encodePath("/new", false))
	other.mustExecute(newSetWrite("/a", "changed"))
	other.mustExecute(newCreateWrite("/new", "", 0))
	other.mustExecute(newCreateWrite("/b/child", "", 0))
	other.mustExecute(newDeleteWrite("/b/child"))

	c = g.dial(1, c)
	c.call(opSetWatches, func(e *encoder) {
		e.int64(c.zxid)
		e.strings([]string{"/a", "/b", "/gone"})
		e.strings([]string{"/new", "/later"})
		e.strings([]string{"/b"})
	})
	if got := c.takeEvents(); !slices.Equal(got, []string{"3 /a", "2 /gone", "1 /new", "4 /b"}) {
		t.Errorf("events after the move: %q", got)
	}
	other.mustExecute(newCreateWrite("/later", "", 0))
	other.mustExecute(newSetWrite("/b", ""))
	c.awaitEvents("1 /later", "3 /b")
}

// TestEventForEachChange: clients miss no event when writes share a batch or a transaction.
func TestEventForEachChange(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	const recursive = 1
	if code, _ := c.call(opAddWatch, func(e *encoder) { e.string("/"); e.int32(recursive) }); code != 0 {
		t.Fatal(code)
	}

	writes := []*writeRequest{
		newCreateWrite("/a", "", 0), newSetWrite("/a", "1"), newSetWrite("/a", "2"), newDeleteWrite("/a"),
		newCreateWrite("/a", "", modeEphemeral),
	}
	for _, w := range writes {
		c.send(w.op, encodeWrite(w))
	}
	for range writes {
		c.receive()
	}
	c.awaitEvents("1 /a")
	if got := c.takeEvents(); !slices.Equal(got, []string{"1 /a", "3 /a", "3 /a", "2 /a", "1 /a"}) {
		t.Errorf("create, two writes, delete and create: %q", got)
	}

	// The znode gets another owner, so the end of the first session does not delete it.
	other := g.dial(1, nil)
	other.call(opSync, func(e *encoder) { e.string("/") })
	other.mustExecute(&writeRequest{op: opMulti, parts: []*writeRequest{newDeleteWrite("/a"), newCreateWrite("/a", "new", modeEphemeral)}})
	c.awaitEvents("2 /a", "1 /a")
	c.call(opCloseSession, nil)
	if got := other.get("/a"); got != "new" {
		t.Errorf("after the end of its old owner's session: %s", got)
	}

	// No client receives events for znodes that it may not read.
	hidden := newCreateWrite("/hidden", "", 0)
	hidden.acl = []aclEntry{{31, "digest", "user:hash"}}
	watcher := g.dial(1, nil)
	watcher.call(opAddWatch, func(e *encoder) { e.string("/"); e.int32(recursive) })
	other.mustExecute(hidden)
	other.mustExecute(newCreateWrite("/shown", "", 0))
	watcher.awaitEvents("1 /shown")
	if got := watcher.takeEvents(); len(got) != 1 {
		t.Errorf("without the permission to read /hidden: %q", got)
	}

	// A multi does all or nothing.
	code, d := other.call(opMulti, encodeWrite(&writeRequest{
		op:    opMulti,
		parts: []*writeRequest{newCreateWrite("/b", "", 0), newDeleteWrite("/missing"), newCreateWrite("/c", "", 0)},
	}))
	var codes []int32
	for op, end := d.multiHeader(); !end; op, end = d.multiHeader() {
		codes = append(codes, op, d.int32())
	}
	if code != 0 || !slices.Equal(codes, []int32{-1, 0, -1, codeNoNode, -1, codeRuntimeInconsistency}) || other.get("/b") != fmt.Sprint(codeNoNode) {
		t.Errorf("a multi with a mistake: %d %v", code, codes)
	}

	// In a multi, the result of each creation has the type of create2. ZooKeeper has no other for containers and TTLs,
	// and Java's client would close the connection.
	container, withTTL := newCreateWrite("/container", "", modeContainer), newCreateWrite("/container/ttl", "", modeTTL)
	container.op = opCreateContainer
	withTTL.op = opCreateTTL
	withTTL.ttl = 3_600_000
	parts := []*writeRequest{container, withTTL}
	_, d = other.call(opMulti, encodeWrite(&writeRequest{op: opMulti, parts: parts}))
	for _, part := range parts {
		const statBytes = 68
		op, _ := d.multiHeader()
		if path := d.string(); op != opCreate2 || path != part.path || d.bytes(statBytes) == nil {
			t.Errorf("the result of operation %d in a multi has the type %d and the path %q", part.op, op, path)
		}
	}
}

// TestLoadWithoutChanges: while a tree is loaded, earlier writes of its znodes are no changes that a client waits for.
func TestLoadWithoutChanges(t *testing.T) {
	tree := newTree(&Server{})
	changes := tree.putNode("/a", &znode{version: 100, acl: openACL}, nil)
	if len(changes) != 1 || changes[0].event != eventCreated {
		t.Errorf("%d changes for a znode that was written 100 times", len(changes))
	}
}

// TestRejectedWriteFailsAlone: writes of other clients succeed although they share a batch with one that kvd rejects.
func TestRejectedWriteFailsAlone(t *testing.T) {
	g := startGateways(t, "", nil)
	c, other := g.dial(0, nil), g.dial(0, nil)
	c.mustExecute(newCreateWrite("/a", "", 0))

	for range 10 {
		c.send(opSetData, encodeWrite(newSetWrite("/a", strings.Repeat("x", 1<<20))))
		for range 10 {
			other.send(opSetData, encodeWrite(newSetWrite("/a", "small")))
		}
		if _, code, _ := c.receive(); code != codeBadArguments {
			t.Errorf("a value above the limit of kvd: %d", code)
		}
		for range 10 {
			if _, code, _ := other.receive(); code != 0 {
				t.Errorf("another client: %d", code)
			}
		}
	}

	long := "/" + strings.Repeat("x", 4073)
	c.mustExecute(newCreateWrite(long, "", 0))
	c.mustExecute(newDeleteWrite(long))
	if code, _ := c.execute(newCreateWrite(long+"x", "", 0)); code != codeBadArguments {
		t.Errorf("a path that is too long: %d", code)
	}
	if code, _ := c.execute(&writeRequest{op: opMulti, parts: slices.Repeat([]*writeRequest{newDeleteWrite("/a")}, maxMultiParts+1)}); code != codeBadArguments {
		t.Errorf("a multi that is too long: %d", code)
	}
}

// TestKeysWrittenWithoutProtocol: keys that were written outside the ZooKeeper protocol disturb no client.
func TestKeysWrittenWithoutProtocol(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	c.mustExecute(newCreateWrite("/a", "", 0))

	kv, prefix := g.newKvdClient(), g.servers[0].prefix
	for _, key := range []string{"", "n", "nx", "n//", "n/a/../b", "n\x00c", "n/a\x00c", "n/text", "n/no/parent", "s", "sx", "x", "amirror"} {
		if _, err := kv.Put(t.Context(), prefix+key, []byte("text"), client.AllowReserved()); err != nil {
			t.Fatal(err)
		}
	}

	c.call(opSync, func(e *encoder) { e.string("/") })
	if got := c.get("/text"); got != "text" {
		t.Errorf("a value that is no record: %s", got)
	}
	c.mustExecute(newCreateWrite("/a/b", "", 0))
	c.mustExecute(newSetWrite("/text", "new"))
	if code, _ := c.execute(newSetWrite("x", "")); code != codeBadArguments {
		t.Errorf("a write of an invalid path: %d", code)
	}

	if _, err := kv.DeletePrefix(t.Context(), prefix); err != nil {
		t.Fatal(err)
	}
	c = g.dial(0, nil) // the old session is gone, too
	c.call(opSync, func(e *encoder) { e.string("/") })
	c.mustExecute(newCreateWrite("/a", "", 0))
}

// TestMirroredRecord: in a copy of another cluster's tree, a znode has the czxid of the other cluster from its second write
// on. That is no new znode.
func TestMirroredRecord(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	c.mustExecute(newCreateWrite("/a", "", 0))
	c.mustExecute(newCreateWrite("/a/first", "", 0))
	c.call(opGetData, encodePath("/a", true))

	kv, key := g.newKvdClient(), g.servers[0].prefix+nodeKey("/a")
	record, err := kv.Get(t.Context(), key)
	if err != nil {
		t.Fatal(err)
	}
	n := decodeNode(record)
	n.czxid -= 1 << zxidBatchIndexBits
	n.mzxid = 1
	n.version++
	if _, err := kv.Put(t.Context(), key, encodeNode(n), client.AllowReserved()); err != nil {
		t.Fatal(err)
	}

	c.awaitEvents("3 /a")
	c.mustExecute(newCreateWrite("/a/second", "", 0))
}

// TestCloseRespondsToCalls: a stopping node responds to the requests that it has read. The session continues elsewhere.
func TestCloseRespondsToCalls(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	c.mustExecute(newCreateWrite("/a", "", 0))
	c.mustExecute(newCreateWrite("/mine", "", modeEphemeral))
	const calls = 100
	for i := range calls {
		c.send(opSetData, encodeWrite(newSetWrite("/a", fmt.Sprint(i))))
	}
	_, code, _ := c.receive()
	g.servers[0].Close()
	responded := 0
	for ; code == 0; _, code, _ = c.receive() {
		responded++
	}
	c = g.dial(1, c)
	if got := c.get("/a"); got != fmt.Sprint(responded-1) || c.get("/mine") != "" {
		t.Errorf("%d calls got a response, and the last one that was executed has set %s", responded, got)
	}
}

// TestFourLetterCommands: monitoring tools get responses to ZooKeeper's commands.
func TestFourLetterCommands(t *testing.T) {
	g := startGateways(t, "", nil)
	g.dial(1, nil)
	_, port, _ := strings.Cut(g.addrs[1], ":")
	for command, want := range map[string]string{
		"ruok": "imok", "isro": "rw", "srvr": "Mode: standalone\n", "stat": "Clients:\n /127.0.0.1:",
		"mntr": "zk_znode_count\t4\n", "conf": "clientPort=" + port + "\n", "envi": "zookeeper.version=3.",
	} {
		if got := g.sendCommand(command); !strings.Contains(got, want) {
			t.Errorf("%s: %q, want %q", command, got, want)
		}
	}

	first, kv := g.dial(0, nil), g.newKvdClient() // the node counts only connections to its own port
	for want := 1; want >= 0; want-- {
		for deadline := time.Now().Add(testTimeout); ; time.Sleep(time.Millisecond) {
			st, err := kv.Admin().Status(t.Context())
			if err == nil && st.Nodes[0].ZooKeeperConnections == want {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("the status shows %+v, want %d connections; %v", st.Nodes, want, err)
			}
		}
		_ = first.conn.Close()
	}
}

// TestUnknownOutcomeIsNotRejected: if the response to a batch was lost and the retry was rejected, the first attempt may
// have been executed. So the batch does not count as rejected, and is not executed again.
func TestUnknownOutcomeIsNotRejected(t *testing.T) {
	for _, cause := range []error{client.ErrDenied, client.ErrUnauthenticated, client.ErrInvalid, client.ErrTooManyKeys, client.ErrQuota, client.ErrLeaseLimit} {
		if rejectionCode(cause) == 0 {
			t.Errorf("%v is not a rejection", cause)
		}
		if code := rejectionCode(&client.OutcomeUnknownError{Cause: cause}); code != 0 {
			t.Errorf("an unknown outcome after %v is rejected with %d", cause, code)
		}
	}
}
