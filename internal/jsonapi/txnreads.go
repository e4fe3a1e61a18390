package jsonapi

import (
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// IsReadOnly reports whether neither branch writes.
func (t *Txn) IsReadOnly() bool {
	writes := func(op Op) bool { return op.Get == nil && op.Range == nil && op.JobState == nil }
	return !slices.ContainsFunc(t.Then, writes) && !slices.ContainsFunc(t.Else, writes)
}

// MaxValues returns how many values the response can have at most.
func (t *Txn) MaxValues() int { return max(maxValues(t.Then), maxValues(t.Else)) }

func maxValues(branch []Op) (values int) {
	for _, op := range branch {
		switch {
		case op.Get != nil, op.Put != nil && op.Put.Prev, op.Delete != nil && op.Delete.Prev:
			values++
		case op.Range != nil && !op.Range.KeysOnly && !op.Range.CountOnly:
			values += int(min(cmp.Or(op.Range.Limit, client.MaxTxnKeys), client.MaxTxnKeys))
		}
	}
	return values
}
