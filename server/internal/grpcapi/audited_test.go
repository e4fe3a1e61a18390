package grpcapi

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/authz"
)

// secretFields are the names of fields that must not appear in an audit line.
var secretFields = map[protoreflect.Name]bool{
	"value": true, "owner": true, "hash": true, "client_id": true, "hold": true, "token": true, "first_rev": true, "seq": true, "acked": true,
}

const secretText, secretNumber = "canary", 987_654_321

// filledMessage returns a message with all fields set, and canaries in the secret ones. pick chooses the field of each
// oneof.
func filledMessage(m protoreflect.Message, pick int) protoreflect.Message {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if oneof := f.ContainingOneof(); oneof != nil && !oneof.IsSynthetic() && oneof.Fields().Get(pick%oneof.Fields().Len()) != f {
			continue
		}
		if f.IsMap() {
			continue
		}

		if f.IsList() {
			list := m.Mutable(f).List()
			if f.Message() != nil {
				list.Append(protoreflect.ValueOfMessage(filledMessage(list.NewElement().Message(), pick)))
			} else {
				list.Append(sample(f))
			}
			continue
		}
		if f.Message() != nil {
			filledMessage(m.Mutable(f).Message(), pick)
			continue
		}
		m.Set(f, sample(f))
	}

	if op, ok := m.Interface().(*kvdpb.WriteOp); ok && op.GetTxn() != nil {
		txn := new(kvdpb.TxnRequest)
		filledMessage(txn.ProtoReflect(), pick)
		op.Op = &kvdpb.WriteOp_Txn{Txn: mustEncode(txn.MarshalVT())}
	}
	return m
}

func mustEncode(data []byte, err error) []byte {
	if err != nil {
		panic(err)
	}
	return data
}

func sample(f protoreflect.FieldDescriptor) protoreflect.Value {
	text, number := "shown", uint64(1)
	if secretFields[f.Name()] {
		text, number = secretText, secretNumber
	}

	switch f.Kind() {
	case protoreflect.BytesKind:
		return protoreflect.ValueOfBytes([]byte(text))
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(text)
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(true)
	case protoreflect.EnumKind:
		return protoreflect.ValueOfEnum(1)
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		return protoreflect.ValueOfUint32(uint32(number))
	case protoreflect.Sint64Kind, protoreflect.Int64Kind:
		return protoreflect.ValueOfInt64(int64(number))
	default:
		return protoreflect.ValueOfUint64(number)
	}
}

// TestAuditLinesHaveNoSecrets: whatever a request contains, its line has no values, lock owners, tokens, or ids of clients
// and holds. It names the keys, if there are any.
func TestAuditLinesHaveNoSecrets(t *testing.T) {
	const picks = 8 // as many as the largest oneof has fields
	check := func(name string, about callTarget, hasKeys bool) {
		t.Helper()
		text := fmt.Sprintf("%s %q %q %s", about.op, about.keys, about.ranges, about.description)
		if strings.Contains(text, secretText) || strings.Contains(text, fmt.Sprint(secretNumber)) || strings.Contains(text, fmt.Sprintf("%x", secretNumber)) {
			t.Errorf("%s shows a secret: %s", name, text)
		}
		if hasKeys && !strings.Contains(text, "shown") {
			t.Errorf("%s does not name its keys: %s", name, text)
		}
	}

	for method := range authz.Methods() {
		service, name, _ := strings.Cut(strings.TrimPrefix(method, "/"), "/")
		d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service))
		if err != nil {
			t.Fatal(err)
		}
		input := d.(protoreflect.ServiceDescriptor).Methods().ByName(protoreflect.Name(name)).Input()
		kind, err := protoregistry.GlobalTypes.FindMessageByName(input.FullName())
		if err != nil {
			t.Fatal(err)
		}

		for pick := range picks {
			var req any = filledMessage(kind.New(), pick).Interface()
			hasKeys := false
			for _, field := range []protoreflect.Name{"key", "start", "name", "op", "compares", "what"} {
				hasKeys = hasKeys || input.Fields().ByName(field) != nil
			}
			switch r := req.(type) {
			case *kvdpb.BatchRequest:
				check(name, targetOfWrite(r.Writes[0]), true)
				continue
			case *kvdpb.WatchRequest:
				req, hasKeys = r.GetCreate(), true
				if r.GetCreate() == nil {
					continue
				}
			}
			check(name, targetOfRequest(req), hasKeys)
		}
	}
}
