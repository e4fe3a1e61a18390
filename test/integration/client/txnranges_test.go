package client_test

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestRangeTxnHomeSlot: a transaction that has only ranges, and no single keys, belongs to a slot that is derived from
// the ranges. The client sends, retries and settles it at the shard with this slot. If the slot moves in between, the
// new shard still recognizes the transaction.
func TestRangeTxnHomeSlot(t *testing.T) {
	tagged := func(tag string) uint16 { return slot.Of([]byte("{" + tag + "}")) }
	for name, c := range map[string]struct {
		txn  client.Txn
		slot uint16
	}{
		"one tag":    {client.Txn{Then: []client.Op{client.OpDeleteRange(client.Prefix("{job3}/"))}}, tagged("job3")},
		"everything": {client.Txn{Then: []client.Op{client.OpDeleteAll()}}, 0},
		"the first range with a tag": {client.Txn{
			Then: []client.Op{client.OpDeleteRange(client.Prefix("a")), client.OpDeleteRange(client.Prefix("{x}"))},
		}, tagged("x")},
		"a tag in a comparison": {client.Txn{
			If:   []client.Compare{client.IfNoneNewer(1, client.Prefix("{y}"))},
			Then: []client.Op{client.OpDeleteRange(client.Prefix("{x}"))},
		}, tagged("y")},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				before, after := newClusterMap("c", 1, 4, "n1"), newClusterMap("c", 2, 5, "n1")
				var sentTo []uint32 // shards to which the client has sent the transaction, in order
				n := &fakeNode{clusterMap: before}
				n.onTxn = func(req *kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) {
					sentTo = append(sentTo, req.Header.Shard)
					if req.Header.Epoch == before.Map.Epoch { // slots move while the request is in progress
						n.clusterMap = after
						return nil, rpcError(codes.FailedPrecondition, &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD})
					}
					return nil, nil //nolint:nilnil // no response
				}
				defer f.startNode("n1", n)()
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				err := txnWithin(t, cl, 2*time.Second, c.txn)
				var unknown *client.OutcomeUnknownError
				if !errors.As(err, &unknown) {
					t.Fatalf("without a response: %v", err)
				}

				n.withLock(func() {
					if sentTo[0] != before.SlotOwners[c.slot] || sentTo[len(sentTo)-1] != after.SlotOwners[c.slot] {
						t.Errorf("sent to shards %v, want those of slot %d: %d, then %d", sentTo, c.slot, before.SlotOwners[c.slot], after.SlotOwners[c.slot])
					}
					n.onSettle = func(req *kvdpb.SettleRequest) *kvdpb.SettleResponse {
						if s := slot.Of(req.Key); s != c.slot || req.Header.Shard != after.SlotOwners[c.slot] {
							t.Errorf("settled at shard %d in slot %d, want slot %d", req.Header.Shard, s, c.slot)
						}
						return &kvdpb.SettleResponse{Void: true}
					}
				})
				mustSettle(t, unknown)
			})
		})
	}
}

// txnWithin executes a transaction with a timeout.
func txnWithin(t *testing.T, cl *client.Client, d time.Duration, txn client.Txn) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), d)
	defer cancel()
	_, err := cl.Txn(ctx, txn)
	return err
}

// TestRangeTxnFromReleasedClients: earlier clients send a transaction without single keys to any shard that has a part
// of it. It is still executed only once, and can be settled there.
func TestRangeTxnFromReleasedClients(t *testing.T) {
	runInCluster(t, sim.Config{Shards: 4}, func(t *testing.T, c *sim.Cluster) {
		cl, done := connect(t, c, client.Config{})
		defer done()
		ctx := timeoutContext(t, time.Minute)

		for shard := range uint32(4) {
			key := keyOnShard(t, cl, shard+1)
			leader := leaderOf(t, cl, key)
			attempt := &kvdpb.Attempt{ClientId: 7, Seq: uint64(shard) + 1, FirstRev: 1}
			req := &kvdpb.TxnRequest{
				Header: &kvdpb.Header{Shard: shard + 1}, Attempt: attempt,
				Then: []*kvdpb.TxnOp{{Op: &kvdpb.TxnOp_DeleteRange{DeleteRange: &kvdpb.DeleteRangeOp{Start: []byte{0}}}}},
			}
			first, err := c.KV(leader).Txn(ctx, req)
			if err != nil {
				t.Fatalf("shard %d: %v", shard+1, err)
			}

			if _, err := cl.Put(ctx, "later", nil); err != nil {
				t.Fatal(err)
			}
			retried, err := c.KV(leader).Txn(ctx, req)
			if err != nil || retried.Revision != first.Revision {
				t.Errorf("shard %d: executed at revision %d, and the repetition returned %v, %v", shard+1, first.Revision, retried, err)
			}
			if _, err := cl.Get(ctx, "later"); err != nil {
				t.Errorf("shard %d: the repetition deleted a later key: %v", shard+1, err)
			}

			settled, err := c.KV(leader).Settle(ctx, &kvdpb.SettleRequest{
				Header:   req.Header,
				ClientId: attempt.ClientId,
				Seq:      attempt.Seq,
				FirstRev: attempt.FirstRev,
				Key:      []byte(key),
			})
			if err != nil || settled.Void || settled.Result.GetRevision() != first.Revision {
				t.Errorf("shard %d: settled as %v, %v", shard+1, settled, err)
			}
		}
	})
}

// keyOnShard returns a key of a shard.
func keyOnShard(t *testing.T, cl *client.Client, shard uint32) string {
	t.Helper()
	for i := 0; ; i++ {
		if key := strconv.Itoa(i); shardOf(t, cl, key) == shard {
			return key
		}
	}
}
