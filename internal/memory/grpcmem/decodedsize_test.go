package grpcmem

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kvd-io/kvd/internal/memory"
)

var embeddedList = map[protoreflect.FullName]proto.Message{"google.protobuf.BytesValue.value": new(structpb.ListValue)}

// emptyValues returns an encoded structpb.ListValue.
func emptyValues(count int) []byte { return bytes.Repeat([]byte{0x0a, 0}, count) }

func inChunks(data []byte, size int) (chunks mem.BufferSlice) {
	for chunk := range slices.Chunk(data, size) {
		chunks = append(chunks, mem.SliceBuffer(chunk))
	}
	return chunks
}

func nestedLists(levels int) *structpb.ListValue {
	list := new(structpb.ListValue)
	for range levels {
		list = &structpb.ListValue{Values: []*structpb.Value{structpb.NewListValue(list)}}
	}
	return list
}

// Everything that allocates is counted, and a message that needs too much heap or stack is rejected.
func TestDecodedBytes(t *testing.T) {
	for name, test := range map[string]struct {
		message proto.Message
		want    int
		wantErr error
	}{
		"packed":             {&descriptorpb.SourceCodeInfo_Location{Path: []int32{1, -1, 300}}, 4 * numberBytes, nil},
		"strings":            {&descriptorpb.FileDescriptorProto{Dependency: []string{"", "a"}}, 2 * stringBytes, nil},
		"nested as in etcd":  {nestedLists(129), 258 * MessageBytes, nil},
		"too deep":           {nestedLists(maxDepth), 0, memory.ErrTooComplex},
		"embedded":           {wrapperspb.Bytes(emptyValues(9)), 10 * MessageBytes, nil},
		"embedded malformed": {wrapperspb.Bytes(make([]byte, 18)), 10 * MessageBytes, nil},
		"too many":           {wrapperspb.Bytes(emptyValues(memory.MaxDecodedBytes / MessageBytes)), 0, memory.ErrTooComplex},
	} {
		data, _ := proto.Marshal(test.message)
		got, err := (&Port{Embedded: embeddedList}).DecodedBytes(inChunks(data, 7), test.message)
		if !errors.Is(err, test.wantErr) || (err == nil && got != test.want) {
			t.Errorf("%s: got %d, %v; want %d, %v", name, got, err, test.want, test.wantErr)
		}
	}
}

// The estimate does not depend on the receive buffers, and includes every message that the decoder creates.
func FuzzDecodedBytes(f *testing.F) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		data, _ := proto.Marshal(nestedLists(random.IntN(5)))
		data = append(data, emptyValues(1+random.IntN(5))...)
		f.Add(bytes.Clone(data))
		data[random.IntN(len(data))] = byte(random.Uint32())
		f.Add(data)
	}

	var port Port
	f.Fuzz(func(t *testing.T, data []byte) {
		list := new(structpb.ListValue)
		size, err := port.DecodedBytes(inChunks(data, mib), list)
		if split, splitErr := port.DecodedBytes(inChunks(data, 1), list); split != size || !errors.Is(splitErr, err) {
			t.Fatalf("byte by byte: got %d, %v; want %d, %v", split, splitErr, size, err)
		}
		if err == nil && proto.Unmarshal(data, list) == nil && size < countMessages(list)*MessageBytes {
			t.Errorf("got %d bytes for %d messages", size, countMessages(list))
		}
	})
}

func countMessages(list *structpb.ListValue) (count int) {
	for _, value := range list.GetValues() {
		count += 1 + countMessages(value.GetListValue())
	}
	return count
}

// A small request that decodes to a large one waits for that memory.
func TestDecodingWaitsForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startEcho(t)
		s.Embedded = embeddedList
		full := s.Requests.For("other")
		full.ForceResize(s.Requests.Max())

		results := make(chan error, 2)
		for _, count := range []int{1000, 20_000} {
			go func() {
				results <- s.client.Invoke(t.Context(), echoMethod, wrapperspb.Bytes(emptyValues(count)), new(wrapperspb.BytesValue))
			}()
		}
		synctest.Wait()
		if len(results) > 0 {
			t.Errorf("%d requests were decoded without memory", len(results))
		}

		full.Release()
		if err := errors.Join(<-results, <-results); err != nil {
			t.Error(err)
		}
		synctest.Wait()
		if used := s.Requests.Used(); used != 0 {
			t.Errorf("got %d bytes charged, want 0", used)
		}
	})
}

// Neither large metadata nor the large message of an unauthenticated client is received.
func TestUnauthenticatedRequestStaysAtClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, resp := startEcho(t), new(wrapperspb.BytesValue)
		s.Authenticate = func(context.Context, bool) error { return status.Error(codes.Unauthenticated, "no token") }
		if err := s.send(t.Context(), t, mib).RecvMsg(resp); status.Code(err) != codes.Unauthenticated {
			t.Errorf("large message: got %v, want Unauthenticated", err)
		}

		ctx := metadata.AppendToOutgoingContext(t.Context(), "baggage", strings.Repeat("~", mib))
		if err := s.client.Invoke(ctx, echoMethod, resp, resp); err == nil {
			t.Error("large metadata was accepted")
		}
		if got := s.receivedBytes.Load(); got > 2*minWindowBytes {
			t.Errorf("the server received %d bytes, want about %d", got, minWindowBytes)
		}
	})
}
