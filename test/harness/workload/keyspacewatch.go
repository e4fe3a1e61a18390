package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/history"
)

// etcdSpan has the events of a watch without a gap, and the keys that existed when it began.
type etcdSpan struct {
	afterRevision, upToRevision int64
	initialKeys                 []etcdVersion // keys at afterRevision
	events                      []etcdVersion
}

func (s *etcdSpan) String() string {
	return fmt.Sprintf("watch of etcd's API with %d events after revision %d up to %d", len(s.events), s.afterRevision, s.upToRevision)
}

// seenRevision is a revision, and when a client received it.
type seenRevision struct {
	seenAt   time.Duration
	revision int64
}

// Watch reads all keys, and watches them from the revision of this read. It returns when it has all events up to
// Finish, or when ctx ends. After a failure, it continues at the next node.
func (w *Keyspace) Watch(ctx context.Context, nodes []*etcdclient.Conn, rng *rand.Rand) error {
	var s *etcdSpan
	for node := rng.IntN(len(nodes)); ; node++ {
		err := w.follow(ctx, nodes[node%len(nodes)], &s, rng)
		switch {
		case s != nil && w.isComplete(s):
			return nil
		case ctx.Err() != nil:
			return fmt.Errorf("%v does not reach revision %d: %w", s, w.endRevision.Load(), err)
		case err != nil && toClientError(err) == err: //nolint:errorlint // toClientError returns other errors unchanged
			return fmt.Errorf("%v: %w", s, err)
		case err != nil:
			_ = notify.Pause(ctx, retryPause) // the next attempt notices a cancellation
		}
	}
}

func (w *Keyspace) isComplete(s *etcdSpan) bool {
	end := w.endRevision.Load()
	return end != 0 && s.upToRevision >= end
}

// startSpan reads all keys, and starts a span with them.
func (w *Keyspace) startSpan(ctx context.Context, node *etcdclient.Conn) (*etcdSpan, error) {
	ctx, cancel := context.WithTimeout(ctx, w.CallTimeout)
	defer cancel()
	c := &etcdCall{client: -1, kind: history.Range, calledAt: w.Recorder.Elapsed()}
	resp, err := node.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil {
		return nil, err
	}
	c.endedAt, c.revision = w.Recorder.Elapsed(), resp.Header.Revision
	s := &etcdSpan{afterRevision: c.revision, upToRevision: c.revision, initialKeys: etcdVersions(resp.Kvs)}
	c.versions = slices.DeleteFunc(slices.Clone(s.initialKeys), func(v etcdVersion) bool { return !strings.HasPrefix(v.key, keyspacePrefix) })
	w.mu.Lock()
	defer w.mu.Unlock()
	w.calls = append(w.calls, c)
	w.spans = append(w.spans, s)
	return s, nil
}

// follow watches for a random time. If the cluster has compacted the next revision, it sets the span to nil, so that
// the next call starts a new one.
func (w *Keyspace) follow(ctx context.Context, node *etcdclient.Conn, span **etcdSpan, rng *rand.Rand) (err error) {
	if *span == nil {
		*span, err = w.startSpan(ctx, node)
		if err != nil {
			return err
		}
	}
	s := *span

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if rng.IntN(2) == 0 { // as clientv3.WithRequireLeader does
		ctx = metadata.AppendToOutgoingContext(ctx, "hasleader", "true")
	}
	stream, err := node.Watch.Watch(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: &etcdpb.WatchCreateRequest{
		Key:            []byte{0},
		RangeEnd:       []byte{0},
		StartRevision:  s.upToRevision + 1,
		ProgressNotify: true,
	}}}); err != nil {
		_, err = stream.Recv() // Recv returns the reason
		return err
	}

	for {
		resp, err := stream.Recv()
		switch {
		case err != nil:
			return err
		case resp.Canceled && resp.CompactRevision > s.upToRevision+1:
			*span = nil // the watch was interrupted for too long
			return w.Recorder.Disturbed.CheckLoss(history.EtcdRead, &client.CompactedError{Oldest: uint64(resp.CompactRevision)})
		case resp.Canceled:
			return fmt.Errorf("the node cancelled the watch: %v", resp)
		case resp.Created:
			continue
		}

		if err := w.addEvents(s, resp); err != nil {
			return err
		}
		if w.isComplete(s) || rng.IntN(200) == 0 {
			return nil
		}
	}
}

// addEvents checks a message, and adds its events to a span.
func (w *Keyspace) addEvents(s *etcdSpan, resp *etcdpb.WatchResponse) error {
	w.mu.Lock()
	defer w.mu.Unlock()

	last, upTo := s.upToRevision, resp.Header.Revision // a message without events reports progress
	for _, e := range resp.Events {
		v := etcdVersions([]*etcdpb.KeyValue{e.Kv})[0]
		if v.mod < last || v.mod == s.upToRevision {
			return fmt.Errorf("%+v came after revision %d", v, last)
		}
		upTo = v.mod
		if (e.Type == etcdpb.Event_DELETE) != (v.version == 0) {
			return errors.New("a deleted key has a version, or another key has none")
		}
		last = v.mod
		s.events = append(s.events, v)
	}
	if upTo < s.upToRevision || upTo > resp.Header.Revision {
		return fmt.Errorf("a message with revision %d in its header has events up to %d, after %d", resp.Header.Revision, upTo, s.upToRevision)
	}

	s.upToRevision = upTo
	w.seenRevisions = append(w.seenRevisions, seenRevision{w.Recorder.Elapsed(), resp.Header.Revision})
	return nil
}
