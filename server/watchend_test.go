package server_test

import (
	"context"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/watch"
	"github.com/kvd-io/kvd/shard"
)

// TestEndingWatchIsIncomplete: a watch of one shard ends, and a write follows before its client is told. Meanwhile, no
// message about another shard may report the first one as complete up to that write. Otherwise the client would resume the
// watch after the write, and never get it.
func TestEndingWatchIsIncomplete(t *testing.T) {
	for name, end := range map[string]func(*watch.Stream, *losableShard){
		"another node leads": func(_ *watch.Stream, s *losableShard) { close(s.lost) },
		"right revoked": func(stream *watch.Stream, s *losableShard) {
			stream.Reauthorize(func(start, _ []byte) error {
				if string(start) == "k" {
					return s.error()
				}
				return nil
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, other := startClusterWithWatch(t)
			ending, messages := make(chan struct{}, 10), make(chan *kvdpb.WatchResponse, 100)
			stream, shardOf := server.NewWatchStream(c.nodes["n1"], func(ctx context.Context, resp *kvdpb.WatchResponse) error {
				if len(resp.Ended) > 0 {
					ending <- struct{}{}
					<-ctx.Done() // the client does not receive it yet
					return ctx.Err()
				}
				messages <- resp
				return nil
			})

			ctx, cancel := context.WithCancel(testContext(t))
			defer cancel()
			await := func(match func(*kvdpb.WatchResponse) bool) *kvdpb.WatchResponse {
				for {
					select {
					case resp := <-messages:
						if match(resp) {
							return resp
						}
					case <-ctx.Done():
						t.Fatal("a message is missing")
					}
				}
			}

			first := &losableShard{shardOf(other.shard), make(chan struct{})}
			second := shardOf(3 - other.shard)
			for id, s := range []watch.Shard{first, second} {
				create := &kvdpb.WatchCreate{Watch: uint64(id)}
				if s == first {
					create.Start, create.End = []byte("k"), []byte("k\x00")
				}
				if err := stream.CreateWatch(ctx, s, &kvdpb.Header{Shard: s.ID()}, create); err != nil {
					t.Fatal(err)
				}
				await(func(r *kvdpb.WatchResponse) bool { return len(r.Joined) > 0 })
				stream.RequestProgress(s.ID(), &kvdpb.WatchAdvance{Id: 1})
				await(func(r *kvdpb.WatchResponse) bool { return r.Advanced == 1 })
			}

			end(stream, first)
			<-ending
			put, err := c.kvClient("n1").Put(ctx, putReq("k", "2"))
			if err != nil {
				t.Fatal(err)
			}
			other.receiveEvents() // so the node has passed the write on to the watches of the first shard
			stream.RequestProgress(second.ID(), &kvdpb.WatchAdvance{Id: 2, Revision: put.Revision, All: true})
			resp := await(func(r *kvdpb.WatchResponse) bool { return r.Advanced == 2 })
			if resp.AlsoComplete != put.Revision || !slices.Equal(resp.Also, []uint32{second.ID()}) {
				t.Errorf("shards %v are reported as complete up to %d; want only %d up to %d", resp.Also, resp.AlsoComplete, second.ID(), put.Revision)
			}
		})
	}
}

// losableShard is a shard that the node leads until lost is closed.
type losableShard struct {
	watch.Shard
	lost chan struct{}
}

func (s *losableShard) error() error { return &shard.NotLeaderError{Shard: s.ID()} }

func (s *losableShard) AwaitLeadership(context.Context) (<-chan struct{}, error) {
	select {
	case <-s.lost:
		return nil, s.error()
	default:
		return s.lost, nil
	}
}
