package client_test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// slotMove describes how a slot moves from shard 1 to shard 2 of a fake node. No shard owns it between start and
// start+duration.
type slotMove struct {
	key      string
	start    time.Time
	duration time.Duration
	aborted  bool // shard 1 gets the slot back
}

// errorFrom returns the error of a shard that does not own the slot now, or nil if it does.
func (h *slotMove) errorFrom(shard uint32) *kvdpb.Error {
	now, owner := time.Now(), uint32(1)
	switch {
	case now.Before(h.start):
	case now.Before(h.start.Add(h.duration)):
		owner = 0
	case !h.aborted:
		owner = 2
	}
	if shard == owner {
		return nil
	}
	return &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD, Shard: shard}
}

// TestCallsDuringSlotMove: for 30 ms, no shard owns a slot. Puts and gets of its keys take little longer than that,
// whether or not the client's map shows the move, and whichever shard owns the slot afterwards. All attempts at one
// write carry the same number.
func TestCallsDuringSlotMove(t *testing.T) {
	for _, old := range []bool{false, true} {
		for _, aborted := range []bool{false, true} {
			t.Run(fmt.Sprintf("old map %v, aborted %v", old, aborted), func(t *testing.T) {
				withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
					before, moving := newClusterMap("c", 1, 2, "n1"), newClusterMap("c", 2, 2, "n1")
					h := &slotMove{key: "0", start: time.Now().Add(time.Second), duration: 30 * time.Millisecond, aborted: aborted}
					slotID := slot.Of([]byte(h.key))
					before.SlotOwners[slotID], moving.SlotOwners[slotID] = 1, 1
					moving.Map.Moves = []*kvdpb.Move{{Id: 1, From: 1, To: 2, Slots: slot.SetOf(slotID)[:]}}
					n := &fakeNode{clusterMap: moving}
					if old {
						n.clusterMap = before
					}

					attempts := make(map[uint64]int) // by number of the write
					n.onBatch = func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
						resp := &kvdpb.BatchResponse{}
						for _, w := range req.Writes {
							attempts[w.Seq]++
							resp.Writes = append(resp.Writes, &kvdpb.WriteResult{Error: h.errorFrom(req.Header.Shard), Revision: 1})
						}
						for range req.Gets {
							resp.Gets = append(resp.Gets, &kvdpb.GetResult{Error: h.errorFrom(req.Header.Shard)})
						}
						return resp
					}

					defer f.startNode("n1", n)()
					cl, done := f.connect(client.Config{}, "n1")
					defer done()
					ctx := timeoutContext(t, time.Minute)
					if _, err := cl.Put(ctx, h.key, nil); err != nil {
						t.Fatal(err)
					}

					time.Sleep(time.Until(h.start))
					n.withLock(func() { n.clusterMap = moving })
					if _, err := cl.Put(ctx, h.key, nil); err != nil {
						t.Fatal(err)
					}
					if elapsed := time.Since(h.start); elapsed > 40*time.Millisecond {
						t.Errorf("the put took %v, the move %v", elapsed, h.duration)
					}
					if _, err := cl.GetWithInfo(ctx, h.key); err != nil || time.Since(h.start) > 50*time.Millisecond {
						t.Errorf("the get ended %v after the start of the move: %v", time.Since(h.start), err)
					}
					if len(attempts) != 2 || attempts[2] > 40 {
						t.Errorf("attempts by number of the write: %v; want two writes, and at most 40 attempts at the second", attempts)
					}
				})
			})
		}
	}
}

// TestWatchMovingSlot: a watch whose keys are all in one slot follows this slot to its new shard. Its requests carry
// SingleSlotLayout instead of a certain layout of the shard's slots, so that moves of other slots do not interrupt it.
func TestWatchMovingSlot(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const prefix = "{job}/"
		slotID := slot.Of([]byte(prefix))
		layout := newClusterMap("c", 1, 2, "n1")
		layout.SlotOwners[slotID] = 1
		layout.Map.Moves = []*kvdpb.Move{{Id: 1, From: 1, To: 2, Slots: slot.SetOf(slotID)[:]}}
		h := &slotMove{key: prefix, start: time.Now(), duration: 30 * time.Millisecond}

		var watchedFrom []uint64
		n := &fakeNode{clusterMap: layout}
		n.onWatch = func(req *kvdpb.WatchRequest) []*kvdpb.WatchResponse {
			c := req.GetCreate()
			if c == nil {
				return nil
			}
			if e := h.errorFrom(req.Header.Shard); e != nil || req.Header.Layout != kvdpb.SingleSlotLayout {
				return []*kvdpb.WatchResponse{{Ended: []uint64{c.Watch}, Error: e}}
			}
			watchedFrom = append(watchedFrom, c.After)
			return []*kvdpb.WatchResponse{{Joined: []uint64{c.Watch}, Complete: 10}, {Complete: 20, Events: []*kvdpb.WatchEvent{
				{Watches: []uint64{c.Watch}, Kv: &kvdpb.KeyValue{Key: []byte(prefix), ModRevision: 20}},
			}}}
		}

		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		for u, err := range cl.Watch(timeoutContext(t, time.Minute), client.Prefix(prefix), client.FromRevision(11)) {
			if err != nil || len(u.Events) != 1 {
				t.Errorf("the watch returned %d events: %v", len(u.Events), err)
			}
			break
		}
		if elapsed := time.Since(h.start); elapsed > 45*time.Millisecond || len(watchedFrom) != 1 || watchedFrom[0] != 10 {
			t.Errorf("after %v, the shards were watched from the revisions %v, want 10", elapsed, watchedFrom)
		}
	})
}

// TestNoDuplicateAfterSlotMove: shard 1 has sent a change that the client still holds back, because shard 2 is behind.
// Then the slot moves to shard 2, which sends the change again. The consumer gets it once.
func TestNoDuplicateAfterSlotMove(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		before, after := newClusterMap("c", 1, 2, "n1"), newClusterMap("c", 2, 2, "n1")
		for _, s := range after.Map.Shards {
			s.Layout = 25
		}
		n := &fakeNode{clusterMap: before}
		change := func(watch uint64) []*kvdpb.WatchEvent {
			return []*kvdpb.WatchEvent{{Watches: []uint64{watch}, Kv: &kvdpb.KeyValue{Key: []byte("k"), ModRevision: 20}}}
		}

		var watchedFrom []uint64 // start revisions of the watches after the move
		n.onWatch = func(req *kvdpb.WatchRequest) []*kvdpb.WatchResponse {
			create := req.GetCreate()
			switch id := create.GetWatch(); {
			case create == nil:
				return nil
			case n.clusterMap == before && req.Header.Shard == 2:
				return []*kvdpb.WatchResponse{{Joined: []uint64{id}, Complete: 15}}
			case n.clusterMap == before:
				time.AfterFunc(time.Second, func() { n.withLock(func() { n.clusterMap = after }) })
				return []*kvdpb.WatchResponse{{Joined: []uint64{id}, Complete: 15}, {Events: change(id), Complete: 30}, {
					Ended: []uint64{id}, Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD},
				}}
			case req.Header.Layout != 25:
				return []*kvdpb.WatchResponse{{Ended: []uint64{id}, Error: &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD}}}
			}

			watchedFrom = append(watchedFrom, create.After)
			responses := []*kvdpb.WatchResponse{{Joined: []uint64{create.Watch}, Complete: create.After}}
			if req.Header.Shard == 2 && create.After < 20 {
				responses = append(responses, &kvdpb.WatchResponse{Events: change(create.Watch), Complete: 40})
			}
			return append(responses, &kvdpb.WatchResponse{Complete: 40})
		}

		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		events := 0
		for u, err := range cl.Watch(timeoutContext(t, 20*time.Second), client.FromRevision(11)) {
			if err != nil {
				break // the context has ended
			}
			events += len(u.Events)
		}

		n.mu.Lock()
		defer n.mu.Unlock()
		if events != 1 || len(watchedFrom) != 2 || watchedFrom[0] != 15 || watchedFrom[1] != 15 {
			t.Errorf("%d events, want 1; after the move the shards were watched from the revisions %d, want 15", events, watchedFrom)
		}
	})
}

// TestCountWhileSlotsMove: slots move so often that the slots of a shard always change during a count. Count succeeds
// all the same, because it then reads the keys page by page.
func TestCountWhileSlotsMove(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		const keys, page = 5000, 100
		mapAt := func(epoch uint64) *kvdpb.GetMapResponse {
			l := newClusterMap("c", epoch, 1, "n1")
			l.Map.Shards[0].Layout = epoch
			return l
		}
		n := &fakeNode{clusterMap: mapAt(1)}
		// After a move, the client cannot assume that one shard has all keys, so it confirms its read.
		n.onConfirm = func(*kvdpb.ConfirmRequest) (*kvdpb.ConfirmResponse, error) { return &kvdpb.ConfirmResponse{}, nil }

		n.onRange = func(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
			checkLayoutAfter := func(d time.Duration) error {
				time.Sleep(d)
				n.mu.Lock()
				defer n.mu.Unlock()
				if req.Header.Layout != n.clusterMap.Map.Shards[0].Layout {
					return rpcError(codes.FailedPrecondition, &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD})
				}
				return nil
			}

			if req.CountOnly {
				if err := checkLayoutAfter(2 * time.Second); err != nil {
					return err
				}
				return stream.Send(&kvdpb.RangeResponse{Revision: 7, Count: keys})
			}

			resp := &kvdpb.RangeResponse{Revision: 7}
			for i := range keys {
				if key := fmt.Appendf(nil, "%04d", i); string(key) >= string(req.Start) {
					resp.Kvs = append(resp.Kvs, &kvdpb.KeyValue{Key: key})
				}
				if len(resp.Kvs) < page && i < keys-1 {
					continue
				}
				if err := checkLayoutAfter(10 * time.Millisecond); err != nil {
					return err
				}
				if err := stream.Send(resp); err != nil {
					return err
				}
				resp = &kvdpb.RangeResponse{Revision: 7}
			}
			return nil
		}

		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()
		ctx := timeoutContext(t, time.Minute)

		var moving sync.WaitGroup
		counted := make(chan struct{})
		moving.Go(func() {
			for epoch := uint64(2); ; epoch++ {
				select {
				case <-time.After(300 * time.Millisecond):
					n.withLock(func() { n.clusterMap = mapAt(epoch) })
				case <-counted:
					return
				}
			}
		})

		res, err := cl.Count(ctx)
		close(counted)
		moving.Wait()
		if err != nil || res.Count != keys || res.Revision != 7 {
			t.Errorf("%+v, %v; want %d keys at revision 7", res, err, keys)
		}
	})
}

// TestLongCallsWhileSlotsMove: slots move twice while a call reads or deletes many keys, and each time the call
// continues with the new map. The first time, the client gets the map before a request is rejected, and the second time
// after. Between the two moves passes more time than Config.Timeout, which must only limit the time without progress.
func TestLongCallsWhileSlotsMove(t *testing.T) {
	const keys, perKey = 60, 500 * time.Millisecond
	for name, call := range map[string]func(*testing.T, *client.Client) (int, error){
		"range": func(t *testing.T, cl *client.Client) (n int, err error) {
			for _, err := range cl.Range(t.Context()) {
				if err != nil {
					return n, err
				}
				n++
			}
			return n, nil
		},
		"delete": func(t *testing.T, cl *client.Client) (int, error) {
			res, err := cl.DeleteAll(t.Context())
			return int(res.Deleted), err
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				mapAt := func(epoch uint64) *kvdpb.GetMapResponse {
					l := newClusterMap("c", epoch, 1, "n1")
					l.Map.Shards[0].Layout = epoch
					return l
				}
				n := &fakeNode{clusterMap: mapAt(1)}
				layout := uint64(1)
				deleted := uint64(0)
				moveSlots := func(after time.Duration, to uint64, mapDelay time.Duration) {
					time.AfterFunc(after, func() { n.withLock(func() { layout = to }) })
					time.AfterFunc(after+mapDelay, func() { n.withLock(func() { n.clusterMap = mapAt(to) }) })
				}

				// header waits as long as one key takes, checks the layout of the request, and returns the header of
				// the response.
				header := func(req *kvdpb.Header) (h *kvdpb.ResponseHeader, err error) {
					time.Sleep(perKey)
					n.withLock(func() {
						h = (&kvdpb.ResponseHeader{Epoch: n.clusterMap.Map.Epoch})
						if req.Layout != layout {
							err = rpcError(codes.FailedPrecondition, &kvdpb.Error{Reason: kvdpb.Reason_REASON_WRONG_SHARD})
						}
					})
					return h, err
				}

				n.onRange = func(req *kvdpb.RangeRequest, stream kvdpb.KV_RangeServer) error {
					for i := range keys {
						key := fmt.Appendf(nil, "%02d", i)
						if string(key) < string(req.Start) {
							continue
						}
						h, err := header(req.Header)
						if err == nil {
							err = stream.Send(&kvdpb.RangeResponse{Header: h, Revision: 7, Kvs: []*kvdpb.KeyValue{{Key: key}}})
						}
						if err != nil {
							return err
						}
					}
					return nil
				}

				n.onTxn = func(*kvdpb.TxnRequest) (*kvdpb.TxnResponse, error) { return nil, errTooManyKeys }
				n.onDeleteRange = func(req *kvdpb.DeleteRangeRequest) (*kvdpb.DeleteRangeResponse, error) {
					h, err := header(req.Header)
					if err != nil {
						return nil, err
					}
					if req.UpToRevision == 1 { // the client looks for its cutoff
						return &kvdpb.DeleteRangeResponse{Header: h, Revision: 7}, nil
					}
					deleted++
					return &kvdpb.DeleteRangeResponse{Header: h, Deleted: 1, More: deleted < keys}, nil
				}

				defer f.startNode("n1", n)()
				cl, done := f.connect(client.Config{Unary: true, Timeout: 5 * time.Second}, "n1")
				defer done()

				moveSlots(3*time.Second, 2, -time.Second)
				moveSlots(20*time.Second, 3, time.Second)
				if got, err := call(t, cl); err != nil || got != keys {
					t.Errorf("%d of %d keys: %v", got, keys, err)
				}
			})
		})
	}
}
