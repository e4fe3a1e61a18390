// Command bare is an etcd server without a store: it responds to each read and put immediately. It shows how much of a
// request's cost is due to gRPC and the etcd client.
//
//	go run ./bare 127.0.0.1:2379 &
//	etcd-benchmark range key --endpoints=127.0.0.1:2379 --conns=16 --clients=256 --total=200000
package main

import (
	"context"
	"log"
	"net"
	"os"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/wire"
)

type kv struct{ etcdpb.UnimplementedKVServer }

var header = &etcdpb.ResponseHeader{ClusterId: 1, MemberId: 1, Revision: 1, RaftTerm: 1}

func (kv) Range(_ context.Context, req *etcdpb.RangeRequest) (*etcdpb.RangeResponse, error) {
	found := &etcdpb.KeyValue{Key: req.Key, Value: make([]byte, 128), CreateRevision: 1, ModRevision: 1, Version: 1}
	return &etcdpb.RangeResponse{Header: header, Count: 1, Kvs: []*etcdpb.KeyValue{found}}, nil
}

func (kv) Put(context.Context, *etcdpb.PutRequest) (*etcdpb.PutResponse, error) {
	return &etcdpb.PutResponse{Header: header}, nil
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: bare HOST:PORT")
	}
	l, err := net.Listen("tcp", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	const buffer, workers = 64 << 10, 32 // the same as in kvd
	s := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}), grpc.NumStreamWorkers(workers),
		grpc.ReadBufferSize(buffer), grpc.WriteBufferSize(buffer))
	desc := etcdpb.KV_ServiceDesc
	desc.ServiceName = etcdpb.WireName(desc)
	s.RegisterService(&desc, kv{})
	log.Fatal(s.Serve(socket.Listener{Listener: l}))
}
