package server_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/server"
)

// need is the permission that a call needs.
type need int

const (
	needNothing        need = iota
	needLogin               // any authenticated user
	needRead                // the keys of the sample, which begin with shop/
	needWrite               // these keys
	needReadWrite           // read and write these keys
	needReadRange           // read a range that begins with such a key, or a whole queue
	needWriteRange          // write that range
	needReadWriteRange      // read and write it
	needLock                // locks with such names
	needFencedWrite         // write the keys while holding a lock
	needAnyWriteOrLock      // write any key or use any lock
	needOwnLease            // own the lease of the sample; for others the lease does not exist
	needReadLease           // the same, or back up the cluster, which copies remaining TTLs
	needView                // view the cluster
	needOperate             // operate the cluster
	needCompareData         // compare all data, as operators and backups do
	needBackup              // back up the cluster
	needAdmin               // change users and permissions
)

// testCaller is a caller in the tests, with everything that it may do.
type testCaller struct {
	name      string
	grants    []*kvdpb.Grant // the grants of the caller's role; nil: no role
	permitted []need
	metadata  func(w *testNode) []string // nil: its own token
}

func shopGrants(kinds ...kvdpb.Grant_Kind) (grants []*kvdpb.Grant) {
	return slices.Concat(grantsOn("shop/", kinds...), grantsOn("queue/{shop}/", kinds...), grantsOn("queue/{shop}/empty/", kinds...))
}

func grantsOn(prefix string, kinds ...kvdpb.Grant_Kind) (grants []*kvdpb.Grant) {
	for _, kind := range kinds {
		grants = append(grants, &kvdpb.Grant{Kind: kind, Prefix: []byte(prefix)})
	}
	return grants
}

const (
	readGrant, writeGrant, lockGrant = kvdpb.Grant_KIND_READ, kvdpb.Grant_KIND_WRITE, kvdpb.Grant_KIND_LOCK
	viewGrant, operateGrant          = kvdpb.Grant_KIND_VIEW, kvdpb.Grant_KIND_OPERATE
	backupGrant                      = kvdpb.Grant_KIND_BACKUP
)

var testCallers = []testCaller{
	{name: "nobody", permitted: []need{needNothing}, metadata: func(*testNode) []string { return nil }},
	{name: "newcomer", permitted: []need{needNothing, needLogin}},
	{name: "reader", grants: shopGrants(readGrant), permitted: []need{needNothing, needLogin, needRead, needReadRange}},
	{name: "writer", grants: shopGrants(writeGrant), permitted: []need{needNothing, needLogin, needWrite, needWriteRange, needAnyWriteOrLock}},
	{name: "editor", grants: shopGrants(readGrant, writeGrant), permitted: []need{
		needNothing, needLogin, needRead, needWrite, needReadWrite, needReadRange, needWriteRange, needReadWriteRange, needAnyWriteOrLock,
	}},
	// The clerk may access the first keys of each sample's range, and the waiting messages of the queue, but not the rest.
	{
		name:      "clerk",
		grants:    append(grantsOn("shop/a", readGrant, writeGrant), grantsOn(queue.PrefixOf("shop").Key(queue.Waiting, ""), readGrant, writeGrant)...),
		permitted: []need{needNothing, needLogin, needRead, needWrite, needReadWrite, needAnyWriteOrLock},
	},
	{name: "locker", grants: shopGrants(lockGrant), permitted: []need{needNothing, needLogin, needLock, needAnyWriteOrLock}},
	{name: "neighbour", grants: grantsOn("shop0/", readGrant, writeGrant, lockGrant), permitted: []need{needNothing, needLogin, needAnyWriteOrLock}},
	{
		name:   "cart",
		grants: shopGrants(readGrant, writeGrant, lockGrant),
		permitted: []need{
			needNothing, needLogin, needRead, needWrite, needReadWrite, needReadRange, needWriteRange, needReadWriteRange,
			needLock, needFencedWrite, needAnyWriteOrLock, needOwnLease, needReadLease,
		},
	},
	{name: "viewer", grants: grantsOn("", viewGrant), permitted: []need{needNothing, needLogin, needView}},
	{
		name:   "operator",
		grants: grantsOn("", operateGrant),
		permitted: []need{
			needNothing, needLogin, needView, needOperate, needCompareData, needOwnLease, needReadLease,
		},
	},
	{name: "archivist", grants: grantsOn("", backupGrant), permitted: []need{
		needNothing, needLogin, needRead, needReadRange, needCompareData, needBackup, needReadLease,
	}},
	{name: "root", permitted: []need{
		needNothing, needLogin, needRead, needWrite, needReadWrite, needReadRange, needWriteRange, needReadWriteRange,
		needLock, needFencedWrite, needAnyWriteOrLock, needOwnLease, needReadLease, needView, needOperate, needCompareData, needBackup, needAdmin,
	}},
	{name: "impostor", metadata: func(w *testNode) []string { return append(w.loginMetadata("cart"), "kvd-for", "root") }},
	{name: "thief", metadata: func(w *testNode) []string { return []string{"kvd-for", "root"} }},
	{name: "forger", metadata: func(w *testNode) []string {
		token := w.tokens["root"]
		return []string{"authorization", "Bearer " + token[:20] + strings.Repeat("x", len(token)-20)}
	}},
}

// testNode is a node with authentication enabled, and users with different permissions.
type testNode struct {
	t      *testing.T
	node   *server.Node
	conn   *grpc.ClientConn
	tokens map[string]string
	shard  uint32 // the shard that owns shop/a
	lease  uint64 // a lease owned by cart
}

func (w *testNode) loginMetadata(name string) []string {
	return []string{"authorization", "Bearer " + w.tokens[name]}
}

func (w *testNode) loginContext(name string) context.Context {
	return metadata.AppendToOutgoingContext(testContext(w.t), w.loginMetadata(name)...)
}

func startTestNode(t *testing.T) *testNode {
	t.Helper()
	return startTestNodeAt(t, nil)
}

// startTestNodeAt is startTestNode with a clock for the node.
func startTestNodeAt(t *testing.T, clock func() time.Time) *testNode {
	t.Helper()
	cfg := singleNodeConfig(t.TempDir())
	cfg.WallClock = clock
	cfg.AdminSocket = filepath.Join(cfg.DataDir, "admin.sock")
	n := openNode(t, cfg)
	eventually(t, n.Ready)
	w := &testNode{t: t, node: n, conn: dial(t, n.ClientAddr()), tokens: make(map[string]string)}

	socket := accessClient(t, "unix:"+cfg.AdminSocket)
	change := func(req *kvdpb.ChangeAccessRequest) *kvdpb.ChangeAccessResponse {
		t.Helper()
		resp, err := socket.ChangeAccess(testContext(t), req)
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}

	for _, g := range testCallers {
		if g.metadata != nil {
			continue
		}
		user := &kvdpb.UserChange{Name: g.name, Token: new(kvdpb.Token)}
		if g.name == "root" {
			user.AddRoles = []string{"admin"}
		} else if g.grants != nil {
			role := &kvdpb.RoleChange{Name: g.name, Grant: g.grants}
			change(&kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: role}}})
			user.AddRoles = []string{g.name}
		}
		w.tokens[g.name] = change(addUserRequest(user)).Token
	}

	if _, err := kvdpb.NewAccessClient(w.conn).ChangeAccess(w.loginContext("root"), setAuthModeRequest(kvdpb.AccessState_RIGHTS_ON)); err != nil {
		t.Fatal(err)
	}
	put, err := kvdpb.NewKVClient(w.conn).Put(w.loginContext("cart"), putReq("shop/a", "1"))
	if err != nil {
		t.Fatal(err)
	}
	w.shard, w.lease = put.Header.Shard, w.grantLease()
	return w
}

// pushMessage adds a message to the queue "shop", and returns that name.
func (w *testNode) pushMessage() []byte {
	w.t.Helper()
	key := queue.PrefixOf("shop").Key(queue.Waiting, queue.Position(0, uint64(time.Now().UnixMicro()), 0))
	if _, err := kvdpb.NewKVClient(w.conn).Put(w.loginContext("cart"), putReq(key, string(queue.Encode(0, nil)))); err != nil {
		w.t.Fatal(err)
	}
	return []byte("shop")
}

// grantLease returns a new lease of cart, in the slot of shop/a.
func (w *testNode) grantLease() uint64 {
	w.t.Helper()
	resp, err := kvdpb.NewLeaseClient(w.conn).Grant(w.loginContext("cart"), &kvdpb.LeaseGrantRequest{Slot: uint32(slot.Of([]byte("shop/a"))), TtlMs: 600_000})
	if err != nil {
		w.t.Fatal(err)
	}
	return resp.Lease
}

// callMethod calls any method, and returns its error, or the first error in its response.
func (w *testNode) callMethod(ctx context.Context, method protoreflect.MethodDescriptor, req proto.Message) *kvdpb.Error {
	w.t.Helper()
	kind, err := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	if err != nil {
		w.t.Fatal(err)
	}
	resp, name := kind.New().Interface(), fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if method.IsStreamingClient() || method.IsStreamingServer() {
		var s grpc.ClientStream
		s, err = w.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: method.IsStreamingClient(), ServerStreams: method.IsStreamingServer()}, name)
		if err == nil {
			err = s.SendMsg(req)
		}
		if !method.IsStreamingClient() && err == nil {
			err = s.CloseSend()
		}
		if err == nil || errors.Is(err, io.EOF) {
			err = s.RecvMsg(resp)
		}
	} else {
		err = w.conn.Invoke(ctx, name, req, resp)
	}

	if err == nil {
		return findError(resp.ProtoReflect())
	}
	if e := errorDetail(err); e != nil {
		return e
	}
	return &kvdpb.Error{Reason: kvdpb.Reason_REASON_INTERNAL, Message: err.Error()}
}

// findError returns the first error in a message, or nil.
func findError(m protoreflect.Message) (found *kvdpb.Error) {
	if e, ok := m.Interface().(*kvdpb.Error); ok {
		return e
	}

	look := func(v protoreflect.Value) bool {
		found = findError(v.Message())
		return found == nil
	}
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.Message() == nil || f.IsMap():
		case f.IsList():
			for i := range v.List().Len() {
				if !look(v.List().Get(i)) {
					return false
				}
			}
		default:
			return look(v)
		}
		return true
	})
	return found
}

// TestPermissionsOfAllCalls makes every call of every service as every caller. A method without samples fails the test,
// and so does a sample without a method.
func TestPermissionsOfAllCalls(t *testing.T) {
	t.Parallel()
	w := startTestNode(t)
	left := maps.Clone(requestSamples)
	for name := range server.Services(w.node) {
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
		if err != nil {
			t.Fatal(err)
		}

		methods := found.(protoreflect.ServiceDescriptor).Methods()
		for i := range methods.Len() {
			full := fmt.Sprintf("/%s/%s", name, methods.Get(i).Name())
			if len(requestSamples[full]) == 0 {
				t.Errorf("%s: its required permissions are not declared: give it an entry in samples", full)
			}
			for _, s := range requestSamples[full] {
				for _, g := range testCallers {
					w.checkPermission(methods.Get(i), full+" "+s.name, s, g)
				}
			}
			delete(left, full)
		}
	}

	for full := range left {
		t.Errorf("%s has samples, and no node serves it", full)
	}
}

// checkPermission makes one call as one caller, and checks the result.
func (w *testNode) checkPermission(method protoreflect.MethodDescriptor, name string, s sample, g testCaller) {
	pairs := w.loginMetadata(g.name)
	if g.metadata != nil {
		pairs = g.metadata(w)
	}

	e := w.callMethod(metadata.AppendToOutgoingContext(testContext(w.t), pairs...), method, s.request(w))
	if slices.Contains(g.permitted, s.needs) || (s.needs == needNothing && strings.HasPrefix(name, "/grpc.health.")) {
		if e != nil && e.Reason != s.fails {
			w.t.Errorf("%s as %s: %v, though it may", name, g.name, e)
		}
		return
	}

	want := kvdpb.Reason_REASON_DENIED
	switch {
	case g.metadata != nil:
		want = kvdpb.Reason_REASON_UNAUTHENTICATED
	case s.needs == needOwnLease, s.needs == needReadLease:
		want = kvdpb.Reason_REASON_LEASE_NOT_FOUND
	}
	if e.GetReason() != want {
		w.t.Errorf("%s as %s: %v, want %v", name, g.name, e, want)
	}
	if want == kvdpb.Reason_REASON_DENIED && !strings.Contains(e.GetMessage(), g.name) {
		w.t.Errorf("%s as %s: %q does not say who was rejected", name, g.name, e.GetMessage())
	}
}

// needsByPage has the permissions that the pages of the HTTP port need.
var needsByPage = map[string]need{
	"GET /livez": needNothing, "GET /readyz": needNothing, "GET /version": needView, "GET /metrics": needView,
	"GET /debug/settings": needOperate, "GET /debug/log": needOperate, "GET /debug/pprof/": needOperate, "GET /debug/pprof/cmdline": needOperate,
	"GET /debug/pprof/profile": needOperate, "GET /debug/pprof/symbol": needOperate,
	"POST /debug/pprof/symbol": needOperate, "GET /debug/pprof/trace": needOperate,
}

// TestPermissionsOfAllPages requests every page of the HTTP port as every caller.
func TestPermissionsOfAllPages(t *testing.T) {
	t.Parallel()
	w := startTestNode(t)
	for _, pattern := range server.Pages() {
		needs, known := needsByPage[pattern]
		if !known {
			t.Errorf("%s: its required permissions are not declared: give it an entry in pages", pattern)
		}

		method, path, _ := strings.Cut(pattern, " ")
		for _, g := range testCallers {
			status := w.pageStatus(method, path+"?seconds=1", g)
			want := http.StatusForbidden
			switch {
			case needs == needNothing || slices.Contains(g.permitted, needs):
				want = http.StatusOK
			case g.metadata != nil:
				want = http.StatusUnauthorized
			}
			if status != want {
				t.Errorf("%s as %s: status %d, want %d", pattern, g.name, status, want)
			}
		}
	}
}

// pageStatus returns the status of a page for a caller. It sends the token as a bearer token, or as a password.
func (w *testNode) pageStatus(method, path string, g testCaller) int {
	w.t.Helper()
	req, err := http.NewRequestWithContext(testContext(w.t), method, "http://"+w.node.HTTPAddr()+path, nil)
	if err != nil {
		w.t.Fatal(err)
	}
	if g.metadata == nil {
		req.SetBasicAuth(g.name, w.tokens[g.name])
	} else {
		for pair := range slices.Chunk(g.metadata(w), 2) {
			req.Header.Set(pair[0], pair[1])
		}
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		w.t.Fatal(err)
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		w.t.Error(err)
	}
	return resp.StatusCode
}
