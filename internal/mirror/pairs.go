package mirror

import (
	"bytes"
	"iter"
	"time"

	"github.com/kvd-io/kvd/client"
)

// Pair holds the desired and actual state of a key. At least one of them is not nil.
type Pair struct {
	Key  string
	Want *client.KeyValue // nil if the key should not exist
	Have *client.KeyValue // nil if the key does not exist
}

// MaxExpirySkew is the largest difference between two readings of one TTL that is put down to latency and rounding.
const MaxExpirySkew = 2 * time.Second

// Destroys reports whether making Have equal to Want would delete or change it. All bulk copies use this comparison, and need a
// flag for such a key. A key also differs if it has gained a lease, or if its TTL was removed or replaced, but not by a renewal.
func (p Pair) Destroys() bool {
	if p.Have == nil || p.Want == nil {
		return p.Have != nil
	}
	gainedLease := p.Have.Lease != 0 && p.Want.Lease == 0
	changedTTL := p.Want.Expiry != nil && p.Have.Lease != p.Want.Lease && !expiresAt(p.Have, p.Want.Expiry.At)
	return !bytes.Equal(p.Want.Value, p.Have.Value) || gainedLease || changedTTL
}

// expiresAt reports whether a key already has a TTL that ends at the given time. A key with a granted lease keeps that.
func expiresAt(kv *client.KeyValue, at time.Time) bool {
	if kv.Expiry == nil {
		return kv.Lease != 0
	}
	return kv.Expiry.At.Sub(at).Abs() <= MaxExpirySkew
}

// PairKeys merge-joins two sequences that are sorted by key. An error from either is yielded and ends the iteration.
func PairKeys(want, have iter.Seq2[client.KeyValue, error]) iter.Seq2[Pair, error] {
	return func(yield func(Pair, error) bool) {
		pull, stop := iter.Pull2(have)
		defer stop()
		current, err, more := pull()
		next := func() { current, err, more = pull() }

		// yieldOnlyHave yields the unmatched keys of have that sort before end, or all of them if unbounded is set. It reports
		// whether to continue.
		yieldOnlyHave := func(end string, unbounded bool) bool {
			for more && err == nil {
				if !unbounded && current.Key >= end {
					break
				}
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
			if !yieldOnlyHave(kv.Key, false /* unbounded */) {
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
		yieldOnlyHave("" /* end */, true /* unbounded */)
	}
}
