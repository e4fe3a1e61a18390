package fsm

import (
	"bytes"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/logpb"
)

// decoder decodes successive entries into reused memory. The generated code allocates five times per put on every replica.
// With this decoder, applying a put takes 2.9 us of CPU instead of 3.8 (BenchmarkApply).
//
// The pools of vtprotobuf are about as fast, but unsafe here: a pooled Put keeps its slices of the log entry, and the next
// UnmarshalVT would overwrite them.
type decoder struct {
	entry    logpb.Entry
	groups   slab[logpb.Group]
	commands slab[putCommand]

	// Backing arrays for Entry.Groups and for every group's Commands.
	groupList   []*logpb.Group
	commandList []*logpb.Command
}

// putCommand is a command with inline storage for a put.
type putCommand struct {
	command logpb.Command
	op      logpb.Command_Put
	put     logpb.Put
}

// maxDecoderCommands limits the memory that a decoder keeps. Entries with more commands or groups are decoded by the
// generated code.
const maxDecoderCommands = 4096

// decode is like Decode. The entry is valid until release is called, except for its Prepare messages. Intents keep those,
// so they share no memory with the decoder or with data. The same holds for Decide messages.
func (d *decoder) decode(data []byte) (*logpb.Entry, error) {
	body, err := verifyEntry(data)
	if err != nil {
		return nil, err
	}
	if d.readEntry(body) {
		return &d.entry, nil
	}

	// Fall back to the generated code, which also decides whether the entry is valid. This is rare: it happens for entries
	// that carry revision ages or are very large.
	d.release()
	e := new(logpb.Entry)
	if err := unmarshal(body, e); err != nil {
		return nil, err
	}

	for _, g := range e.Groups {
		for _, c := range g.Commands {
			if op, ok := c.Op.(*logpb.Command_Prepare); ok {
				op.Prepare = proto.CloneOf(op.Prepare)
			}
		}
	}
	return e, nil
}

// release drops the entry, so that the memory of its log data can be freed.
func (d *decoder) release() {
	d.entry.Reset()
	d.groups.reset()
	d.commands.reset()
	clear(d.groupList)
	clear(d.commandList)
	d.groupList = d.groupList[:0]
	d.commandList = d.commandList[:0]
}

// The first byte of each field: its number and wire type.
const (
	entryTermTag              = 1<<3 | byte(protowire.VarintType)
	entryBaseTag              = 2<<3 | byte(protowire.VarintType)
	entryBoundTag             = 4<<3 | byte(protowire.VarintType)
	entryDedupeFloorTag       = 6<<3 | byte(protowire.VarintType)
	entryCompactedRevisionTag = 7<<3 | byte(protowire.VarintType)
	entryGroupsTag            = 9<<3 | byte(protowire.BytesType)
	entryLeaseIDsTag          = 11<<3 | byte(protowire.VarintType)
	entryClockTag             = 12<<3 | byte(protowire.VarintType)

	groupClientTag   = 1<<3 | byte(protowire.Fixed64Type)
	groupAckedTag    = 2<<3 | byte(protowire.VarintType)
	groupFirstRevTag = 3<<3 | byte(protowire.VarintType)
	groupCommandsTag = 4<<3 | byte(protowire.BytesType)
	groupFencesTag   = 5<<3 | byte(protowire.BytesType)

	commandSeqTag     = 1<<3 | byte(protowire.VarintType)
	commandPutTag     = 2<<3 | byte(protowire.BytesType)
	commandPrepareTag = 8<<3 | byte(protowire.BytesType)
)

// readEntry decodes an entry. It returns false if the generated code must decode it.
func (d *decoder) readEntry(body []byte) bool {
	e := &d.entry
	r := fieldReader{rest: body}
	for r.next() {
		switch r.tag {
		case entryTermTag:
			e.Term = r.varint()
		case entryBaseTag:
			e.BaseRevision = r.varint()
		case entryBoundTag:
			e.MaxClosedRevision = r.varint()
		case entryDedupeFloorTag:
			e.DedupeFloor = r.varint()
		case entryCompactedRevisionTag:
			e.CompactedRevision = r.varint()
		case entryLeaseIDsTag:
			e.LeaseIdsFromRevisions = r.varint() != 0
		case entryClockTag:
			e.ClockMs = r.varint()
		case entryGroupsTag:
			g := d.groups.allocate()
			if !d.readGroup(g, r.bytes()) || len(d.groupList) == maxDecoderCommands {
				return false
			}
			d.groupList = append(d.groupList, g)
		default:
			return false
		}

		if r.failed {
			return false
		}
	}

	e.Groups = d.groupList
	return true
}

// readGroup decodes a group. Like readEntry, it returns false to request the fallback.
func (d *decoder) readGroup(g *logpb.Group, body []byte) bool {
	first := len(d.commandList)
	r := fieldReader{rest: body}
	for r.next() {
		switch r.tag {
		case groupClientTag:
			g.ClientId = r.fixed64()
		case groupAckedTag:
			g.Acked = r.varint()
		case groupFirstRevTag:
			g.FirstRev = r.varint()
		case groupFencesTag:
			if g.Fences == nil {
				g.Fences = new(logpb.GroupFences)
			}
			if g.Fences.UnmarshalVTUnsafe(r.bytes()) != nil {
				return false
			}
		case groupCommandsTag:
			c := d.commands.allocate()
			if !c.read(r.bytes()) || len(d.commandList) == maxDecoderCommands {
				return false
			}
			d.commandList = append(d.commandList, &c.command)
		default:
			return false
		}

		if r.failed {
			return false
		}
	}

	end := len(d.commandList)
	g.Commands = d.commandList[first:end:end]
	return true
}

// read decodes a command, and returns false to request the fallback. Only puts use the inline storage.
func (c *putCommand) read(body []byte) bool {
	r := fieldReader{rest: body}
	for r.next() {
		switch {
		case r.tag == commandSeqTag:
			c.command.Seq = r.varint()
		case r.tag == commandPutTag && c.command.Op == nil:
			if c.put.UnmarshalVTUnsafe(r.bytes()) != nil {
				return false
			}
			c.op.Put = &c.put
			c.command.Op = &c.op
		case c.command.Op == nil: // any other operation
			if r.tag == commandPrepareTag {
				body = bytes.Clone(body) // the intent outlives the log entry
			}
			c.command.Reset()
			return c.command.UnmarshalVTUnsafe(body) == nil
		default:
			return false
		}

		if r.failed {
			return false
		}
	}
	return true
}

// fieldReader iterates over the fields of a protobuf message. It only supports one-byte tags.
type fieldReader struct {
	rest   []byte
	tag    byte
	failed bool
}

func (r *fieldReader) next() bool {
	if len(r.rest) == 0 {
		return false
	}
	r.tag = r.rest[0]
	r.rest = r.rest[1:]
	return true
}

func (r *fieldReader) varint() uint64 {
	v, n := protowire.ConsumeVarint(r.rest)
	r.skip(n)
	return v
}

func (r *fieldReader) fixed64() uint64 {
	v, n := protowire.ConsumeFixed64(r.rest)
	r.skip(n)
	return v
}

func (r *fieldReader) bytes() []byte {
	v, n := protowire.ConsumeBytes(r.rest)
	r.skip(n)
	return v
}

// skip skips n bytes. A negative n means that the field could not be decoded.
func (r *fieldReader) skip(n int) {
	if n < 0 {
		r.rest = nil
		r.failed = true
		return
	}
	r.rest = r.rest[n:]
}

// slabChunkLength is how many messages a slab allocates at a time.
const slabChunkLength = 64

// slab allocates zero values. reset makes their memory available again.
type slab[T any] struct {
	chunks [][]T
	used   int
}

func (s *slab[T]) allocate() *T {
	chunk := s.used / slabChunkLength
	offset := s.used % slabChunkLength
	if chunk == len(s.chunks) {
		s.chunks = append(s.chunks, make([]T, slabChunkLength))
	}
	s.used++
	return &s.chunks[chunk][offset]
}

func (s *slab[T]) reset() {
	for i := 0; i*slabChunkLength < s.used; i++ {
		usedInChunk := min(slabChunkLength, s.used-i*slabChunkLength)
		clear(s.chunks[i][:usedInChunk])
	}
	s.used = 0
}
