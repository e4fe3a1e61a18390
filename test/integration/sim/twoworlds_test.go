package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// TestTwoWorlds makes the same calls of a user on two clusters, called worlds, which differ only in data that the
// user may not read. All responses must be the same. Any difference would reveal something about that data.
//
// In one world, the administrator changes only what the user may know: the keys below app/, which the user can read,
// write and lock, and the existence of keys below drop/, which the user can only write. In the other world, the
// administrator also creates and deletes other keys, locks and leases, and writes other values below drop/.
func TestTwoWorlds(t *testing.T) {
	seed, responses := seeded.Seed(t), ""
	for i := range uint64(3) {
		var quiet, busy []string
		synctest.Test(t, func(t *testing.T) { quiet = runWorld(t, seed+i, false) })
		synctest.Test(t, func(t *testing.T) { busy = runWorld(t, seed+i, true) })
		for k := range min(len(quiet), len(busy)) {
			if quiet[k] != busy[k] {
				t.Fatalf("call %d reveals a difference between the worlds:\n%s\n%s", k, quiet[k], busy[k])
			}
		}
		if len(quiet) != len(busy) {
			t.Fatalf("the watches returned different numbers of events: there are %d responses and events, and %d", len(quiet), len(busy))
		}
		responses += strings.Join(quiet, "\n")
	}

	for _, want := range []string{"kv:{key:", "REASON_DENIED", "REASON_LEASE_NOT_FOUND", "succeeded:true", "events:", "prev:", "granted:true", "changed:true"} {
		if !strings.Contains(responses, want) {
			t.Errorf("no response has %s, so the calls do not test enough", want)
		}
	}
}

const (
	worldSteps    = 400
	keysPerPrefix = 3 // per prefix and shard
	hiddenSlots   = 3 // slots with leases of the administrator
)

// runWorld makes all changes and requests in one world, and returns the responses and events that the user got.
func runWorld(t *testing.T, seed uint64, busy bool) []string {
	c := Start(t, Config{Nodes: 1})
	defer c.Close()
	c.WaitReady(recoverTimeout, "n1")
	w := newWorld(t, c)
	visible, hidden := rand.New(rand.NewPCG(seed, 1)), rand.New(rand.NewPCG(seed, 2))
	w.secretValue = "0"
	if busy {
		w.secretValue = "1"
	}

	var responses []string
	for i := range worldSteps {
		if busy {
			for range hidden.IntN(3) {
				w.changeHidden(hidden)
			}
		}
		if visible.IntN(4) == 0 {
			w.changeVisible(visible)
			continue
		}
		responses = append(responses, fmt.Sprintf("%d: %s", i, w.randomCall(visible)))
	}
	return append(responses, w.watchEvents()...)
}

// world is a cluster with access control. The administrator is root, and the user is mallory.
type world struct {
	t                              *testing.T
	cluster                        *Cluster
	kvClient                       kvdpb.KVClient
	leaseClient                    kvdpb.LeaseClient
	lockClient                     kvdpb.LockClient
	rootToken, userToken           string            // tokens of the two users
	secretValue                    string            // value of all keys below drop/, which mallory may not read
	tags                           []string          // hash tags for keys, one for each shard
	shardOfTag                     map[string]uint32 // shard of each tag
	oldestRevision, newestRevision uint64            // oldest and newest revision of a write that mallory may know
	names                          map[uint64]string // names of leases and lock tokens, see describeNumber
	leases                         []uint64          // granted to mallory
	lockTokens                     []uint64          // tokens of the locks that mallory has acquired
	seq                            uint64            // number of mallory's last attempt to write
	watchStream                    kvdpb.KV_WatchClient
	endWatch                       context.CancelFunc
}

func newWorld(t *testing.T, c *Cluster) *world {
	t.Helper()
	w := &world{
		t:           t,
		cluster:     c,
		kvClient:    c.KV("n1"),
		leaseClient: kvdpb.NewLeaseClient(c.Conn("n1")),
		lockClient:  kvdpb.NewLockClient(c.Conn("n1")),
		names:       make(map[uint64]string),
		shardOfTag:  make(map[string]uint32),
	}

	socket := kvdpb.NewAccessClient(c.connToAddr(net.JoinHostPort("n1", AdminPort)))
	change := func(a kvdpb.AccessClient, ctx context.Context, change *kvdpb.AccessChange) string {
		t.Helper()
		resp, err := a.ChangeAccess(ctx, &kvdpb.ChangeAccessRequest{Change: change})
		if err != nil {
			t.Fatal(err)
		}
		return resp.Token
	}

	var grants []*kvdpb.Grant
	for _, kind := range []kvdpb.Grant_Kind{kvdpb.Grant_KIND_READ, kvdpb.Grant_KIND_WRITE, kvdpb.Grant_KIND_LOCK} {
		grants = append(grants, &kvdpb.Grant{Kind: kind, Prefix: []byte("app/")})
	}
	grants = append(grants, &kvdpb.Grant{Kind: kvdpb.Grant_KIND_WRITE, Prefix: []byte("drop/")})
	change(socket, timeoutContext(t, recoverTimeout), &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{Name: "app", Grant: grants}}})
	user := func(name, role string) string {
		return change(socket, timeoutContext(t, recoverTimeout), &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: &kvdpb.UserChange{
			Name:     name,
			Create:   true,
			AddRoles: []string{role},
			Token:    new(kvdpb.Token),
		}}})
	}
	w.rootToken, w.userToken = user("root", "admin"), user("mallory", "app")
	change(kvdpb.NewAccessClient(c.Conn("n1")), w.contextWithToken(w.rootToken),
		&kvdpb.AccessChange{What: &kvdpb.AccessChange_Rights{Rights: kvdpb.AccessState_RIGHTS_ON}})

	for tag := 0; len(w.tags) < 2; tag++ {
		name := fmt.Sprintf("{%d}", tag)
		resp := w.putAsRoot("app/"+name+"0", "first")
		if shard := resp.Header.Shard; len(w.tags) == 0 || shard != w.shardOfTag[w.tags[0]] {
			w.tags, w.shardOfTag[name] = append(w.tags, name), shard
			w.oldestRevision, w.newestRevision = resp.Revision, resp.Revision
		}
	}

	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+w.userToken))
	w.endWatch = cancel
	var err error
	w.watchStream, err = w.kvClient.Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for shard := range uint32(2) {
		if err := w.watchStream.Send(&kvdpb.WatchRequest{Header: &kvdpb.Header{Shard: shard + 1}, Request: &kvdpb.WatchRequest_Create{
			Create: &kvdpb.WatchCreate{Watch: uint64(shard) + 1, Start: []byte("app/"), End: []byte("app0"), Prev: true},
		}}); err != nil {
			t.Fatal(err)
		}
		if resp, err := w.watchStream.Recv(); err != nil || len(resp.Joined) != 1 {
			t.Fatalf("watch: %v, %v", resp, err)
		}
	}
	return w
}

func (w *world) contextWithToken(token string) context.Context {
	return metadata.AppendToOutgoingContext(timeoutContext(w.t, recoverTimeout), "authorization", "Bearer "+token)
}

// changeHidden changes something that mallory may not know about.
func (w *world) changeHidden(r *rand.Rand) {
	ctx := w.contextWithToken(w.rootToken)
	key := []byte("secret/" + randomElement(r, w.tags...) + fmt.Sprint(r.IntN(keysPerPrefix)))
	if r.IntN(5) == 0 {
		key = []byte(randomElement(r, "app", "app0", "drop0")) // next to the ranges that mallory may use
	}

	var err error
	switch r.IntN(5) {
	case 0, 1:
		_, err = w.kvClient.Put(ctx, &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: key, Value: []byte("hidden")}})
	case 2:
		_, err = w.kvClient.Delete(ctx, &kvdpb.DeleteRequest{Op: &kvdpb.DeleteOp{Key: key}})
	case 3:
		_, err = w.lockClient.Write(ctx, &kvdpb.LockRequest{Op: &kvdpb.LockOp{Name: key, Op: &kvdpb.LockOp_Acquire{
			Acquire: &kvdpb.LockAcquire{TtlMs: 3_600_000, Shared: true},
		}}})
	default:
		var lease *kvdpb.LeaseGrantResponse
		lease, err = w.leaseClient.Grant(ctx, &kvdpb.LeaseGrantRequest{Slot: r.Uint32N(hiddenSlots), TtlMs: 3_600_000})
		if err == nil {
			_, err = w.kvClient.Put(ctx, &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: key, Value: []byte("leased"), Lease: lease.Lease}})
		}
	}
	if err != nil {
		w.t.Fatalf("hidden: %v", err)
	}
}

// changeVisible changes a key that mallory may know about. Both worlds make the same changes, but the values below
// drop/ differ.
func (w *world) changeVisible(r *rand.Rand) {
	kind, value := randomElement(r, "app/", "drop/"), fmt.Sprint(r.IntN(100))
	key := kind + randomElement(r, w.tags...) + fmt.Sprint(r.IntN(keysPerPrefix))
	if kind == "drop/" {
		value = w.secretValue
	}
	w.newestRevision = w.putAsRoot(key, value).Revision
}

func (w *world) putAsRoot(key, value string) *kvdpb.PutResponse {
	w.t.Helper()
	resp, err := w.kvClient.Put(w.contextWithToken(w.rootToken), &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte(key), Value: []byte(value)}})
	if err != nil {
		w.t.Fatal(err)
	}
	return resp
}

// watchEvents returns the events that mallory's watch has received.
func (w *world) watchEvents() (events []string) {
	defer w.endWatch()
	for shard := range uint32(2) { // request all changes until now
		if err := w.watchStream.Send(&kvdpb.WatchRequest{Header: &kvdpb.Header{Shard: shard + 1}, Request: &kvdpb.WatchRequest_Advance{
			Advance: &kvdpb.WatchAdvance{Id: 1},
		}}); err != nil {
			w.t.Fatal(err)
		}
	}

	for advanced := map[uint32]bool{}; len(advanced) < 2; { // a shard may confirm that several times
		resp, err := w.watchStream.Recv()
		if err != nil {
			w.t.Fatal(err)
		}
		if resp.Advanced > 0 {
			advanced[resp.Header.Shard] = true
		}
		for _, e := range resp.Events {
			e.Watches = nil
			events = append(events, fmt.Sprintf("events: %d %s", resp.Header.Shard, w.describe(e)))
		}
	}

	slices.Sort(events) // the order between shards is random
	return events
}

func randomElement[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }
