package kvdpb

import (
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvd-io/kvd/proto/wire"
)

// TestHasUnknown: whichever part of a write has a field of a later release, it is found. The operations of a message
// are checked one by one.
func TestHasUnknown(t *testing.T) {
	later := protowire.AppendVarint(protowire.AppendTag(nil, 9999, protowire.VarintType), 1)
	for _, root := range []message{new(BatchRequest), new(WriteOp), new(PutRequest), new(TxnRequest)} {
		names := 0
		forEachMessage(root.ProtoReflect(), func(path string, part protoreflect.Message) {
			names++
			part.SetUnknown(later)
			defer part.SetUnknown(nil)
			data, err := proto.Marshal(root)
			if err != nil {
				t.Fatal(err)
			}

			got := root.ProtoReflect().New().Interface().(message)
			if err := (wire.Codec{}).Unmarshal(mem.BufferSlice{mem.SliceBuffer(data)}, got); err != nil {
				t.Fatal(err)
			}
			if !got.HasUnknown() || !HasUnknown(got.ProtoReflect()) {
				t.Errorf("%s%s has a field of a later release, which is not found", root.ProtoReflect().Descriptor().Name(), path)
			}
		})

		if root.HasUnknown() || HasUnknown(root.ProtoReflect()) {
			t.Errorf("%T has nothing unknown", root)
		}
		t.Logf("%T has %d parts", root, names)
	}
}

type message interface {
	proto.Message
	HasUnknown() bool
}

// checkedSeparately are the parts that HasUnknown leaves out.
var checkedSeparately = map[protoreflect.FullName]bool{
	"kvd.v1.BatchRequest.writes": true, "kvd.v1.BatchRequest.gets": true, "kvd.v1.BatchRequest.reads": true,
}

// forEachMessage calls f for a message, and for each message that it can contain, which is set during the call.
func forEachMessage(m protoreflect.Message, f func(path string, part protoreflect.Message)) {
	f("", m)
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		if field.Message() == nil || checkedSeparately[field.FullName()] {
			continue
		}
		within := func(path string, part protoreflect.Message) { f("."+string(field.Name())+path, part) }
		if field.IsList() {
			forEachMessage(m.Mutable(field).List().AppendMutable().Message(), within)
		} else {
			forEachMessage(m.Mutable(field).Message(), within)
		}
		m.Clear(field)
	}
}
