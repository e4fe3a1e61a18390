package wire

import (
	"cmp"
	"slices"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	_ "github.com/kvd-io/kvd/proto/peerpb"
	"github.com/kvd-io/kvd/test/harness/bounded"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// messageTypes returns the types of all our messages, in order of their names.
func messageTypes() []protoreflect.MessageType {
	var types []protoreflect.MessageType
	protoregistry.GlobalTypes.RangeMessages(func(mt protoreflect.MessageType) bool {
		if mt.Descriptor().ParentFile().Package().Parent() == "kvd" || mt.Descriptor().ParentFile().Package().Parent().Parent() == "kvd" {
			types = append(types, mt)
		}
		return true
	})
	slices.SortFunc(types, func(a, b protoreflect.MessageType) int {
		return cmp.Compare(a.Descriptor().FullName(), b.Descriptor().FullName())
	})
	return types
}

// FuzzCodec: any bytes are an error, or a message that encodes to the same message. The standard decoder agrees on all
// bytes that it accepts.
func FuzzCodec(f *testing.F) {
	types := messageTypes()
	rng := seeded.RandFromBytes(nil)
	for i, mt := range types {
		m := mt.New()
		setRandomFields(rng, m, 2)
		data, err := proto.Marshal(m.Interface())
		if err != nil {
			f.Fatal(err)
		}
		f.Add(uint16(i), data[:min(len(data), 500)])
	}

	f.Fuzz(func(t *testing.T, typeIndex uint16, data []byte) {
		mt := types[int(typeIndex)%len(types)]
		name := mt.Descriptor().FullName()
		decoded := mt.New().Interface()
		buffers := mem.BufferSlice{mem.SliceBuffer(data)}
		var err error
		// The smallest parts of a message have one byte, and use about 200 bytes in memory.
		bounded.CheckAllocation(t, 4<<20+1000*len(data), func() {
			err = Codec{}.Unmarshal(buffers, decoded)
		})
		if err != nil {
			return
		}

		encoded, err := Codec{}.Marshal(decoded)
		if err != nil {
			t.Fatal(err)
		}
		redecoded := mt.New().Interface()
		if err := (Codec{}).Unmarshal(encoded, redecoded); err != nil || !proto.Equal(redecoded, decoded) {
			t.Fatalf("%s does not survive encoding: %v, %v, %v", name, decoded, redecoded, err)
		}

		standard, viaCodec := mt.New().Interface(), mt.New().Interface()
		if ignoreUnknownFields.Unmarshal(data, standard) != nil {
			return // the standard decoder also rejects invalid UTF-8
		}
		if err := ignoreUnknownFields.Unmarshal(encoded.Materialize(), viaCodec); err != nil || !proto.Equal(viaCodec, standard) {
			t.Fatalf("%s decodes as\n%v, by the standard decoder as\n%v: %v", name, viaCodec, standard, err)
		}
	})
}

// ignoreUnknownFields drops unknown fields, which the standard decoder writes in another form.
var ignoreUnknownFields = proto.UnmarshalOptions{DiscardUnknown: true}
