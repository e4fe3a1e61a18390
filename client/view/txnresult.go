package view

import (
	"github.com/kvd-io/kvd/client"
)

// TxnResult is the response to a transaction.
type TxnResult struct {
	Succeeded bool       `json:"succeeded"`
	Revision  uint64     `json:"revision"`
	Results   []OpResult `json:"results"`
}

// OpResult is the result of one operation, in the field of its kind.
type OpResult struct {
	Put    *PutResult    `json:"put,omitempty"`
	Get    *GetResult    `json:"get,omitempty"`
	Delete *DeleteResult `json:"delete,omitempty"`
	Range  *RangeResult  `json:"range,omitempty"`
	Push   *PushResponse `json:"push,omitempty"`
	Ack    *MessageID    `json:"ack,omitempty"`
	// Error says why the result is missing, although the operation was executed.
	Error string `json:"error,omitempty"`
}

// PutResult is the result of a put.
type PutResult struct {
	Prev *KeyValue `json:"prev,omitempty"`
}

// GetResult is the result of a get.
type GetResult struct {
	KV *KeyValue `json:"kv"` // null: the key does not exist
}

// DeleteResult is the result of a delete.
type DeleteResult struct {
	Deleted uint64    `json:"deleted"`
	Prev    *KeyValue `json:"prev,omitempty"`
}

// RangeResult is a page of keys, or their number.
type RangeResult struct {
	KVs   []KeyValue `json:"kvs"`
	Count uint64     `json:"count"`
	More  bool       `json:"more,omitempty"`
}

// NewTxnResult converts the response to a transaction. ops are the operations of the executed branch.
func NewTxnResult(res client.TxnResult, ops []Op) TxnResult {
	res.Results = res.Results[:min(len(res.Results), len(ops))] // see ResolveQueueOps

	out := TxnResult{Succeeded: res.Succeeded, Revision: res.Revision, Results: make([]OpResult, len(res.Results))}
	for i, r := range res.Results {
		o := &out.Results[i]
		switch op := ops[i]; {
		case op.Push != nil:
			o.Push = &PushResponse{Pushed: 1}
		case op.Ack != nil:
			o.Ack = &MessageID{ID: op.Ack.ID}
		case r.Err != nil:
			o.Error = r.Err.Error()
		case op.Put != nil:
			o.Put = &PutResult{Prev: OptionalKeyValue(r.KV)}
		case op.Get != nil:
			o.Get = &GetResult{KV: OptionalKeyValue(r.KV)}
		case op.Delete != nil:
			o.Delete = &DeleteResult{Deleted: r.Count, Prev: OptionalKeyValue(r.KV)}
		case op.Range != nil:
			o.Range = &RangeResult{KVs: []KeyValue{}, Count: max(r.Count, uint64(len(r.KVs))), More: r.More}
			for _, kv := range r.KVs {
				o.Range.KVs = append(o.Range.KVs, NewKeyValue(kv, !op.Range.KeysOnly))
			}
		}
	}
	return out
}

// TxnInfo is the state of a transaction on one shard.
type TxnInfo struct {
	ID       string   `json:"id"`
	Shard    uint32   `json:"shard"`
	State    string   `json:"state"`
	Anchor   uint32   `json:"anchor"`
	Others   []uint32 `json:"others"`
	Revision uint64   `json:"revision"`
	SinceMS  int64    `json:"since_ms"`
	Keys     []string `json:"keys"` // quoted if not UTF-8
}
