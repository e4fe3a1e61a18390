package client_test

import (
	"fmt"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/harness/memnet"
)

// BenchmarkCalls measures what a put and a get cost the client and gRPC, for one caller and for many. The node responds
// immediately and stores nothing.
func BenchmarkCalls(b *testing.B) {
	f := &fakeNetwork{t: b, net: memnet.New()}
	n := &fakeNode{clusterMap: newClusterMap("c", 1, 4, "n1"), onBatch: func(req *kvdpb.BatchRequest) *kvdpb.BatchResponse {
		resp := &kvdpb.BatchResponse{Header: &kvdpb.ResponseHeader{Shard: req.Header.Shard, Revision: 1, Epoch: 1}}
		for range req.Writes {
			resp.Writes = append(resp.Writes, &kvdpb.WriteResult{Revision: 1})
		}
		for _, get := range req.Gets {
			resp.Gets = append(resp.Gets, &kvdpb.GetResult{Kv: &kvdpb.KeyValue{Key: get.Key}})
		}
		return resp
	}}
	defer f.startNode("n1", n)()
	cl, done := f.connect(client.Config{}, "n1")
	defer done()

	value := make([]byte, 100)
	for _, callers := range []int{1, 256} {
		for name, call := range map[string]func(key string) error{
			"put": func(key string) error { _, err := cl.Put(b.Context(), key, value); return err },
			"get": func(key string) error { _, err := cl.Get(b.Context(), key); return err },
		} {
			b.Run(fmt.Sprintf("%s/callers=%d", name, callers), func(b *testing.B) {
				b.ReportAllocs()
				b.SetParallelism(callers)
				b.RunParallel(func(pb *testing.PB) {
					for i := 0; pb.Next(); i++ {
						if err := call(fmt.Sprint("key", i%1000)); err != nil {
							b.Error(err)
							return
						}
					}
				})
			})
		}
	}
}
