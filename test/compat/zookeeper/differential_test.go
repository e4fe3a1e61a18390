package zookeeper

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-zookeeper/zk"

	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestRandomCalls makes the same random calls to ZooKeeper and to kvd, by several sessions on each side. All results,
// errors, stats and events have to be equal, and so does the order of the events of pipelined writes.
func TestRandomCalls(t *testing.T) {
	kvd := cluster.Start(t, cluster.Options{Nodes: 1, ZooKeeper: true})
	sides := []*testedSystem{{name: "ZooKeeper", addr: startZooKeeper(t)}, {name: "kvd", addr: kvd.Node(0).ZooKeeperAddr}}
	runs, calls := 10, 1500
	if testing.Short() {
		runs, calls = 2, 700
	}
	for run := range runs {
		t.Run(fmt.Sprint("run ", run+1), func(t *testing.T) { compareRandomCalls(t, sides, calls) })
	}
}

func compareRandomCalls(t *testing.T, sides []*testedSystem, calls int) {
	const maxDifferences = 5 // one difference leads to others
	seed := seeded.Seed(t)
	root := fmt.Sprint("/judge", seed)
	random := make([]*rand.Rand, len(sides))
	for k, s := range sides {
		random[k] = rand.New(rand.NewPCG(seed, 0))
		for i := range s.sessions {
			s.connect(t, i)
			s.sessions[i].takeEvents() // discard events left over from the previous run
		}
		deleteTree(s.sessions[0].client, serverPath)
		if _, err := s.sessions[0].client.Create(root, nil, 0, zk.WorldACL(zk.PermAll)); err != nil {
			t.Fatal(err)
		}
	}

	events, differences := 0, 0
	for n := range calls {
		var seen [2]string
		for k, s := range sides {
			seen[k] = s.makeRandomCall(t, root, random[k])
			for i := range s.sessions {
				received := s.sessions[i].takeEvents()
				// Within one transaction, kvd may send events in another order, and sends equal ones only once.
				if strings.HasPrefix(seen[k], "multi") || strings.HasPrefix(seen[k], "new session") {
					slices.Sort(received)
					received = slices.Compact(received)
				}
				events += len(received)
				seen[k] += fmt.Sprintf("\n    events of session %d: %v", i, received)
			}
		}

		if seen[0] == seen[1] {
			continue
		}
		t.Errorf("call %d\n  %s: %s\n  %s: %s", n, sides[0].name, seen[0], sides[1].name, seen[1])
		differences++
		if differences == maxDifferences {
			break
		}
	}

	t.Logf("%d calls to each, %d events from both", calls, events)
	for _, s := range sides {
		for i := range s.sessions {
			s.sessions[i].client.Close()
		}
	}
}

// testedSystem is one of the two systems.
type testedSystem struct {
	name, addr string
	sessions   [4]session
}

const (
	loginSession = 0 // the only session with a login
	// watchSession is the only session with persistent watches, and has no watches of other kinds: if a session sets
	// two kinds of watches on a path, ZooKeeper 3.8 forgets the first one.
	watchSession = 3
)

type session struct {
	client *zk.Conn
	socket net.Conn

	mu     sync.Mutex
	events []string // since the last call
}

// connect replaces a session by a new one.
func (s *testedSystem) connect(t *testing.T, i int) {
	sess := &s.sessions[i]
	sess.client = connect(t, []string{s.addr}, zk.WithEventCallback(sess.receive),
		zk.WithDialer(func(network, addr string, timeout time.Duration) (net.Conn, error) {
			var err error
			sess.socket, err = net.DialTimeout(network, addr, timeout)
			return sess.socket, err
		}))
	if i == loginSession {
		if err := sess.client.AddAuth("digest", []byte("user:password")); err != nil {
			t.Fatal(err)
		}
	}
}

func (s *session) receive(e zk.Event) {
	if e.Type == zk.EventSession || e.Type == zk.EventNotWatching {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.events = append(s.events, fmt.Sprint(e.Type, " ", e.Path))
}

// takeEvents returns the events since the last call. The server sends them before the reply to a later request, so
// after one more request all of them have arrived.
func (s *session) takeEvents() []string {
	_, _, _ = s.client.Exists("/")
	s.mu.Lock()
	defer s.mu.Unlock()
	events := s.events
	s.events = nil
	return events
}

// addWatch sends the call addWatch, which the client library lacks. The library passes all events to the callback, and
// ignores the reply, whose number no other call has.
func (s *session) addWatch(path string, recursive bool) error {
	mode := 0
	if recursive {
		mode = 1
	}
	_, err := s.socket.Write(rawRequest(opAddWatch, path, mode))
	return err
}

// Operation codes for rawRequest.
const opCreate, opDelete, opGetData, opSetData, opGetChildren, opAddWatch = 1, 2, 4, 5, 8, 106

// rawRequest encodes a request whose reply the client library ignores. Its fields are ints, strings and bytes.
func rawRequest(op int, fields ...any) []byte {
	const xid = 1 << 30
	var body []byte
	for _, field := range append([]any{xid, op}, fields...) {
		switch v := field.(type) {
		case int:
			body = binary.BigEndian.AppendUint32(body, uint32(v))
		case string:
			body = append(binary.BigEndian.AppendUint32(body, uint32(len(v))), v...)
		case byte:
			body = append(body, v)
		}
	}
	return append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...)
}

// pipeline sends random writes, and reads that set watches, without waiting for replies. It returns when all are executed.
func (s *session) pipeline(root string, r *rand.Rand) string {
	const anyVersion, watch = -1, byte(1)
	var requests []byte
	text := "pipeline:"
	for range 2 + r.IntN(20) {
		op := []int{opCreate, opCreate, opSetData, opSetData, opDelete, opGetData, opGetChildren}[r.IntN(7)]
		path := root + paths[r.IntN(8)]
		requests = append(requests, rawRequest(op, map[int][]any{
			opCreate:      {path, "new", 1, int(zk.PermAll), "world", "anyone", 0},
			opSetData:     {path, "set", anyVersion},
			opDelete:      {path, anyVersion},
			opGetData:     {path, watch},
			opGetChildren: {path, watch},
		}[op]...)...)
		text += fmt.Sprintf(" %d %s,", op, path)
	}
	_, writeErr := s.socket.Write(requests)
	_, _, err := s.client.Exists("/")
	return fmt.Sprint(text, errors.Join(writeErr, err))
}

// serverPath lies below a znode that the server itself has created.
const serverPath = "/zookeeper/x"

const childlessPath = "/d" // no call creates children of it

var paths = []string{
	"/a", "/b", "/a/x", "/a/y", "/b/x", "/a/x/1", "/a/x/2", "/b/x/1", // also used in a multi
	"/a/y/s-", "/b/s-", childlessPath, "/c", "/c/", "", "/a//b", "/a/./b", serverPath,
}

// makeRandomCall makes a random call, and returns what it was and how it ended.
func (s *testedSystem) makeRandomCall(t *testing.T, root string, r *rand.Rand) string {
	c := s.sessions[r.IntN(watchSession)].client
	path := paths[r.IntN(len(paths)-r.IntN(6))]
	if strings.HasPrefix(path, "/") && path != serverPath {
		path = root + path
	}
	data := []byte(strings.Repeat("d", r.IntN(5)))
	version := max(int32(r.IntN(5)-3), -1)
	acl := randomACL(r)
	mode := []int32{0, 0, 0, 0, zk.FlagEphemeral, zk.FlagSequence, zk.FlagEphemeralSequential}[r.IntN(7)]
	if path == serverPath {
		mode = 0 // sequence numbers would depend on earlier runs
	}

	switch r.IntN(22) {
	case 0, 1, 2, 3:
		created, err := c.Create(path, data, mode, acl)
		return fmt.Sprintf("create %s, mode %d: %s, %v", path, mode, created, err)
	case 4, 5:
		return fmt.Sprintf("delete %s, version %d: %v", path, version, c.Delete(path, version))
	case 6:
		stat, err := c.Set(path, data, version)
		return fmt.Sprintf("set %s, version %d: %s, %v", path, version, formatStat(stat), err)
	case 7:
		value, stat, err := c.Get(path)
		return fmt.Sprintf("get %s: %s, %s, %v", path, value, formatStat(stat), err)

	case 8:
		// ZooKeeper checks the permission for exists only since 3.8.4, so take the result of getData as its response.
		if _, _, err := c.Get(path); errors.Is(err, zk.ErrNoAuth) && s.name == "ZooKeeper" {
			return fmt.Sprintf("exists %s: %s, %v", path, formatStat(nil), err)
		}
		_, stat, _, err := c.ExistsW(path)
		return fmt.Sprintf("exists %s: %s, %v", path, formatStat(stat), err)

	case 9:
		value, stat, _, err := c.GetW(path)
		return fmt.Sprintf("get and watch %s: %s, %s, %v", path, value, formatStat(stat), err)
	case 10, 11:
		children, stat, _, err := c.ChildrenW(path)
		slices.Sort(children)
		return fmt.Sprintf("children %s: %s, %s, %v", path, children, formatStat(stat), err)

	case 12, 13:
		return randomMulti(c, root, r, data, version, mode)
	case 14:
		found, stat, err := c.GetACL(path)
		return fmt.Sprintf("get ACL %s: %v, %s, %v", path, found, formatStat(stat), err)
	case 15:
		stat, err := c.SetACL(path, acl, version)
		return fmt.Sprintf("set ACL %s, version %d, %v: %s, %v", path, version, acl, formatStat(stat), err)

	case 16:
		ttl := time.Duration(r.IntN(3)) * time.Hour // none expires during the test, and 0 is invalid
		mode := []int32{zk.FlagTTL, zk.FlagPersistentSequentialWithTTL}[r.IntN(2)]
		if path == serverPath {
			mode = zk.FlagTTL
		}
		created, err := c.CreateTTL(path, data, mode, zk.WorldACL(zk.PermAll), ttl)
		return fmt.Sprintf("create %s, mode %d, TTL %v: %s, %v", path, mode, ttl, created, err)

	case 17:
		// The servers delete a container some time after its last child. This one has none.
		created, err := c.CreateContainer(root+childlessPath, data, zk.FlagContainer, acl)
		return fmt.Sprintf("create container: %s, %v", created, err)

	case 18:
		i := r.IntN(4)
		path, recursive := root+paths[i], i < 2 // one kind for each path: ZooKeeper forgets the first of two
		return fmt.Sprintf("add watch %s, recursive %t: %v", path, recursive, s.sessions[watchSession].addWatch(path, recursive))
	case 19, 20:
		return s.sessions[r.IntN(watchSession)].pipeline(root, r)

	default:
		if r.IntN(6) > 0 {
			return "no call"
		}
		i := r.IntN(len(s.sessions))
		s.sessions[i].client.Close()
		s.connect(t, i)
		return fmt.Sprintf("new session %d", i)
	}
}

func randomACL(r *rand.Rand) []zk.ACL {
	switch r.IntN(24) {
	case 0, 1:
		return zk.WorldACL(int32(r.IntN(32)))
	case 2:
		return zk.AuthACL(int32(r.IntN(32))) // invalid without a login
	case 3:
		return zk.DigestACL(int32(r.IntN(32)), "user", "password")
	case 4:
		return []zk.ACL{{Perms: zk.PermAll, Scheme: "unknown", ID: "user"}}
	}
	return zk.WorldACL(zk.PermAll)
}

func randomMulti(c *zk.Conn, root string, r *rand.Rand, data []byte, version, mode int32) string {
	var ops []any
	written := map[string]bool{}
	for range 1 + r.IntN(4) {
		path := root + paths[r.IntN(8)]
		switch op := r.IntN(5); {
		case op <= 1:
			ops = append(ops, &zk.CreateRequest{Path: path, Data: data, Acl: zk.WorldACL(zk.PermAll), Flags: mode})
			written[path] = true
		case op == 2 && !written[path]: // if a multi writes and then deletes a znode, kvd reports only the deletion
			ops = append(ops, &zk.DeleteRequest{Path: path, Version: -1})
		case op == 3:
			ops = append(ops, &zk.SetDataRequest{Path: path, Data: data, Version: version})
			written[path] = true
		default:
			ops = append(ops, &zk.CheckVersionRequest{Path: path, Version: version})
		}
	}

	results, err := c.Multi(ops...)
	text := fmt.Sprintf("multi of %d: %v", len(ops), err)
	for i, res := range results {
		text += fmt.Sprintf(" [%T: %s, %s, %v]", ops[i], res.String, formatStat(res.Stat), res.Error)
	}
	return text
}

// formatStat leaves out times, and compares zxids only with each other.
func formatStat(s *zk.Stat) string {
	if s == nil {
		return "no stat"
	}
	return fmt.Sprintf("version %d, cversion %d, aversion %d, %d bytes, %d children, ephemeral %t, pzxid>czxid %t, mzxid>czxid %t",
		s.Version, s.Cversion, s.Aversion, s.DataLength, s.NumChildren, s.EphemeralOwner != 0, s.Pzxid > s.Czxid, s.Mzxid > s.Czxid)
}

func deleteTree(c *zk.Conn, path string) {
	children, _, _ := c.Children(path)
	for _, name := range children {
		deleteTree(c, path+"/"+name)
	}
	_ = c.Delete(path, -1) // it may not exist
}
