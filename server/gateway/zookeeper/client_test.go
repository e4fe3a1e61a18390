package zookeeper

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/inmemory"
	"github.com/kvd-io/kvd/test/harness/poll"
	"github.com/kvd-io/kvd/test/harness/singlenode"
)

func TestMain(m *testing.M) { os.Exit(inmemory.Run(m)) }

// testTimeout is how long a call may take on a busy host.
const testTimeout = time.Minute

// gateways are two gateways for the same tree, running alongside one node. The first uses the node's own port.
type gateways struct {
	t       *testing.T
	node    *server.Node
	dir     string
	servers [2]*Server
	addrs   [2]string
}

// startGateways starts a node and its gateways. change may change their configuration.
func startGateways(t *testing.T, certificates string, change func(*Config)) *gateways {
	t.Helper()
	const anyPort = "127.0.0.1:0"
	g := &gateways{t: t, dir: t.TempDir()}
	var err error
	g.node, err = server.Open(t.Context(), server.Config{
		DataDir:         g.dir,
		AdminSocket:     filepath.Join(g.dir, "admin.sock"),
		ListenClient:    anyPort,
		ListenPeer:      anyPort,
		ListenHTTP:      anyPort,
		ListenZooKeeper: anyPort,
		Timing:          singlenode.Timing,
		TLSDir:          certificates,
		AuditLog:        filepath.Join(g.dir, "audit.log"),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := g.node.Close(context.Background()); err != nil {
			t.Error(err)
		}
	})
	poll.Eventually(t, testTimeout, time.Millisecond, g.node.Ready)

	nodePort, _ := g.node.ZooKeeperPort()
	extraPort, err := net.Listen("tcp", anyPort)
	if err != nil {
		t.Fatal(err)
	}
	for i, port := range []net.Listener{nodePort, extraPort} {
		cfg := Config{Node: g.node, Client: client.Config{Endpoints: g.node.ClientAddrs()}}
		if change != nil {
			change(&cfg)
		}
		s, err := Open(cfg)
		if err != nil {
			t.Fatal(err)
		}

		g.servers[i], g.addrs[i] = s, port.Addr().String()
		served := make(chan error, 1)
		go func() { served <- s.Serve(port) }()
		t.Cleanup(func() {
			s.Close()
			if !errors.Is(<-served, net.ErrClosed) {
				t.Error("the port has failed")
			}
		})
	}
	return g
}

// newKvdClient returns a client of the node's own API.
func (g *gateways) newKvdClient() *client.Client {
	g.t.Helper()
	c, err := client.New(client.Config{Endpoints: g.node.ClientAddrs()})
	if err != nil {
		g.t.Fatal(err)
	}
	g.t.Cleanup(func() { _ = c.Close() })
	return c
}

// sendCommand sends a command with four letters to the second gateway.
func (g *gateways) sendCommand(command string) string {
	g.t.Helper()
	nc, err := net.Dial("tcp", g.addrs[1])
	if err != nil {
		g.t.Fatal(err)
	}
	defer nc.Close()
	_ = nc.SetDeadline(time.Now().Add(testTimeout))
	_, _ = nc.Write([]byte(command)) // the next read fails if this does
	response, _ := io.ReadAll(nc)    // callers check the text
	return string(response)
}

// testClient is a client of ZooKeeper that shows in which order it has received replies and events.
type testClient struct {
	t         *testing.T
	conn      net.Conn
	sessionID int64
	password  []byte
	timeout   int32
	xid       int32
	zxid      int64    // the last one that it has seen
	received  []string // "reply XID" or "event TYPE PATH"
}

// dial starts a session at one of the gateways, or resumes an earlier client's session.
func (g *gateways) dial(gateway int, earlier *testClient) *testClient {
	g.t.Helper()
	nc, err := net.Dial("tcp", g.addrs[gateway])
	if err != nil {
		g.t.Fatal(err)
	}
	return startSession(g.t, nc, earlier)
}

func (g *gateways) dialTLS(cfg *tls.Config) *testClient {
	g.t.Helper()
	nc, err := tls.Dial("tcp", g.addrs[0], cfg)
	if err != nil {
		g.t.Fatal(err)
	}
	return startSession(g.t, nc, nil)
}

func startSession(t *testing.T, nc net.Conn, earlier *testClient) *testClient {
	t.Helper()
	t.Cleanup(func() { _ = nc.Close() })
	_ = nc.SetDeadline(time.Now().Add(testTimeout))
	c := &testClient{t: t, conn: nc}
	if earlier != nil {
		c.sessionID = earlier.sessionID
		c.password = earlier.password
		c.zxid = earlier.zxid
		c.timeout = earlier.timeout
	}

	c.write(func(e *encoder) {
		e.int32(0)
		e.int64(c.zxid)
		e.int32(cmp.Or(c.timeout, 10_000))
		e.int64(c.sessionID)
		e.buffer(c.password)
		e.bool(false)
	})

	d, err := c.read()
	if err != nil {
		t.Fatal(err)
	}
	d.int32()
	c.timeout = d.int32()
	c.sessionID = d.int64()
	c.password = d.buffer()
	return c
}

func (c *testClient) write(encode func(e *encoder)) {
	var body, frame encoder
	encode(&body)
	frame.buffer(body)
	_, _ = c.conn.Write(frame) // the next read fails if this does
}

func (c *testClient) read() (decoder, error) {
	length := make([]byte, 4)
	if _, err := io.ReadFull(c.conn, length); err != nil {
		return decoder{}, err
	}
	d := decoder{unread: length}
	frame := make([]byte, d.int32())
	_, err := io.ReadFull(c.conn, frame)
	return decoder{unread: frame}, err
}

// send sends a call, and returns its number.
func (c *testClient) send(op int32, encode func(e *encoder)) int32 {
	c.xid++
	c.write(func(e *encoder) {
		e.int32(c.xid)
		e.int32(op)
		if encode != nil {
			encode(e)
		}
	})
	return c.xid
}

const codeConnClosed int32 = 1 // the connection has ended before the reply

// receive returns the next reply.
func (c *testClient) receive() (xid, code int32, body decoder) {
	for {
		d, err := c.read()
		if err != nil {
			return 0, codeConnClosed, d
		}
		xid := d.int32()
		zxid := d.int64()
		code := d.int32()
		if xid != -1 {
			if zxid < c.zxid {
				c.t.Errorf("the zxid has gone from %x to %x", c.zxid, zxid)
			}
			c.zxid = zxid
			c.received = append(c.received, fmt.Sprint("reply ", xid))
			return xid, code, d
		}

		event := d.int32()
		d.int32() // connection state
		path := d.string()
		c.received = append(c.received, fmt.Sprint("event ", event, " ", path))
	}
}

// call makes a call and waits for its reply.
func (c *testClient) call(op int32, encode func(e *encoder)) (code int32, body decoder) {
	c.t.Helper()
	xid := c.send(op, encode)
	got, code, body := c.receive()
	if code != codeConnClosed && got != xid {
		c.t.Fatalf("the reply to call %d is for %d", xid, got)
	}
	return code, body
}

func encodePath(path string, watch bool) func(e *encoder) {
	return func(e *encoder) { e.string(path); e.bool(watch) }
}

func encodeMultiRead(op int32, paths ...string) func(e *encoder) {
	return func(e *encoder) {
		for _, path := range paths {
			e.multiHeader(op, false, -1)
			encodePath(path, false)(e)
		}
		e.multiHeader(-1, true, -1)
	}
}

// encodeWrite is the inverse of conn.decodeWrite.
func encodeWrite(w *writeRequest) func(e *encoder) {
	return func(e *encoder) {
		switch w.op {
		case opCreate, opCreate2, opCreateContainer, opCreateTTL:
			e.string(w.path)
			e.buffer(w.data)
			e.acl(w.acl)
			e.int32(w.mode)
			if w.op == opCreateTTL {
				e.int64(w.ttl)
			}

		case opDelete, opCheck:
			e.string(w.path)
			e.int32(w.version)

		case opSetData:
			e.string(w.path)
			e.buffer(w.data)
			e.int32(w.version)

		case opSetACL:
			e.string(w.path)
			e.acl(w.acl)
			e.int32(w.version)

		case opMulti:
			for _, part := range w.parts {
				e.multiHeader(part.op, false, -1)
				encodeWrite(part)(e)
			}
			e.multiHeader(-1, true, -1)
		}
	}
}

func newCreateWrite(path, data string, mode int32) *writeRequest {
	return &writeRequest{op: opCreate2, path: path, data: []byte(data), acl: openACL, mode: mode}
}

func newSetWrite(path, data string) *writeRequest {
	return &writeRequest{op: opSetData, path: path, data: []byte(data), version: -1}
}

func newDeleteWrite(path string) *writeRequest {
	return &writeRequest{op: opDelete, path: path, version: -1}
}

// execute executes a write, and returns the code and for creations, the path.
func (c *testClient) execute(w *writeRequest) (code int32, path string) {
	c.t.Helper()
	code, d := c.call(w.op, encodeWrite(w))
	if code == 0 && w.op == opCreate2 {
		path = d.string()
	}
	return code, path
}

// mustExecute executes a write that has to succeed, and returns the path of the znode.
func (c *testClient) mustExecute(w *writeRequest) string {
	c.t.Helper()
	code, path := c.execute(w)
	if code != 0 {
		c.t.Fatalf("operation %d on %s: code %d", w.op, w.path, code)
	}
	return path
}

// get returns the data of a znode, or the code of the error.
func (c *testClient) get(path string) string {
	c.t.Helper()
	code, d := c.call(opGetData, encodePath(path, false))
	if code != 0 {
		return fmt.Sprint(code)
	}
	return string(d.buffer())
}

// awaitEvents waits until the client has received events with all the given texts.
func (c *testClient) awaitEvents(events ...string) {
	c.t.Helper()
	for deadline := time.Now().Add(testTimeout); ; time.Sleep(time.Millisecond) {
		missing := slices.ContainsFunc(events, func(e string) bool { return !slices.Contains(c.received, "event "+e) })
		if !missing {
			return
		}
		if code, _ := c.call(opPing, nil); code != 0 || time.Now().After(deadline) {
			c.t.Fatalf("received %q, want the events %q", c.received, events)
		}
	}
}

// takeEvents returns the events that the client has received, and forgets them.
func (c *testClient) takeEvents() (events []string) {
	for _, r := range c.received {
		if event, ok := strings.CutPrefix(r, "event "); ok {
			events = append(events, event)
		}
	}
	c.received = nil
	return events
}
