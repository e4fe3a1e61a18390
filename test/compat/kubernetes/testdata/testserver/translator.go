package testserver

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// watchWait is how long the watch may take to reach a revision that kvd has returned.
const watchWait = 30 * time.Second

// farFuture is above all revisions that a test expects to exist. Such a revision is not translated.
const farFuture = 1 << 40

// translator translates kvd's revisions into those that etcd would have: 1 for the empty keyspace, and 1 more for each
// write. kvd leaves gaps between its revisions, which some tests do not expect. A translated revision is called a rank
// here. The order of the writes does not change.
type translator struct {
	t      testing.TB
	client *clientv3.Client // without translation
	ctx    context.Context  // ends the watch

	mu       sync.Mutex // guards the following
	advanced *sync.Cond // signaled when complete rises
	// revisions has the revisions of all writes up to complete, in ascending order.
	revisions []int64
	complete  int64
}

// newTranslator watches all writes to an empty keyspace.
func newTranslator(t testing.TB, cfg clientv3.Config) *translator {
	t.Helper()
	client, err := clientv3.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	empty, err := client.Get(ctx, "ready")
	if err != nil {
		t.Fatal(err)
	}

	r := &translator{t: t, client: client, ctx: ctx, complete: empty.Header.Revision}
	r.advanced = sync.NewCond(&r.mu)
	updates := client.Watch(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithRev(r.complete+1))
	var work sync.WaitGroup
	work.Go(func() {
		for u := range updates {
			r.record(u)
		}
	})

	t.Cleanup(func() {
		cancel()
		work.Wait()
		client.Close()
	})
	return r
}

func (r *translator) record(u clientv3.WatchResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range u.Events {
		if rev := e.Kv.ModRevision; rev > r.complete {
			r.revisions, r.complete = append(r.revisions, rev), rev
		}
	}
	if u.IsProgressNotify() {
		r.complete = max(r.complete, u.Header.Revision)
	}
	r.advanced.Broadcast()
}

// rank returns the rank of the last write at or before a revision that kvd has returned.
func (r *translator) rank(revision int64) int64 {
	stop := make(chan struct{})
	defer close(stop)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.complete < revision {
		go r.requestProgress(stop)
	}
	for end := time.Now().Add(watchWait); r.complete < revision && r.ctx.Err() == nil; r.advanced.Wait() {
		if time.Now().After(end) {
			r.t.Errorf("kvd has returned revision %d, but a watch of all keys is still at %d", revision, r.complete)
			break
		}
	}

	index, found := slices.BinarySearch(r.revisions, revision)
	if found {
		index++
	}
	return 1 + int64(index)
}

// requestProgress requests progress notifications until stop is closed. It also wakes rank, so that it checks its
// deadline.
func (r *translator) requestProgress(stop chan struct{}) {
	for {
		_ = r.client.RequestProgress(r.ctx) // the loop tries again
		r.advanced.Broadcast()
		select {
		case <-stop:
			return
		case <-time.After(5 * time.Millisecond):
		}
	}
}

// revision returns the revision of a rank. For a rank that does not exist yet, it returns a revision in the future.
func (r *translator) revision(rank int64) int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	last := 1 + int64(len(r.revisions))
	switch {
	case rank <= 0 || rank >= farFuture:
		return rank
	case rank > last:
		return r.complete + rank - last
	case rank == 1 && last == 1:
		return r.complete
	case rank == 1:
		return r.revisions[0] - 1
	default:
		return r.revisions[rank-2]
	}
}

// translate replaces all revisions in a message.
func translate(m protoreflect.Message, number func(int64) int64) {
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.IsMap():
		case f.IsList() && f.Message() != nil:
			for i := range v.List().Len() {
				translate(v.List().Get(i).Message(), number)
			}
		case f.Message() != nil:
			translate(v.Message(), number)
		case f.Kind() == protoreflect.Int64Kind && strings.HasSuffix(string(f.Name()), "revision"):
			m.Set(f, protoreflect.ValueOfInt64(number(v.Int())))
		}
		return true
	})
}

// request returns a translated copy of a message. The original must not change, because the client may send it again.
func (r *translator) request(m any) any {
	c := proto.Clone(m.(proto.Message))
	translate(c.ProtoReflect(), r.revision)
	return c
}

func (r *translator) response(m any) { translate(m.(proto.Message).ProtoReflect(), r.rank) }

// dialOptions make a client see ranks instead of revisions.
func (r *translator) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any,
			conn *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			err := call(ctx, method, r.request(req), reply, conn, opts...)
			if err == nil {
				r.response(reply)
			}
			return err
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
			method string, open grpc.Streamer, opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			s, err := open(ctx, desc, conn, method, opts...)
			return &translatedStream{s, r}, err
		}),
	}
}

type translatedStream struct {
	grpc.ClientStream
	translator *translator
}

func (s *translatedStream) SendMsg(m any) error {
	return s.ClientStream.SendMsg(s.translator.request(m))
}

func (s *translatedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err == nil {
		s.translator.response(m)
	}
	return err
}
