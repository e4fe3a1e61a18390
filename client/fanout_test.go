package client

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// BenchmarkFanOut measures a message of ten events that goes to a hundred watches of all keys. Four shards send such
// messages in turns. Run it with GOMAXPROCS=1.
func BenchmarkFanOut(b *testing.B) {
	const watches, shards, events = 100, 4, 10
	ctx, cancel := context.WithCancel(b.Context())
	c := newUnconnectedClient(b)
	var streams []*watchStream
	for i := range shards {
		s := &watchStream{client: c, wake: make(chan struct{}, 1), subs: make(map[uint64]*subscription), progressByShard: make(map[uint32]*shardProgress)}
		s.progressByShard[uint32(i)] = &shardProgress{shard: uint32(i), waitingSubs: make(map[*subscription]bool), watchCount: watches}
		streams = append(streams, s)
	}

	var wg, returned sync.WaitGroup
	for i := range uint64(watches) {
		w := &watcher{client: c, ctx: ctx, opts: &watchOptions{fromRevision: 1}, maxPendingBytes: defaultWatchBuffer, wake: make(chan struct{}, 1)}
		w.startTimers()
		for k, s := range streams {
			p := &watchPart{watcher: w, slotGroup: slotGroup{shard: &cluster.Shard{ID: uint32(k)}}, state: partJoined}
			p.sub = &subscription{part: p, stream: s, progress: s.progressByShard[uint32(k)], id: i}
			s.subs[i] = p.sub
			w.parts = append(w.parts, p)
		}

		returned.Add(1)
		wg.Go(func() {
			for due := (b.N - shards + 1) * events; ; {
				u, err := w.next()
				if err != nil {
					if ctx.Err() == nil {
						b.Error(err)
					}
					if due > 0 {
						returned.Done()
					}
					return
				}

				before := due
				due -= len(u.Events)
				if due <= 0 && before > 0 {
					returned.Done()
				}
			}
		})
	}

	ids := make([]uint64, watches)
	for i := range ids {
		ids[i] = uint64(i)
	}
	rev := uint64(1)

	b.ResetTimer()
	for i := range b.N {
		resp := &kvdpb.WatchResponse{Header: &kvdpb.ResponseHeader{Shard: uint32(i % shards)}}
		for k := range events {
			rev++
			e := &kvdpb.WatchEvent{Kv: &kvdpb.KeyValue{Key: []byte(fmt.Sprint(k)), Value: make([]byte, 100), ModRevision: rev}}
			if k == 0 {
				e.Watches = ids
			}
			resp.Events = append(resp.Events, e)
		}
		resp.Complete = rev
		streams[i%shards].handleResponse(resp)
		runtime.Gosched() // let the watches run if there is only one processor
	}
	if b.N >= shards {
		returned.Wait()
	}

	b.StopTimer()
	cancel()
	wg.Wait()
}
