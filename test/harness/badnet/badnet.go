// Package badnet provides networks on which a client gets no useful connection, and the cluster map that their nodes
// return.
//
// This package is not a stable API; see docs/internals/formats.md.
package badnet

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync/atomic"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
)

// UnreachableDialer returns a dial function that always fails. It counts its calls in dials.
func UnreachableDialer(dials *atomic.Int64) func(context.Context, string) (net.Conn, error) {
	return func(context.Context, string) (net.Conn, error) {
		dials.Add(1)
		return nil, errors.New("unreachable")
	}
}

// ClusterMap returns a cluster map with two shards. Each shard has a replica on every node, and owns half of the slots.
func ClusterMap(epoch uint64, addrs ...string) *kvdpb.GetMapResponse {
	m := &kvdpb.ClusterMap{Epoch: epoch, ClusterId: "c", FeatureLevel: level.Newest}
	var ids []string
	for i, addr := range addrs {
		id := fmt.Sprintf("n%d", i+1)
		ids = append(ids, id)
		m.Nodes = append(m.Nodes, &kvdpb.Node{Id: id, ClientAddr: addr})
	}
	for id := uint32(1); id <= 2; id++ {
		m.Shards = append(m.Shards, &kvdpb.Shard{Id: id, Replicas: ids})
	}
	resp := &kvdpb.GetMapResponse{Map: m, SlotOwners: make([]uint32, slot.Count), Node: "n1"}
	for s := range resp.SlotOwners {
		resp.SlotOwners[s] = uint32(1 + s%2)
	}
	return resp
}

// GoAwayDialer returns a dial function for a network with one node, which responds only to GetMap. On any other request,
// the node closes the connection with a GOAWAY that marks the request as unprocessed. GoAwayDialer counts the requests for
// the given method in opened.
func GoAwayDialer(method string, opened *atomic.Int64) func(context.Context, string) (net.Conn, error) {
	return func(context.Context, string) (net.Conn, error) {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			if _, err := io.ReadFull(far, make([]byte, len(http2.ClientPreface))); err != nil {
				return
			}
			framer := http2.NewFramer(far, far)
			framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
			if framer.WriteSettings() != nil {
				return
			}

			for {
				f, err := framer.ReadFrame()
				if err != nil {
					return
				}
				h, ok := f.(*http2.MetaHeadersFrame)
				if !ok {
					continue
				}

				switch h.PseudoValue("path") {
				case kvdpb.Cluster_GetMap_FullMethodName:
					respondToGetMap(framer, h.StreamID)
					continue
				case method:
					opened.Add(1)
				}
				if framer.WriteGoAway(h.StreamID-2, http2.ErrCodeNo, nil) != nil {
					return
				}
			}
		}()
		return near, nil
	}
}

// respondToGetMap responds to a GetMap request. Write errors are ignored, because the next read then fails, too.
func respondToGetMap(framer *http2.Framer, stream uint32) {
	headers := func(end bool, fields ...string) {
		var block bytes.Buffer
		enc := hpack.NewEncoder(&block)
		for i := 0; i < len(fields); i += 2 {
			_ = enc.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]})
		}
		_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndStream: end, EndHeaders: true})
	}
	data, _ := proto.Marshal(ClusterMap(1, "a:1"))
	data = append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(data))), data...)
	headers(false, ":status", "200", "content-type", "application/grpc")
	for part := range slices.Chunk(data, 16<<10) {
		_ = framer.WriteData(stream, false, part)
	}
	headers(true, "grpc-status", "0")
}
