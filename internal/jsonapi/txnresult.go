package jsonapi

import (
	"slices"

	"github.com/kvd-io/kvd/client"
)

// TxnResult is the response to a transaction.
type TxnResult struct {
	Succeeded bool       `json:"succeeded"`
	Revision  uint64     `json:"revision"`
	Results   []OpResult `json:"results"`
}

// OpResult is the result of one operation. Only the field that matches the operation is set.
type OpResult struct {
	Put       *PutResult         `json:"put,omitempty"`
	Increment *IncrementResponse `json:"increment,omitempty"`
	Get       *GetResult         `json:"get,omitempty"`
	Delete    *DeleteResult      `json:"delete,omitempty"`
	Range     *RangeResult       `json:"range,omitempty"`
	Push      *PushResponse      `json:"push,omitempty"`
	Ack       *MessageID         `json:"ack,omitempty"`
	Cancel    *CancelResponse    `json:"cancel,omitempty"`
	PutJob    *PutJobResponse    `json:"put_job,omitempty"`
	JobState  *JobStatus         `json:"job_state,omitempty"`
	// Error says why the result is missing, although the operation was executed.
	Error string `json:"error,omitempty"`
}

// PutResult is the result of a put.
type PutResult struct {
	Prev *KeyValue `json:"prev,omitempty"`
}

// GetResult is the result of a get.
type GetResult struct {
	KV *KeyValue `json:"kv"` // null if the key does not exist
}

// DeleteResult is the result of a delete.
type DeleteResult struct {
	Deleted uint64    `json:"deleted"`
	Prev    *KeyValue `json:"prev,omitempty"`
}

// RangeResult is a page of keys, or a key count.
type RangeResult struct {
	KVs   []KeyValue `json:"kvs"`
	Count uint64     `json:"count"`
	More  bool       `json:"more,omitempty"`
}

// ReturnsKeys reports whether an operation of either branch can return keys.
func (t *Txn) ReturnsKeys() bool {
	return slices.ContainsFunc(slices.Concat(t.Then, t.Else), func(op Op) bool {
		hasPrev := (op.Put != nil && op.Put.Prev) || (op.Delete != nil && op.Delete.Prev)
		return hasPrev || op.Get != nil || op.Range != nil
	})
}

// NewTxnResult converts the response to a transaction. ops are the operations of the executed branch.
func NewTxnResult(res client.TxnResult, ops []ExecutedOp, form ValueForm) TxnResult {
	out := TxnResult{Succeeded: res.Succeeded, Revision: res.Revision, Results: make([]OpResult, len(ops))}
	for i, op := range ops {
		converted := &out.Results[i]
		switch result := op.Result; {
		case op.Push != nil:
			converted.Push = new(NewPushResponse(op.Job))
		case op.Cancel != nil:
			converted.Cancel = new(NewCancelResponse(op.Job))
		case op.JobState != nil:
			converted.JobState = &JobStatus{State: op.Job.Found, PushID: op.Job.PushID, HasNext: op.Job.HasNext}
		case op.PutJob != nil:
			converted.PutJob = &PutJobResponse{Found: op.Job.Found}
		case op.Ack != nil:
			converted.Ack = &MessageID{ID: op.Ack.ID}
		case result.Err != nil:
			converted.Error = result.Err.Error()
		case op.Put != nil:
			converted.Put = &PutResult{Prev: PrevKeyValue(result.KV, form)}
		case op.Increment != nil:
			converted.Increment = new(NewIncrementResponse(result.Sum))
		case op.Get != nil:
			converted.Get = &GetResult{KV: OptionalKeyValue(result.KV, form)}
		case op.Delete != nil:
			converted.Delete = &DeleteResult{Deleted: result.Count, Prev: PrevKeyValue(result.KV, form)}
		case op.Range != nil:
			converted.Range = &RangeResult{KVs: []KeyValue{}, Count: max(result.Count, uint64(len(result.KVs))), More: result.More}
			for _, kv := range result.KVs {
				converted.Range.KVs = append(converted.Range.KVs, NewKeyValue(kv, !op.Range.KeysOnly, form))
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
