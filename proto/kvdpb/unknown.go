package kvdpb

import (
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// A client of a later release may set fields that this release does not know. A node rejects writes with such fields,
// because it would not do what the client intends. In reads, it ignores them. A write option that nodes may ignore belongs
// in the request's metadata.

// HasUnknown reports whether a message or any nested message has fields that this release does not know.
func HasUnknown(m protoreflect.Message) bool {
	found := len(m.GetUnknown()) > 0
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if f.Message() == nil {
			return !found // a scalar has no fields
		}

		if f.IsList() {
			for i := range v.List().Len() {
				found = found || HasUnknown(v.List().Get(i).Message())
			}
		} else {
			found = found || HasUnknown(v.Message())
		}
		return !found
	})
	return found
}

// The methods below are faster versions of HasUnknown, for frequent messages.

// HasUnknown skips the batch's operations, because each is checked separately.
func (x *BatchRequest) HasUnknown() bool {
	return len(x.unknownFields) > 0 || x.Header.hasUnknown() || fencesHaveUnknown(x.KeepAliveLocks)
}

// HasUnknown does not inspect a transaction, which is still encoded at this point.
func (x *WriteOp) HasUnknown() bool {
	found := len(x.unknownFields) > 0 || (x.Attempt != nil && len(x.Attempt.unknownFields) > 0)
	switch op := x.Op.(type) {
	case *WriteOp_Put:
		return found || op.Put.hasUnknown()
	case *WriteOp_Delete:
		return found || op.Delete.hasUnknown()
	case *WriteOp_Lock:
		return found || op.Lock.hasUnknown()
	}
	return found
}

func (x *LockOp) hasUnknown() bool {
	found := x != nil && len(x.unknownFields) > 0
	switch op := x.GetOp().(type) {
	case *LockOp_Acquire:
		return found || (op.Acquire != nil && len(op.Acquire.unknownFields) > 0)
	case *LockOp_Release:
		return found || (op.Release != nil && len(op.Release.unknownFields) > 0)
	case *LockOp_Update:
		return found || (op.Update != nil && len(op.Update.unknownFields) > 0)
	}
	return found
}

func (x *PutRequest) HasUnknown() bool {
	return len(x.unknownFields) > 0 || x.Header.hasUnknown() || x.Attempt.hasUnknown() || x.Op.hasUnknown()
}

func (x *TxnRequest) HasUnknown() bool {
	found := len(x.unknownFields) > 0 || x.Header.hasUnknown() || x.Attempt.hasUnknown()
	for _, c := range x.Compares {
		u := c.GetUnchanged()
		found = found || len(c.unknownFields) > 0 || (u != nil && len(u.unknownFields) > 0)
	}
	for _, ops := range [][]*TxnOp{x.Then, x.Otherwise} {
		for _, op := range ops {
			found = found || op.hasUnknown()
		}
	}
	return found || fencesHaveUnknown(x.Fences)
}

func fencesHaveUnknown(fences []*Fence) bool {
	return slices.ContainsFunc(fences, func(f *Fence) bool { return len(f.unknownFields) > 0 })
}

func (x *TxnOp) hasUnknown() bool {
	found := len(x.unknownFields) > 0
	switch op := x.Op.(type) {
	case *TxnOp_Put:
		return found || op.Put.hasUnknown()
	case *TxnOp_Delete:
		return found || op.Delete.hasUnknown()
	case *TxnOp_DeleteRange:
		return found || (op.DeleteRange != nil && len(op.DeleteRange.unknownFields) > 0)
	case *TxnOp_Get:
		return found || (op.Get != nil && len(op.Get.unknownFields) > 0)
	case *TxnOp_Range:
		return found || (op.Range != nil && len(op.Range.unknownFields) > 0)
	}
	return found
}

func (x *Header) hasUnknown() bool  { return x != nil && len(x.unknownFields) > 0 }
func (x *Attempt) hasUnknown() bool { return x != nil && len(x.unknownFields) > 0 }

func (x *PutOp) hasUnknown() bool {
	return x != nil && (len(x.unknownFields) > 0 || fencesHaveUnknown(x.Fences))
}

func (x *DeleteOp) hasUnknown() bool {
	return x != nil && (len(x.unknownFields) > 0 || fencesHaveUnknown(x.Fences))
}
