package web

import (
	"bufio"
	"bytes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/server/gateway"
)

// sizeOfResults returns the memory of the keys that a transaction has returned.
func sizeOfResults(results []client.OpResult) (size pageSize) {
	for _, result := range results {
		size.add(gateway.SizeOf(result.KV))
		for i := range result.KVs {
			size.add(gateway.SizeOf(&result.KVs[i]))
		}
	}
	return size
}

// streamTxnResult sends a jsonapi.TxnResult, and encodes one key at a time. Encoding all at once takes over ten times their size.
func (c *call) streamTxnResult(res client.TxnResult, ops []jsonapi.ExecutedOp, hasValueField bool) {
	c.statusSent = true
	c.body = nil
	c.offerNextKey()
	c.Header().Set("Content-Type", "application/json")

	out := bufio.NewWriter(c)
	writeWithArray(out, jsonapi.NewTxnResult(res, nil /* ops */), ops, func(op jsonapi.ExecutedOp) {
		kvs := op.Result.KVs
		op.Result.Count = max(op.Result.Count, uint64(len(kvs)))
		op.Result.KVs = nil
		result := withValueField(hasValueField, jsonapi.NewTxnResult(res, []jsonapi.ExecutedOp{op})).Results[0]
		if result.Range == nil {
			writeJSON(out, result)
			return
		}
		writeWithArray(out, result, kvs, func(kv client.KeyValue) {
			writeJSON(out, withValueField(hasValueField, new(jsonapi.NewKeyValue(kv, !op.Range.KeysOnly))))
		})
	})
	_ = out.WriteByte('\n')
	_ = out.Flush() // the client may have disconnected
}

// writeWithArray writes frame, and fills its only array, which is empty, by calling write for each item. Errors stay in out.
func writeWithArray[T any](out *bufio.Writer, frame any, items []T, write func(T)) {
	before, after, _ := bytes.Cut(bytes.TrimSpace(encodeJSON(frame)), []byte("["))
	_, _ = out.Write(append(before, '['))
	for i, item := range items {
		if i > 0 {
			_ = out.WriteByte(',')
		}
		write(item)
	}
	_, _ = out.Write(after)
}

func writeJSON(out *bufio.Writer, v any) { _, _ = out.Write(bytes.TrimSpace(encodeJSON(v))) }
