package client_test

import (
	"context"
	"go/ast"
	"go/types"
	"maps"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"
	"weak"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// bufferScene is what the calls of bufferCalls work on.
type bufferScene struct {
	ctx     context.Context
	cl      *client.Client
	tx      *client.Tx
	session *concurrency.Session
	queue   concurrency.PriorityQueue
	leader  concurrency.Leadership
}

// bufferCalls pass b to each function that takes bytes, and return whatever an application would keep.
var bufferCalls = map[string]func(s *bufferScene, b []byte) any{
	"OpPut":   func(_ *bufferScene, b []byte) any { return client.OpPut("k", b) },
	"OpCopy":  func(_ *bufferScene, b []byte) any { return client.OpCopy(client.KeyValue{Key: "k", Value: b}) },
	"IfValue": func(_ *bufferScene, b []byte) any { return client.IfValue("k", client.Equal, b) },
	"Value":   func(_ *bufferScene, b []byte) any { return concurrency.Value(b) },

	"Client.Put":        func(s *bufferScene, b []byte) any { return errorOf(s.cl.Put(s.ctx, "k", b)) },
	"Tx.Put":            func(s *bufferScene, b []byte) any { return s.tx.Put("k", b) },
	"Client.UpdateLock": func(s *bufferScene, b []byte) any { return s.cl.UpdateLock(s.ctx, "leader", s.leader.Token(), b) },
	"Client.AcquireLock": func(s *bufferScene, b []byte) any {
		return errorOf(s.cl.AcquireLock(s.ctx, "lock", client.LockRequest{TTL: time.Minute, Value: b}))
	},

	"Admin.Import": func(s *bufferScene, b []byte) any {
		return s.cl.Admin().Import(s.ctx, []client.KeyValue{{Key: "k", Value: b}})
	},
	"Admin.RestoreAccess": func(s *bufferScene, b []byte) any { return errorOf(s.cl.Admin().RestoreAccess(s.ctx, b)) },
	"Admin.ReplaceUsers":  func(s *bufferScene, b []byte) any { return errorOf(s.cl.Admin().ReplaceUsers(s.ctx, b)) },

	"Leadership.Proclaim": func(s *bufferScene, b []byte) any { return s.leader.Proclaim(s.ctx, b) },
	"Election.Campaign": func(s *bufferScene, b []byte) any {
		leadership, err := s.session.Election("campaign").Campaign(s.ctx, b)
		return []any{leadership, err}
	},
	"Election.Lead": func(s *bufferScene, b []byte) any {
		return s.session.Election("lead").Lead(s.ctx, b, func(context.Context, uint64) error { return nil })
	},

	"PriorityQueue.Push": func(s *bufferScene, b []byte) any { return s.queue.Push(s.ctx, b, 1) },
	"Queue.Push":         func(s *bufferScene, b []byte) any { return s.queue.Queue.Push(s.ctx, b) },
	"Queue.PushWith": func(s *bufferScene, b []byte) any {
		return s.queue.PushWith(s.ctx, b, concurrency.PushDelay(time.Hour))
	},
	"Queue.Enqueue":      func(s *bufferScene, b []byte) any { return errorOf(s.queue.Enqueue(s.ctx, b)) },
	"Queue.PushTx":       func(s *bufferScene, b []byte) any { return s.queue.PushTx(s.tx, b) },
	"Queue.PushOps":      func(s *bufferScene, b []byte) any { return must(s.queue.PushOps(s.ctx, b)) },
	"Queue.PushJob":      func(s *bufferScene, b []byte) any { return errorOf(s.queue.PushJob(s.ctx, "job", b)) },
	"Queue.PushJobTx":    func(s *bufferScene, b []byte) any { return errorOf(s.queue.PushJobTx(s.tx, "job", b)) },
	"Queue.PushJobOp":    func(s *bufferScene, b []byte) any { return s.queue.PushJobOp("job", b) },
	"Queue.ReplaceJob":   func(s *bufferScene, b []byte) any { return errorOf(s.queue.ReplaceJob(s.ctx, "job", b)) },
	"Queue.ReplaceJobTx": func(s *bufferScene, b []byte) any { return errorOf(s.queue.ReplaceJobTx(s.tx, "job", b)) },
	"Queue.ReplaceJobOp": func(s *bufferScene, b []byte) any { return s.queue.ReplaceJobOp("job", b) },
	"Queue.PutJob":       func(s *bufferScene, b []byte) any { return errorOf(s.queue.PutJob(s.ctx, "job", b)) },
	"Queue.PutJobTx":     func(s *bufferScene, b []byte) any { return errorOf(s.queue.PutJobTx(s.tx, "job", b)) },
	"Queue.PutJobOp":     func(s *bufferScene, b []byte) any { return s.queue.PutJobOp("job", b) },
}

// TestNoCallKeepsBuffer: nothing refers to the caller's bytes once a call has returned, even if its request is still queued.
func TestNoCallKeepsBuffer(t *testing.T) {
	runInCluster(t, sim.Config{Nodes: 1}, func(t *testing.T, c *sim.Cluster) {
		for _, name := range slices.Sorted(maps.Keys(bufferCalls)) {
			for _, isPartitioned := range []bool{false, true} {
				if keepsBuffer(t, c, bufferCalls[name], isPartitioned) {
					t.Errorf("%s keeps its caller's buffer (partitioned: %v), want a copy", name, isPartitioned)
				}
			}
		}
	})
}

// keepsBuffer reports whether the argument of a call survives a garbage collection.
func keepsBuffer(t *testing.T, c *sim.Cluster, call func(*bufferScene, []byte) any, isPartitioned bool) (isKept bool) {
	t.Helper()
	cl, done := connect(t, c, client.Config{})
	defer done()
	s := &bufferScene{cl: cl, session: must(concurrency.NewSession(cl))}
	defer func() { _ = s.session.Close(t.Context()) }()
	s.queue = s.session.PriorityQueue("jobs")
	s.leader = must(s.session.Election("leader").Campaign(t.Context(), nil))
	if isPartitioned {
		c.Net.Partition([]string{clientHost}, c.Names())
		defer c.Net.Heal()
	}

	// A canceled context has no deadline, by which a queued request would be dropped.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	time.AfterFunc(200*time.Millisecond, cancel)
	s.ctx = ctx
	_, _ = cl.Transact(ctx, func(tx *client.Tx) error {
		s.tx = tx
		buffer := new([1024]byte)
		reference := weak.Make(buffer)
		result := call(s, buffer[:])
		runtime.GC()
		isKept = reference.Value() != nil
		runtime.KeepAlive(result)
		return context.Canceled
	})
	if s.tx == nil {
		t.Fatal("the call was not made")
	}
	return isKept
}

// TestEveryBufferIsListed: bufferCalls has each function of the packages client and concurrency that takes bytes.
func TestEveryBufferIsListed(t *testing.T) {
	hasBytes := func(f *ast.Field) bool {
		element := strings.TrimLeft(types.ExprString(f.Type), "[]*.")
		return slices.Contains([]string{"byte", "KeyValue", "LockRequest"}, strings.TrimPrefix(element, "client."))
	}
	for name, fn := range exportedFuncs() {
		if ast.IsExported(name) && slices.ContainsFunc(fn.Type.Params.List, hasBytes) && bufferCalls[name] == nil {
			t.Errorf("add %s to bufferCalls", name)
		}
	}
}
