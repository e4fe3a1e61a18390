package kvdpb

import "github.com/kvd-io/kvd/proto/queue"

// IsPlainPush reports whether a transaction does nothing but put unplaced messages into one queue. Only such a transaction may set
// Push below feature level 9.
func (x *TxnRequest) IsPlainPush() bool {
	if len(x.Then) == 0 || len(x.Compares)+len(x.Otherwise)+len(x.Fences) > 0 {
		return false
	}

	first, _ := queue.Unplaced(string(x.Then[0].GetPut().GetKey()))
	for _, op := range x.Then {
		prefix, ok := queue.Unplaced(string(op.GetPut().GetKey()))
		if !ok || prefix != first || op.GetPut().HasOptions() {
			return false
		}
	}
	return true
}

// HasOptions reports whether a put of a transaction has more than a key and a value.
func (x *PutOp) HasOptions() bool {
	return x.Lease != 0 || x.TtlMs != 0 || x.Add != nil || x.Prev || x.KeepTtl
}
