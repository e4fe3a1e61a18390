package etcdapi

import (
	"context"
	"fmt"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// callersPerCore is the number of concurrent callers per core.
const callersPerCore = 64

// BenchmarkCalls measures single calls, as etcd's clients and kvd's client with Config.Unary send them. The result
// includes the client, the node and the log, which are in one process.
func BenchmarkCalls(b *testing.B) {
	n := Start(b, Options{Shards: 1})
	unary, err := client.New(client.Config{Endpoints: []string{n.Endpoint}, Unary: true})
	if err != nil {
		b.Fatal(err)
	}
	defer unary.Close()
	value := make([]byte, 128)
	lease, err := n.Lease.LeaseGrant(b.Context(), &etcdpb.LeaseGrantRequest{TTL: 600})
	if err != nil {
		b.Fatal(err)
	}

	for _, call := range []struct {
		name string
		do   func(ctx context.Context, key string) error
	}{
		{"etcd/put", func(ctx context.Context, key string) error {
			_, err := n.KV.Put(ctx, &etcdpb.PutRequest{Key: []byte(key), Value: value})
			return err
		}},
		{"etcd/get", func(ctx context.Context, key string) error {
			_, err := n.KV.Range(ctx, &etcdpb.RangeRequest{Key: []byte(key)})
			return err
		}},
		{"etcd/txn", func(ctx context.Context, key string) error {
			put := &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: []byte(key), Value: value}}
			_, err := n.KV.Txn(ctx, &etcdpb.TxnRequest{Success: []*etcdpb.RequestOp{{Request: put}}})
			return err
		}},
		{"etcd/keepalive", func(ctx context.Context, _ string) error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			stream, err := n.Lease.LeaseKeepAlive(ctx)
			if err == nil {
				err = stream.Send(&etcdpb.LeaseKeepAliveRequest{ID: lease.ID})
			}
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		}},
		{"kvd/put", func(ctx context.Context, key string) error {
			_, err := unary.Put(ctx, key, value)
			return err
		}},
		{"kvd/get", func(ctx context.Context, key string) error {
			_, err := unary.GetWithInfo(ctx, key)
			return err
		}},
	} {
		b.Run(call.name, func(b *testing.B) {
			b.ReportAllocs()
			b.SetParallelism(callersPerCore)
			before := usedCPU(b)
			b.RunParallel(func(pb *testing.PB) {
				for i := 0; pb.Next(); i++ {
					if err := call.do(b.Context(), fmt.Sprint("key", i%1000)); err != nil {
						b.Error(err)
						return
					}
				}
			})
			b.ReportMetric(float64(usedCPU(b)-before)/float64(b.N), "cpu-ns/op")
		})
	}
}

// usedCPU returns the CPU time that this process has used, in nanoseconds.
func usedCPU(b *testing.B) int64 {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		b.Fatal(err)
	}
	return used.Utime.Nano() + used.Stime.Nano()
}
