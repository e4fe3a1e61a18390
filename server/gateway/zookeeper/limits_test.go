package zookeeper

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// limitWatches gives the watches of the first gateway a budget of their own, which has the size of n watches on short paths.
func (g *gateways) limitWatches(n int) {
	s := g.servers[0]
	s.mu.Lock()
	defer s.mu.Unlock()
	s.memory.watches = newConsumers(memory.NewBudget(n * watchOverheadBytes)).watches
}

// TestClientLimits: a client that exceeds a limit loses its connection, or gets an error. Others go on.
func TestClientLimits(t *testing.T) {
	g := startGateways(t, "", func(cfg *Config) { cfg.Memory = 20_000 })
	other := g.dial(1, nil)
	other.mustExecute(newCreateWrite("/a", "", 0))

	g.limitWatches(100)
	c := g.dial(0, nil)
	closed := false
	for i := range 100 {
		code, _ := c.call(opExists, encodePath(fmt.Sprint("/", i), true))
		closed = closed || code == codeConnClosed
	}
	if !closed {
		t.Error("a client may have any number of watches")
	}
	for deadline := time.Now().Add(testTimeout); ; time.Sleep(time.Millisecond) { // the gateway removes its watches a little later
		c = g.dial(0, nil)
		if code, _ := c.call(opExists, encodePath("/0", true)); code == codeNoNode {
			break
		}
		if time.Now().After(deadline) {
			t.Fatal("the watches of a closed connection still count")
		}
	}

	c.write(func(e *encoder) { *e = make([]byte, maxFrameBytes+1) })
	if _, code, _ := c.receive(); code != codeConnClosed {
		t.Errorf("a request that is too long: %d", code)
	}

	code := int32(0)
	for i := 0; code == 0 && i < 100; i++ {
		code, _ = other.execute(newCreateWrite(fmt.Sprint("/", i), strings.Repeat("x", 1000), 0))
	}
	if code != codeQuotaExceeded {
		t.Errorf("the tree may take any memory: %d", code)
	}
	long := []aclEntry{{31, "world", "anyone"}, {31, "digest", "user:" + strings.Repeat("x", 1000)}}
	if code, _ := other.execute(&writeRequest{op: opSetACL, path: "/a", acl: long, version: -1}); code != codeQuotaExceeded {
		t.Errorf("a longer ACL in a full tree: %d", code)
	}
	other.mustExecute(newDeleteWrite("/0"))

	many := make([]aclEntry, 0, maxACLEntries+1)
	for i := range cap(many) {
		many = append(many, aclEntry{31, "digest", fmt.Sprint("user:", i)})
	}
	if code, _ := other.execute(&writeRequest{op: opSetACL, path: "/a", acl: many, version: -1}); code != codeInvalidACL {
		t.Errorf("an ACL with %d entries: %d", len(many), code)
	}

	for i := range maxIdentities {
		code = other.login(fmt.Sprint("user", i), "")
	}
	if code != codeAuthFailed {
		t.Errorf("a connection with %d logins: %d", maxIdentities, code)
	}

	// Counting the znodes of a tree many times would keep it locked.
	c = g.dial(1, nil)
	if code, _ := c.call(opMultiRead, encodeMultiRead(opCountDescendants, "/", "/")); code != codeConnClosed {
		t.Errorf("multiRead with an operation that ZooKeeper does not accept there: %d", code)
	}
}

// TestFullQuota: in a full tree, new clients can still delete znodes.
func TestFullQuota(t *testing.T) {
	g := startGateways(t, "", nil)
	change := client.QuotaChange{Prefix: g.servers[0].prefix, Keys: new(uint64(1)), Bytes: new(uint64(1))}
	if _, err := g.newKvdClient().Admin().SetQuota(t.Context(), change); err != nil {
		t.Fatal(err)
	}
	c, code := g.dial(0, nil), int32(0)
	for i := 0; code == 0; i++ {
		code, _ = c.execute(newCreateWrite(fmt.Sprint("/", i), "", 0))
		time.Sleep(10 * time.Millisecond)
	}
	if code != codeQuotaExceeded {
		t.Fatalf("a new znode in a full tree: %d", code)
	}
	g.dial(1, nil).mustExecute(newDeleteWrite("/0"))
}

// TestTooManySessions: a tree with the maximum of sessions takes no new ones. Existing ones continue.
func TestTooManySessions(t *testing.T) {
	g := startGateways(t, "", nil)
	c := g.dial(0, nil)
	tree := g.servers[0].tree
	tree.mu.Lock()
	for id := int64(1); len(tree.sessions) < maxSessions; id++ {
		tree.getOrAddSession(id)
	}
	tree.mu.Unlock()
	rejected := newConn(g.servers[0], c.conn)
	rejected.tree, rejected.negotiatedTimeout = tree, DefaultMinSessionTimeout
	if _, err := rejected.createSession(t.Context()); !errors.Is(err, errSessionLimit) {
		t.Errorf("a new session: %v", err)
	}
	c = g.dial(0, c)
	if c.timeout == 0 {
		t.Error("an existing session has ended")
	}
}

// TestPendingWrites: a write counts for the bound on requests until it is executed, also if its client has gone.
func TestPendingWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := Open(Config{Node: fakeNode{}, Client: client.Config{Endpoints: []string{"127.0.0.1:1"}}})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		serverConn, clientConn := net.Pipe()
		defer clientConn.Close()
		c := newConn(s, serverConn)
		c.tree = newTree(s)
		c.tree.ctx = t.Context()

		var frame encoder
		frame.int32(1)
		frame.int32(opMulti)
		encodeWrite(&writeRequest{op: opMulti, parts: slices.Repeat([]*writeRequest{newDeleteWrite("/a")}, 100)})(&frame)
		k := &call{memory: s.memory.requests.For(c.host)}
		if !c.enqueue(k, frame) || s.memory.requests.Used() < 100*callOverheadBytes {
			t.Errorf("a multi with 100 parts counts as %d bytes", s.memory.requests.Used())
		}

		c.close()
		responded := false
		go func() {
			c.respondToCall(k)
			responded = true
		}()
		synctest.Wait()
		if responded {
			t.Error("a write no longer counts, but is still in the queue")
		}

		close(k.write.done)
		synctest.Wait()
		if !responded {
			t.Error("the connection goes on after its last write")
		}
	})
}

// TestUnreadCommand: a client that does not read the response to a command cannot keep its connection.
func TestUnreadCommand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := Open(Config{Node: fakeNode{}, Client: client.Config{Endpoints: []string{"127.0.0.1:1"}}})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		serverConn, clientConn := net.Pipe()
		defer clientConn.Close()
		began := time.Now()
		newConn(s, serverConn).respondToCommand("ruok")
		if took := time.Since(began); took != callTimeout {
			t.Errorf("the gateway has waited for %s", took)
		}
	})
}

// TestWatchesOnLongPaths: the limit on watches also bounds the memory of their paths.
func TestWatchesOnLongPaths(t *testing.T) {
	g := startGateways(t, "", nil)
	g.limitWatches(100)
	c := g.dial(0, nil)

	tooLong := "/" + strings.Repeat("x", client.MaxKeySize)
	if code, _ := c.call(opExists, encodePath(tooLong, false)); code != codeNoNode {
		t.Errorf("exists without a watch: code %d, want %d", code, codeNoNode)
	}
	if code, _ := c.call(opExists, encodePath(tooLong, true)); code != codeBadArguments {
		t.Errorf("exists with a watch: code %d, want %d", code, codeBadArguments)
	}
	if code, _ := c.call(opAddWatch, func(e *encoder) { e.string(tooLong); e.int32(0) }); code != codeBadArguments {
		t.Errorf("addWatch: code %d, want %d", code, codeBadArguments)
	}
	c.call(opSetWatches, func(e *encoder) { e.int64(0); e.strings(nil); e.strings([]string{tooLong}); e.strings(nil) })
	if got := g.servers[0].Stats().Watches; got != 0 {
		t.Errorf("%d watches on a path that cannot exist, want 0", got)
	}

	accepted := 0
	for ; accepted < 100; accepted++ {
		if code, _ := c.call(opExists, encodePath(fmt.Sprint(tooLong[:4000], accepted), true)); code != codeNoNode {
			break
		}
	}
	if accepted == 0 || accepted > 7 {
		t.Errorf("a limit of 100 admits %d watches on paths of 4,000 bytes, want 1 to 7", accepted)
	}
}
