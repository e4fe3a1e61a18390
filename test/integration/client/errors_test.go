package client_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
)

// firstError returns the error of the first iteration, if any.
func firstError[T any](seq func(func(T, error) bool)) (err error) {
	seq(func(_ T, e error) bool {
		err = e
		return false
	})
	return err
}

// TestCallsAfterClose: every call of a closed client fails immediately with ErrClosed, even if the client has connections
// from before.
func TestCallsAfterClose(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var written []string
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), onBatch: acknowledgeWrites(5, &written)})()
		cl, done := f.connect(client.Config{}, "n1")
		ctx := timeoutContext(t, time.Hour)
		if _, err := cl.Put(ctx, "k", nil); err != nil {
			t.Fatal(err)
		}

		done()
		for name, do := range map[string]func() error{
			"put":           func() error { _, err := cl.Put(ctx, "k", nil); return err },
			"get":           func() error { _, err := cl.Get(ctx, "k"); return err },
			"get many":      func() error { _, err := cl.GetMany(ctx, []string{"a", "b"}); return err },
			"delete prefix": func() error { _, err := cl.DeletePrefix(ctx, "k"); return err },
			"range":         func() error { return firstError(cl.Range(ctx)) },
			"count":         func() error { _, err := cl.Count(ctx); return err },
			"history":       func() error { return firstError(cl.History(ctx, "k")) },
			"txn":           func() error { _, err := cl.Txn(ctx, client.Txn{Then: []client.Op{client.OpGet("k")}}); return err },
			"transact":      func() error { _, err := cl.Transact(ctx, func(*client.Tx) error { return nil }); return err },
			"txns":          func() error { _, err := cl.Admin().PendingTxns(ctx); return err },
			"compact":       func() error { _, err := cl.Admin().Compact(ctx, client.Compaction{}); return err },
			"watch":         func() error { return firstError(cl.Watch(ctx)) },
			"initial watch": func() error { return firstError(cl.Watch(ctx, client.Initial())) },
			"cache":         func() error { _, err := cl.NewCache(ctx, "k"); return err },
			"grant":         func() error { _, err := cl.Grant(ctx, time.Minute); return err },
			"keep alive":    func() error { _, err := cl.KeepAlive(ctx, 1); return err },
			"leases":        func() error { _, err := cl.Leases(ctx); return err },
			"acquire":       func() error { _, err := cl.AcquireLock(ctx, "k", client.LockRequest{}); return err },
			"await":         func() error { return cl.AwaitLock(ctx, "k", 1) },
			"observe":       func() error { return firstError(cl.ObserveLock(ctx, "k")) },
			"locks":         func() error { _, err := cl.Locks(ctx); return err },
			"status":        func() error { _, err := cl.Admin().Status(ctx); return err },
			"health":        func() error { _, err := cl.Admin().Health(ctx); return err },
		} {
			began := time.Now()
			if err := do(); !errors.Is(err, client.ErrClosed) || time.Since(began) > 0 {
				t.Errorf("%s: after %v: %v", name, time.Since(began), err)
			}
		}
	})
}

// TestSettleRejectedWrite: a write was rejected because another client had written the key, and the response was lost.
// Settle returns the same error as the write would have.
func TestSettleRejectedWrite(t *testing.T) {
	for name, c := range map[string]struct {
		write func(context.Context, *client.Client) error
		want  error
	}{
		"transact": {func(ctx context.Context, cl *client.Client) error {
			_, err := cl.Transact(ctx, func(tx *client.Tx) error { return tx.Put("k", nil) })
			return err
		}, client.ErrConflict},
		"fenced put": {func(ctx context.Context, cl *client.Client) error {
			_, err := cl.Put(ctx, "k", nil, client.CreateOnly(), client.WithFence("lock", 1))
			return err
		}, client.ErrConditionFailed},
		"txn": {func(ctx context.Context, cl *client.Client) error {
			_, err := cl.Txn(ctx, client.Txn{If: []client.Compare{client.IfMissing("k")}, Then: []client.Op{client.OpPut("k", nil)}})
			return err
		}, nil}, // a failed comparison is no error of a transaction
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				n := &fakeNode{
					clusterMap: newClusterMap("c", 1, 2, "n1"),
					onBatch:    func(*kvdpb.BatchRequest) *kvdpb.BatchResponse { return nil },
					onSettle: func(*kvdpb.SettleRequest) *kvdpb.SettleResponse {
						return &kvdpb.SettleResponse{Otherwise: true, Result: &kvdpb.WriteResult{Revision: 7}}
					},
				}
				n.clusterMap.Map.FeatureLevel = level.WriteFences - 1 // at which a fenced put is a transaction too
				defer f.startNode("n1", n)()
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				s := mustSettle(t, expectUnknownOutcome(t, func(ctx context.Context) error { return c.write(ctx, cl) }))
				if !s.Executed || s.Succeeded || !errors.Is(s.Err, c.want) {
					t.Errorf("settled as %+v", s)
				}
			})
		})
	}
}

// TestTxAfterReturn: after the function of a transaction has returned, its Tx rejects all operations.
func TestTxAfterReturn(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		defer f.startNode("n1", &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1")})()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()
		var kept *client.Tx
		if _, err := cl.Transact(t.Context(), func(tx *client.Tx) error { kept = tx; return nil }); err != nil {
			t.Fatal(err)
		}
		_, getErr := kept.Get("k")
		for name, err := range map[string]error{"put": kept.Put("k", nil), "delete": kept.Delete("k"), "get": getErr, "range": firstError(kept.Range())} {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}

// TestRejectedAfterLostResponse: the response to the first attempt at a write is lost, and the second attempt is rejected.
// Some rejections also show what became of the first attempt. With all others, the outcome is unknown.
func TestRejectedAfterLostResponse(t *testing.T) {
	for reason, c := range map[kvdpb.Reason]struct {
		want    error
		unknown bool
	}{
		kvdpb.Reason_REASON_CONDITION_FAILED: {client.ErrConditionFailed, false},
		kvdpb.Reason_REASON_ANSWER_LOST:      {client.ErrAnswerLost, false},
		kvdpb.Reason_REASON_ATTEMPT_VOID:     {client.ErrVoid, false},
		kvdpb.Reason_REASON_LEASE_NOT_FOUND:  {client.ErrLeaseNotFound, false},
		kvdpb.Reason_REASON_FENCED:           {client.ErrFenced, false},
		kvdpb.Reason_REASON_REQUEST_EXPIRED:  {client.ErrRequestExpired, true},
		kvdpb.Reason_REASON_INVALID:          {client.ErrInvalid, true},
		kvdpb.Reason_REASON_INTERNAL:         {client.ErrInternal, true},
	} {
		t.Run(reason.String(), func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				reasons := []kvdpb.Reason{kvdpb.Reason_REASON_OUTCOME_UNKNOWN, reason}
				n := &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1")}
				n.onBatch = func(*kvdpb.BatchRequest) *kvdpb.BatchResponse {
					e := &kvdpb.Error{Reason: reasons[0]}
					reasons = reasons[1:]
					return &kvdpb.BatchResponse{Error: e}
				}
				defer f.startNode("n1", n)()
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				_, err := cl.Put(timeoutContext(t, 10*time.Second), "k", nil, client.WithPrev())
				if !errors.Is(err, c.want) || errors.Is(err, client.ErrOutcomeUnknown) != c.unknown {
					t.Errorf("%v; want %v, unknown %v", err, c.want, c.unknown)
				}
			})
		})
	}
}

// TestUnknownReason: a node of a later release rejects a write for a reason that the client does not know. The client
// then does what the node recommends in the field course.
func TestUnknownReason(t *testing.T) {
	for name, c := range map[string]struct {
		course   kvdpb.Course
		attempts int
		want     error // the write's error after one rejection; nil: a retry succeeds
		unknown  bool
	}{
		"retry":           {kvdpb.Course_COURSE_RETRY, 2, nil, false},
		"final":           {kvdpb.Course_COURSE_FINAL, 1, client.ErrRefused, false},
		"outcome unknown": {kvdpb.Course_COURSE_UNKNOWN, 2, nil, false},
		"no course":       {kvdpb.Course_COURSE_UNSPECIFIED, 1, client.ErrInternal, true},
	} {
		t.Run(name, func(t *testing.T) {
			withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
				var written []string
				attempts := 0
				n := &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1")}
				n.onBatch = func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
					attempts++
					if attempts > 1 {
						return acknowledgeWrites(5, &written)(req)
					}
					return &kvdpb.BatchResponse{Error: &kvdpb.Error{Reason: 9999, Course: c.course, Message: "a future reason", RetryAfterMs: 1000}}
				}
				defer f.startNode("n1", n)()
				cl, done := f.connect(client.Config{}, "n1")
				defer done()

				began := time.Now()
				_, err := cl.Put(timeoutContext(t, 10*time.Second), "k", nil)
				if !errors.Is(err, c.want) || errors.Is(err, client.ErrOutcomeUnknown) != c.unknown || attempts != c.attempts {
					t.Errorf("after %d attempts: %v", attempts, err)
				}
				if elapsed := time.Since(began); attempts > 1 && elapsed < time.Second/2 {
					t.Errorf("tried again after %v, although the node had requested a pause of a second", elapsed)
				}
			})
		})
	}
}

// TestClientVersion: the client sends its version with each call and each stream.
func TestClientVersion(t *testing.T) {
	withFakeNodes(t, func(t *testing.T, f *fakeNetwork) {
		var written []string
		n := &fakeNode{clusterMap: newClusterMap("c", 1, 2, "n1"), onBatch: acknowledgeWrites(5, &written)}
		defer f.startNode("n1", n)()
		cl, done := f.connect(client.Config{}, "n1")
		defer done()

		if _, err := cl.Put(timeoutContext(t, 10*time.Second), "k", nil); err != nil {
			t.Fatal(err)
		}
		_ = firstError(cl.Watch(timeoutContext(t, time.Second), client.FromRevision(5)))

		n.mu.Lock()
		defer n.mu.Unlock()
		for _, method := range []string{kvdpb.Cluster_GetMap_FullMethodName, kvdpb.KV_Batch_FullMethodName, kvdpb.KV_Watch_FullMethodName} {
			if len(n.metadataByMethod[method]) == 0 {
				t.Errorf("%s was not called", method)
			}
			for _, md := range n.metadataByMethod[method] {
				if v := md.Get("kvd-client"); len(v) != 1 || v[0] == "" {
					t.Errorf("%s was called with the client version %q", method, v)
				}
			}
		}
	})
}
