package client_test

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/harness/check"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestTxnRetriesAfterSlotMove: the response to a transaction with a range is lost. Then slots move, and the retries are
// rejected until the client has the new map. All attempts carry the same number, so the cluster executes the transaction
// once.
func TestTxnRetriesAfterSlotMove(t *testing.T) {
	for name, txn := range map[string]client.Txn{
		"only a range":      {Then: []client.Op{client.OpDeleteRange(client.Prefix("a"))}},
		"a range and a key": {Then: []client.Op{client.OpDeleteRange(client.Prefix("a")), client.OpPut("k", nil)}},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				before, after := newClusterMap("c", 1, 2, "n1"), newClusterMap("c", 2, 2, "n1")
				after.Map.Shards[0].Layout, after.Map.Shards[1].Layout = 25, 17
				n := &fakeNode{clusterMap: before}

				var attempts [][2]uint64 // client ID and number of the write
				var layouts []uint64
				respond := func(h *kvdpb.Header, id, seq uint64) *kvdpb.Error {
					attempts, layouts = append(attempts, [2]uint64{id, seq}), append(layouts, h.Layouts)
					switch {
					case len(attempts) == 1:
						return &kvdpb.Error{Reason: kvdpb.Reason_REASON_OUTCOME_UNKNOWN}
					case h.Layouts != 25+17:
						n.clusterMap = after
						return &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD}
					}
					return nil
				}

				n.onTxn = func(req *kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) {
					if e := respond(req.Header, req.Attempt.ClientId, req.Attempt.Seq); e != nil {
						return nil, rpcError(codes.FailedPrecondition, e)
					}
					return &kvdpb.TxnResponse{Succeeded: true}, nil
				}
				n.onBatch = func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
					res := &kvdpb.WriteResult{Error: respond(req.Header, req.ClientId, req.Writes[0].Seq), Txn: &kvdpb.TxnResponse{Succeeded: true}}
					return &kvdpb.BatchResponse{Writes: []*kvdpb.WriteResult{res}}
				}

				defer f.startNode("n1", n)()
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				if err := txnWithin(t, cl, time.Minute, txn); err != nil {
					t.Fatal(err)
				}
				for _, a := range attempts {
					if a != attempts[0] {
						t.Fatalf("the attempts %v have different numbers, so each could have been executed", attempts)
					}
				}
				if len(attempts) < 3 {
					t.Errorf("no attempt was rejected for its layout: %v", layouts)
				}
			})
		})
	}
}

// TestOldLayouts: after slots have moved, nodes reject ranges from clients with an old map, because the response would
// miss keys. Requests within one slot succeed with an old map, too, if they reach the right shard.
func TestOldLayouts(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Hour)
		var keys []string
		for i := range 20 {
			keys = append(keys, "{"+strconv.Itoa(i)+"}")
		}
		putAll(t, cl, "x", keys...)

		moved := "" // a key whose slot moves from shard 1 to shard 2
		slots := evenSlotsOf(t, cl, 1)
		for i := 0; !slots.Has(slot.Of([]byte(moved))); i++ {
			moved = strconv.Itoa(i)
		}
		c.MoveSlots(slots, 2)
		m, err := cl.Admin().ClusterMap(ctx)
		if err != nil {
			t.Fatal(err)
		}

		key := keyOnShard(t, cl, 1)
		kv := c.KV(leaderOf(t, cl, key))
		withinSlot := &kvdpb.DeleteRangeOp{Start: []byte("{" + key + "}/"), End: []byte("{" + key + "}0")}
		txn := func(h *kvdpb.Header, seq uint64, ops ...*kvdpb.TxnOp) error {
			_, err := kv.Txn(ctx, &kvdpb.TxnRequest{Header: h, Attempt: &kvdpb.Attempt{ClientId: 7, Seq: seq, FirstRev: 1}, Then: ops})
			return err
		}

		for message, h := range map[string]*kvdpb.Header{
			"refresh the cluster map": {Shard: 1, Cluster: kvdpb.ClusterHash(m.ClusterID)},
			"upgrade the client":      {Shard: 1}, // a plain gRPC caller does not send the hash of the cluster
		} {
			for name, do := range map[string]func() error{
				"a range": func() error {
					stream, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: h})
					if err == nil {
						_, err = stream.Recv()
					}
					return err
				},
				"a deletion": func() error {
					_, err := kv.DeleteRange(ctx, &kvdpb.DeleteRangeRequest{Header: h, Start: []byte{0}, Attempt: &kvdpb.Attempt{ClientId: 7, Seq: 1, FirstRev: 1}})
					return err
				},
				"a transaction of all shards": func() error {
					return txn(h, 2, &kvdpb.TxnOp{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte{0}}}})
				},
				"a transaction that reads": func() error {
					return txn(h, 4, &kvdpb.TxnOp{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: []byte("a"), End: []byte("b")}}})
				},
			} {
				if err := do(); err == nil || !strings.Contains(status.Convert(err).Message(), message) {
					t.Errorf("%s by an old layout: %v, want %q", name, err, message)
				}
			}

			for _, op := range []*kvdpb.TxnOp{
				{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: withinSlot}},
				{Op: &kvdpb.TxnOp_Range{Range: &kvdpb.RangeOp{Start: withinSlot.Start, End: withinSlot.End}}},
			} {
				if err := txn(h, 5, op); err != nil {
					t.Errorf("within one slot, by an old layout: %v", err)
				}
			}
		}

		stream, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: &kvdpb.Header{Shard: 1}, Start: []byte(moved), End: []byte(moved + "\x00")})
		if err == nil {
			_, err = stream.Recv()
		}
		if !strings.Contains(status.Convert(err).Message(), "does not own the key's slot") {
			t.Errorf("a range of a moved key: got %v, want a rejection", err)
		}

		res, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpDeleteAll()}})
		if err != nil || res.Results[0].Count != uint64(len(keys)) {
			t.Errorf("with the new map: %v, %v; want %d keys deleted", res, err, len(keys))
		}
	})
}

// TestLeaseCallsByOldMap: a slot with a lease and a lock moves to another shard. The old shard rejects requests for
// them with "wrong shard", and not with "the lease has expired" or "the lock is lost".
func TestLeaseCallsByOldMap(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		const name = "a lock"
		from := shardOf(t, cl, name)
		lease := grantLease(t, cl, time.Minute, client.ForLock(name))
		held := requestLock(t, cl, name, client.LockRequest{Lease: lease, Owner: "me"})
		c.MoveSlots(slot.SetOf(slot.Of([]byte(name))), 3-from)

		ctx := timeoutContext(t, time.Minute)
		h := &kvdpb.Header{Shard: from}
		conn := c.Conn(leaderOf(t, cl, keyOnShard(t, cl, from)))
		locks, leases := kvdpb.NewLockClient(conn), kvdpb.NewLeaseClient(conn)
		for op, send := range map[string]func(context.Context) (*kvdpb.Error, error){
			"renew the lease": func(ctx context.Context) (*kvdpb.Error, error) {
				stream, err := kvdpb.NewKVClient(conn).Batch(ctx)
				if err == nil {
					err = stream.Send(&kvdpb.BatchRequest{Header: h, KeepAlive: []uint64{lease}})
				}
				if err != nil {
					return nil, err
				}
				resp, err := stream.Recv()
				if err != nil || resp.Error != nil {
					return resp.GetError(), err
				}
				return resp.Kept[0].Error, nil
			},
			"get the lease": func(ctx context.Context) (*kvdpb.Error, error) {
				_, err := leases.Get(ctx, &kvdpb.LeaseGetRequest{Header: h, Lease: lease})
				return nil, err
			},
			"revoke the lease": func(ctx context.Context) (*kvdpb.Error, error) {
				_, err := leases.Revoke(ctx, &kvdpb.LeaseRevokeRequest{Header: h, Lease: lease})
				return nil, err
			},
			"wait for the lock": func(ctx context.Context) (*kvdpb.Error, error) {
				_, err := locks.Await(ctx, &kvdpb.LockAwaitRequest{Header: h, Name: []byte(name), Token: held.Token})
				return nil, err
			},
			"get the lock": func(ctx context.Context) (*kvdpb.Error, error) {
				_, err := locks.Get(ctx, &kvdpb.LockGetRequest{Header: h, Name: []byte(name)})
				return nil, err
			},
			"observe the lock": func(ctx context.Context) (*kvdpb.Error, error) {
				stream, err := locks.Observe(ctx, &kvdpb.LockObserveRequest{Header: h, Name: []byte(name)})
				if err == nil {
					_, err = stream.Recv()
				}
				return nil, err
			},
		} {
			e, err := send(ctx)
			for _, d := range status.Convert(err).Details() {
				e, _ = d.(*kvdpb.Error)
			}
			if e.GetReason() != kvdpb.Reason_REASON_WRONG_SHARD {
				t.Errorf("%s: %v, %v", op, e, err)
			}
		}

		if ttl, err := cl.KeepAlive(ctx, lease); err != nil || ttl != time.Minute {
			t.Errorf("with the new map: the lease lives for %v: %v", ttl, err)
		}
		expectQueue(t, cl, name, []string{"me"}, nil)
		releaseLock(t, cl, name, held.Token)
	})
}

// TestEarlyRangeAtNewShard: a range of one slot reaches the new shard before the slot does, and waits there in the
// queue until the slot has arrived. The shard must reject it: the range would read at a revision from before the last
// writes at the old shard, and miss them.
func TestEarlyRangeAtNewShard(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 2}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		key, large := keyOnShard(t, cl, 1), keyOnShard(t, cl, 2)
		leader := leaderOf(t, cl, large)
		putAll(t, cl, "old", key)

		// Fill the node's queue for ranges: these clients do not read their responses.
		for i := range 5 {
			putAll(t, cl, strings.Repeat("x", 1<<20), "{"+large+"}"+string(rune('a'+i)))
		}
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		conn, err := grpc.NewClient("passthrough:///"+clientAddr(leader), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(c.Net.Host(clientHost).Dial), grpc.WithStaticStreamWindowSize(64<<10))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		openRange := func(ctx context.Context, prefix string) grpc.ServerStreamingClient[kvdpb.RangeResponse] {
			stream, err := kvdpb.NewKVClient(conn).Range(ctx, &kvdpb.RangeRequest{
				Header: &kvdpb.Header{Shard: 2, Layout: kvdpb.SingleSlotLayout},
				Start:  []byte(prefix),
				End:    []byte(prefix + "~"),
			})
			if err != nil {
				t.Fatal(err)
			}
			return stream
		}
		for range 64 {
			openRange(ctx, "{"+large+"}")
		}
		time.Sleep(time.Second)

		early := openRange(timeoutContext(t, 50*time.Second), "{"+key+"}")
		time.Sleep(time.Second)
		putAll(t, cl, "new", "{"+key+"}")
		if _, _, err := cl.Admin().Reshard(ctx, client.ShardChange{Remove: []uint32{1}}, false); err != nil {
			t.Fatal(err)
		}
		if err := check.AwaitShards(timeoutContext(t, 40*time.Second), cl, 2); err != nil {
			t.Fatal(err)
		}

		stop()
		resp, err := early.Recv()
		if got := reasonOf(err); got != kvdpb.Reason_REASON_WRONG_SHARD {
			t.Errorf("the early range returned %v, %v", resp, err)
		}

		time.Sleep(15 * time.Minute) // until shard 1 is removed from the map
		_, err = c.KV(leader).Settle(timeoutContext(t, time.Minute), &kvdpb.SettleRequest{
			Header:   &kvdpb.Header{Shard: 1},
			ClientId: 7,
			Seq:      1,
			FirstRev: 1,
			Key:      []byte(key),
		})
		if got := reasonOf(err); got != kvdpb.Reason_REASON_REQUEST_EXPIRED {
			t.Errorf("settled at a removed shard: %v", err)
		}
	})
}

// reasonOf returns the reason in an error of a node, or 0 if it has none.
func reasonOf(err error) kvdpb.Reason {
	for _, d := range status.Convert(err).Details() {
		if e, ok := d.(*kvdpb.Error); ok {
			return e.Reason
		}
	}
	return 0
}
