package fsm

import (
	"errors"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// TestUnknownFieldAnywhere: a replica rejects an entry with an unknown field at any depth, because it would diverge from
// newer replicas if it ignored the field. The test follows the schema, so it also covers messages that are added later.
func TestUnknownFieldAnywhere(t *testing.T) {
	unknown := protowire.AppendVarint(protowire.AppendTag(nil, 1000, protowire.VarintType), 1)

	for _, path := range messagePaths(new(logpb.Entry).ProtoReflect().Descriptor()) {
		e := new(logpb.Entry)
		m, name := e.ProtoReflect(), "entry"
		for _, field := range path {
			m = addMessage(m, field)
			name += "." + string(field.Name())
		}

		var wantWithout error
		wantWith := ErrNewerVersion
		if preparesDecision(e) { // no version accepts that
			wantWithout = ErrMalformed
			wantWith = ErrMalformed
		}
		if _, err := checkEntry(e); !errors.Is(err, wantWithout) {
			t.Errorf("%s without an unknown field: got %v, want %v", name, err, wantWithout)
		}

		m.SetUnknown(unknown)
		if _, err := checkEntry(e); !errors.Is(err, wantWith) {
			t.Errorf("%s with an unknown field: got %v, want %v", name, err, wantWith)
		}
	}
}

// messagePaths returns the fields that lead to each message within a type, beginning with the empty path.
func messagePaths(d protoreflect.MessageDescriptor) [][]protoreflect.FieldDescriptor {
	paths := [][]protoreflect.FieldDescriptor{nil}
	for i := range d.Fields().Len() {
		field := d.Fields().Get(i)
		if field.Message() == nil {
			continue
		}
		for _, rest := range messagePaths(field.Message()) {
			paths = append(paths, slices.Insert(rest, 0, field))
		}
	}
	return paths
}

// addMessage puts a well-formed message into a field of parent, and returns it.
func addMessage(parent protoreflect.Message, field protoreflect.FieldDescriptor) protoreflect.Message {
	var m protoreflect.Message
	if field.IsList() {
		m = parent.Mutable(field).List().AppendMutable().Message()
	} else {
		m = parent.Mutable(field).Message()
	}

	id := &logpb.TxnID{Shard: 1}
	for _, required := range []proto.Message{
		id,
		&logpb.Command{Op: &logpb.Command_Put{Put: new(logpb.Put)}},
		&logpb.Write{Op: &logpb.Write_Put{Put: new(logpb.Put)}},
		&logpb.Compare{Target: new(logpb.Compare_ModRevision)},
		&logpb.Prepare{Id: id, Age: new(logpb.Age), Txn: new(logpb.Txn)},
		&logpb.Decide{Id: id},
		&logpb.Resolve{Id: id},
		&logpb.SlotStep{Kind: logpb.SlotStep_KIND_INIT, Slots: make([]byte, slot.SetBytes)},
		&logpb.LeaseOp{Op: &logpb.LeaseOp_End{End: new(logpb.LeaseEnd)}},
		&logpb.LockOp{Op: &logpb.LockOp_Release{Release: new(logpb.LockRelease)}},
	} {
		if required.ProtoReflect().Descriptor() == m.Descriptor() {
			proto.Merge(m.Interface(), required)
		}
	}
	if txn, ok := parent.Interface().(*logpb.Txn); ok && txn.Take != nil {
		txn.Decide = &logpb.Decide{Id: id}
	}
	return m
}

// preparesDecision reports whether an entry prepares a part of a transaction that also decides it.
func preparesDecision(e *logpb.Entry) bool {
	decides := func(c *logpb.Command) bool { return c.GetPrepare().GetTxn().GetDecide() != nil }
	return slices.ContainsFunc(e.Groups, func(g *logpb.Group) bool { return slices.ContainsFunc(g.Commands, decides) })
}
