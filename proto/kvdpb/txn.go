package kvdpb

import "iter"

// Ranges yields the start and end of each key range in a transaction, first for its compares and then for its operations.
func (x *TxnRequest) Ranges() iter.Seq2[[]byte, []byte] {
	return func(yield func(start, end []byte) bool) {
		for _, c := range x.GetCompares() {
			if u := c.GetUnchanged(); u != nil && !yield(c.Key, u.End) {
				return
			}
		}

		for _, ops := range [][]*TxnOp{x.GetThen(), x.GetOtherwise()} {
			for _, op := range ops {
				if d := op.GetDeleteRange(); d != nil && !yield(d.Start, d.End) {
					return
				}
				if r := op.GetRange(); r != nil && !yield(r.Start, r.End) {
					return
				}
			}
		}
	}
}
