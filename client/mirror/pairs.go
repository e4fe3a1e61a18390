package mirror

import (
	"iter"

	"github.com/kvd-io/kvd/client"
)

// Pair compares a key as it should be with the key as it is. At least one of the two exists.
type Pair struct {
	Key  string
	Want *client.KeyValue // nil: the key should not exist
	Have *client.KeyValue // nil: the key does not exist
}

// PairKeys joins two sequences of keys, both in byte order. An error of either ends the iteration, with the last pair.
func PairKeys(want, have iter.Seq2[client.KeyValue, error]) iter.Seq2[Pair, error] {
	return func(yield func(Pair, error) bool) {
		pull, stop := iter.Pull2(have)
		defer stop()
		current, err, more := pull()
		next := func() { current, err, more = pull() }

		// yieldOnlyHave yields the keys before end that are not wanted, or all remaining ones.
		yieldOnlyHave := func(end string, unbounded bool) bool {
			for more && err == nil && (unbounded || current.Key < end) {
				kv := current
				if !yield(Pair{Key: kv.Key, Have: &kv}, nil) {
					return false
				}
				next()
			}
			if err != nil {
				yield(Pair{}, err)
			}
			return err == nil
		}

		for kv, wantErr := range want {
			if wantErr != nil {
				yield(Pair{}, wantErr)
				return
			}
			if !yieldOnlyHave(kv.Key, false) {
				return
			}

			p := Pair{Key: kv.Key, Want: &kv}
			if more && current.Key == kv.Key {
				same := current
				p.Have = &same
				next()
			}
			if !yield(p, nil) {
				return
			}
		}
		yieldOnlyHave("", true)
	}
}
