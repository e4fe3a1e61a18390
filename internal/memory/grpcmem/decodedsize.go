package grpcmem

import (
	"encoding/binary"
	"errors"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvd-io/kvd/internal/memory"
)

// A small request can decode to a huge one. An empty message in a repeated field takes 2 bytes on the wire and about 128
// in memory, so 1 MiB of them becomes 64 MiB. To charge that memory before it is allocated, a scanner walks the protobuf
// wire format and adds up a fixed cost for each nested message and list element. The wire format does not distinguish a
// message from a string, so the scanner follows a schema, which is built once for each request type.

const (
	// MessageBytes is the typical size of a decoded message, with the pointer to it. stringBytes and numberBytes are the
	// sizes of other list elements, with the spare capacity of their slice.
	MessageBytes = 128
	stringBytes  = 64
	numberBytes  = 16
	// maxDepth bounds the decoder's stack. etcd allows 128 nested transactions, of two levels each.
	maxDepth = 300
)

// schema lists the fields of a message type that allocate memory, indexed by field number.
type schema struct{ fields []field }

// field describes what decoding one field of a message allocates.
type field struct {
	bytes    int            // allocated for each value
	message  *schema        // nil if the field is not a message
	embedded bool           // see Port.Embedded
	packable bool           // the field is a list of numbers
	wireType protowire.Type // encoding of the elements, if packable
}

// DecodedBytes estimates the structs and slices that decoding data into m would allocate, without decoding it. It returns
// memory.ErrTooComplex beyond memory.MaxDecodedBytes, and another error if data is malformed.
func (p *Port) DecodedBytes(data mem.BufferSlice, m proto.Message) (int, error) {
	desc := m.ProtoReflect().Descriptor()
	root, ok := p.schemas.Load(desc)
	if !ok {
		root = p.newSchema(desc, make(map[protoreflect.FullName]*schema))
		p.schemas.Store(desc, root)
	}

	s := scanner{rest: data}
	err := s.scanMessage(root.(*schema), data.Len(), 0 /* depth */)
	return s.decodedBytes, err
}

func (p *Port) newSchema(desc protoreflect.MessageDescriptor, seen map[protoreflect.FullName]*schema) *schema {
	if s := seen[desc.FullName()]; s != nil {
		return s
	}
	s := new(schema)
	seen[desc.FullName()] = s

	for i := range desc.Fields().Len() {
		fd := desc.Fields().Get(i)
		kind := fd.Kind()
		embedded := p.Embedded[fd.FullName()]

		var f field
		switch {
		case embedded != nil:
			embeddedDesc := embedded.ProtoReflect().Descriptor()
			f = field{bytes: MessageBytes, message: p.newSchema(embeddedDesc, seen), embedded: true}
		case kind == protoreflect.MessageKind:
			f = field{bytes: MessageBytes, message: p.newSchema(fd.Message(), seen)}
		case !fd.IsList():
			continue
		case kind == protoreflect.StringKind, kind == protoreflect.BytesKind:
			f = field{bytes: stringBytes}
		case kind == protoreflect.Fixed64Kind, kind == protoreflect.Sfixed64Kind, kind == protoreflect.DoubleKind:
			f = field{bytes: numberBytes, packable: true, wireType: protowire.Fixed64Type}
		case kind == protoreflect.Fixed32Kind, kind == protoreflect.Sfixed32Kind, kind == protoreflect.FloatKind:
			f = field{bytes: numberBytes, packable: true, wireType: protowire.Fixed32Type}
		default:
			f = field{bytes: numberBytes, packable: true, wireType: protowire.VarintType}
		}

		for len(s.fields) <= int(fd.Number()) {
			s.fields = append(s.fields, field{})
		}
		s.fields[fd.Number()] = f
	}
	return s
}

// scanner walks a message in its receive buffers. It must reject whatever a decoder could read differently.
type scanner struct {
	offset       int // position in the whole message
	chunk        []byte
	chunkStart   int
	rest         mem.BufferSlice // follows chunk
	decodedBytes int
}

// varint reads a varint that must not extend beyond the offset end.
func (s *scanner) varint(end int) (value uint64, err error) {
	for i := 0; i < binary.MaxVarintLen64 && s.offset < end; i++ {
		for s.offset >= s.chunkStart+len(s.chunk) {
			s.chunkStart += len(s.chunk)
			s.chunk, s.rest = s.rest[0].ReadOnlyData(), s.rest[1:]
		}

		b := s.chunk[s.offset-s.chunkStart]
		s.offset++
		value |= uint64(b&0x7f) << (7 * i)
		if b < 0x80 {
			return value, nil
		}
	}
	return 0, errMalformed
}

func (s *scanner) scanMessage(message *schema, end, depth int) error {
	for s.offset < end {
		tag, err := s.varint(end)
		number, wireType := protowire.DecodeTag(tag)
		if err != nil || !number.IsValid() {
			return errMalformed
		}

		var f field
		if int(number) < len(message.fields) {
			f = message.fields[number]
		}
		if err := s.scanValue(f, wireType, end, depth); err != nil {
			return err
		}
	}
	return nil
}

func (s *scanner) scanValue(f field, wireType protowire.Type, end, depth int) (err error) {
	s.decodedBytes += f.bytes
	switch {
	case depth > maxDepth:
		return memory.ErrTooComplex
	case wireType == protowire.VarintType:
		_, err = s.varint(end)
	case wireType == protowire.Fixed32Type:
		s.offset += 4
	case wireType == protowire.Fixed64Type:
		s.offset += 8
	case wireType == protowire.BytesType:
		err = s.scanDelimited(f, end, depth)
	default:
		// proto3 has no groups.
		return errMalformed
	}

	switch {
	case s.decodedBytes > memory.MaxDecodedBytes:
		return memory.ErrTooComplex
	case s.offset > end:
		return errMalformed
	}
	return err
}

func (s *scanner) scanDelimited(f field, end, depth int) error {
	length, err := s.varint(end)
	if err != nil || length > uint64(end-s.offset) {
		return errMalformed
	}
	end = s.offset + int(length)

	if f.message != nil {
		err = s.scanMessage(f.message, end, depth+1)
	}
	for f.packable && err == nil && s.offset < end {
		err = s.scanValue(f, f.wireType, end, depth)
	}
	s.offset = end

	if f.embedded && errors.Is(err, errMalformed) {
		// The handler rejects only this part of the request. Assume the worst: an empty message takes two bytes.
		s.decodedBytes += int(length) / 2 * MessageBytes
		return nil
	}
	return err
}
