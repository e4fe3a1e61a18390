package client

import (
	"bytes"
	"cmp"
	"fmt"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/reserved"
	"github.com/kvd-io/kvd/proto/slot"
)

// span is the key interval [start, end).
type span struct {
	start   []byte
	end     []byte // empty means no upper bound
	slot    uint16
	oneSlot bool // all keys of the span are in slot
	// scope is set if the interval that the caller has selected may contain reserved keys, and is not inside a reserved prefix. It
	// carries over to any part of that interval.
	scope kvdpb.Scope
	// tagPrefix is the selected prefix, if the scope would exclude the keys that it is aimed at.
	tagPrefix string
}

func (s span) empty() bool {
	return len(s.end) > 0 && bytes.Compare(s.start, s.end) >= 0
}

// selects reports whether a key lies in the interval, and in its scope.
func (s span) selects(key string) bool {
	isSkipped := s.scope == kvdpb.Scope_SCOPE_USER_KEYS && reserved.Is([]byte(key))
	return s.contains(key) && !isSkipped
}

// contains reports whether a key lies in the interval.
func (s span) contains(key string) bool {
	beforeEnd := len(s.end) == 0 || key < string(s.end)
	return key >= string(s.start) && beforeEnd
}

// covers reports whether a non-empty span lies in the interval.
func (s span) covers(other span) bool {
	endsWithin := len(s.end) == 0 || (len(other.end) > 0 && bytes.Compare(other.end, s.end) <= 0)
	return endsWithin && s.contains(string(other.start))
}

// isKey reports whether the interval is a single valid key.
func (s span) isKey() bool {
	validKey := len(s.start) > 0 && len(s.start) <= MaxKeySize
	return validKey && bytes.Equal(s.end, keyAfter(s.start))
}

// span returns the interval that the options select.
func (o *rangeOptions) span() span {
	s := span{start: []byte(o.prefix), end: slot.EndOfPrefix([]byte(o.prefix))}
	if from := []byte(o.from); bytes.Compare(from, s.start) > 0 {
		s.start = from
	}
	to := []byte(o.to)
	beforePrefixEnd := len(s.end) == 0 || bytes.Compare(to, s.end) < 0
	if len(to) > 0 && beforePrefixEnd {
		s.end = to
	}

	if !s.empty() {
		s.slot, s.oneSlot = slot.OfKeyOrRange(s.start, s.end)
	}
	if o.scope == kvdpb.Scope_SCOPE_USER_KEYS || reserved.Hidden(s.start, s.end) {
		s.scope = cmp.Or(o.scope, kvdpb.Scope_SCOPE_USER_KEYS)
	}
	if s.scope == kvdpb.Scope_SCOPE_USER_KEYS && reserved.IsTagPrefix(o.prefix) {
		s.tagPrefix = o.prefix
	}
	return s
}

// anchorSlot returns the slot that records the outcome of a transaction with only this range.
func (s span) anchorSlot() uint16 {
	return slot.OfRanges(func(yield func(start, end []byte) bool) { yield(s.start, s.end) })
}

// keyAfter returns the first key after key.
func keyAfter(key []byte) []byte { return append(bytes.Clone(key), 0) }

func checkSpan(s span) error {
	switch {
	case len(s.start) > MaxKeySize+1: // a bound may be the longest key with one more byte
		return tooLargeError(ErrKeyTooLarge, len(s.start), MaxKeySize)
	case len(s.end) > MaxKeySize+1:
		return tooLargeError(ErrKeyTooLarge, len(s.end), MaxKeySize)
	case s.tagPrefix != "":
		return &explainedError{Kind: ErrInvalid, Message: fmt.Sprintf("the prefix %q would omit the reserved keys under it: "+
			"append a slash, or include them with --internal in kvctl or IncludeReserved in Go", abbreviate(s.tagPrefix))}
	}
	return nil
}

// keySpan returns the span of one key.
func keySpan(key []byte) span {
	return span{
		start:   key,
		end:     keyAfter(key),
		slot:    slot.Of(key),
		oneSlot: true,
	}
}

// selectedSpan returns the span that the options select.
func selectedSpan(keys []SelectOption) (span, error) {
	var o rangeOptions
	for _, k := range keys {
		k.applyRange(&o)
	}
	return o.txnSpan()
}

// txnSpan returns the span of an operation in a transaction.
func (o *rangeOptions) txnSpan() (span, error) {
	sp := o.span()
	if sp.empty() { // nodes treat an interval as empty if it ends where it starts
		sp.end = sp.start
	}
	return sp, checkSpan(sp)
}
