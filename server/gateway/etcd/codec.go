package etcd

import (
	"errors"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/kvd-io/kvd/proto/etcdpb"
	"github.com/kvd-io/kvd/proto/wire"
)

// codec encodes and decodes the messages of the etcd API.
type codec struct{ wire.Codec }

// errTooDeep refuses a transaction before it is decoded.
var errTooDeep = errors.New("transactions are nested too deeply")

// Requests up to maxSafeNestingBytes cannot be nested too deeply, because each level takes about 8 bytes.
const maxSafeNestingBytes = 4 << 10

// Unmarshal implements encoding.CodecV2. It bounds the nesting of transactions, because decoding them needs stack for
// each level.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	if _, ok := v.(*etcdpb.TxnRequest); ok && data.Len() > maxSafeNestingBytes {
		whole := data.MaterializeToBuffer(mem.DefaultBufferPool())
		defer whole.Free()
		if !isNestedAtMost(whole.ReadOnlyData(), maxTxnOps) {
			return errTooDeep
		}
	}
	return c.Codec.Unmarshal(data, v)
}

// isNestedAtMost reports whether an encoded transaction has at most the given number of nested levels.
func isNestedAtMost(txn []byte, levels int) bool {
	return eachField(txn, func(number protowire.Number, op []byte) bool {
		if number != 2 && number != 3 { // TxnRequest.success and failure
			return true
		}
		return eachField(op, func(number protowire.Number, nested []byte) bool {
			return number != 4 || (levels > 0 && isNestedAtMost(nested, levels-1)) // RequestOp.request_txn
		})
	})
}

// eachField calls a function for each field of a message that contains bytes, until the function returns false. Invalid
// messages are left to the decoder.
func eachField(message []byte, is func(protowire.Number, []byte) bool) bool {
	for len(message) > 0 {
		number, kind, n := protowire.ConsumeTag(message)
		if n < 0 {
			return true
		}
		message = message[n:]
		n = protowire.ConsumeFieldValue(number, kind, message)
		if n < 0 {
			return true
		}
		if kind == protowire.BytesType {
			if value, _ := protowire.ConsumeBytes(message); !is(number, value) {
				return false
			}
		}
		message = message[n:]
	}
	return true
}
