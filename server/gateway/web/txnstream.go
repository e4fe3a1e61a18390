package web

import (
	"bytes"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// streamTxnResult sends a jsonapi.TxnResult, and encodes one key at a time. Many small ones would take several times their size.
func (c *call) streamTxnResult(res client.TxnResult, ops []jsonapi.ExecutedOp, form jsonapi.ValueForm) {
	c.beginJSON()
	out := &c.values
	out.out = c

	writeWithArray(out, jsonapi.NewTxnResult(res, nil /* ops */, form), ops, func(op jsonapi.ExecutedOp) {
		kvs := op.Result.KVs
		op.Result.Count = max(op.Result.Count, uint64(len(kvs)))
		op.Result.KVs = nil
		result := jsonapi.NewTxnResult(res, []jsonapi.ExecutedOp{op}, form).Results[0]
		if result.Range == nil {
			writeJSON(out, result)
			return
		}
		writeWithArray(out, result, kvs, func(kv client.KeyValue) { writeJSON(out, jsonapi.NewKeyValue(kv, !op.Range.KeysOnly, form)) })
	})
	_, _ = out.Write([]byte("\n"))
	_ = out.flush() // the client may have disconnected
}

// writeWithArray writes frame, and fills its only array, which is empty, by calling write for each item. Errors stay in out.
func writeWithArray[T any](out *valueWriter, frame any, items []T, write func(T)) {
	before, after, _ := bytes.Cut(bytes.TrimSpace(encodeJSON(frame)), []byte("["))
	_, _ = out.Write(append(before, '['))
	for i, item := range items {
		if i > 0 {
			_, _ = out.Write([]byte(","))
		}
		write(item)
	}
	_, _ = out.Write(after)
}

func writeJSON(out *valueWriter, v any) { _, _ = out.Write(bytes.TrimSpace(encodeJSON(v))) }
