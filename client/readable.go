package client

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"slices"
)

// Readable reads those parts of a range that the user may read, whereas nodes deny the whole range if any part is off limits.
// Each part has its own snapshot. A Prefix without any readable part still fails with ErrDenied.
//
// Experimental: intended for kvctl and the dashboard. It may change or be removed in any release.
type Readable struct {
	client *Client
	spans  []span // sorted and disjoint
	// granted is spans, without the keys that are readable only because permissions are not enforced yet.
	granted []span
}

// Readable looks up the keys that the user may currently read. Errors: ErrUnavailable, ErrClosed.
func (in Internal) Readable(ctx context.Context) (*Readable, error) {
	me, err := in.client.Admin().WhoAmI(ctx)
	// An invalid token is harmless while authentication is disabled.
	if err != nil && !errors.Is(err, ErrUnauthenticated) {
		return nil, err
	}

	granted := readableSpans(me.Rights)
	if me.Mode == AccessOff {
		granted = []span{{}}
	}

	spans := granted
	needsLogin := me.User == "anonymous" && len(spans) == 0
	if me.Mode != AccessOn || needsLogin {
		spans = []span{{}} // the nodes decide
	}
	return &Readable{client: in.client, spans: spans, granted: granted}, nil
}

func readableSpans(permissions []Permission) []span {
	var granted []span
	for _, p := range permissions {
		switch {
		case p.Kind == "admin", p.Kind == "backup":
			return []span{{}}
		case p.Kind == "read" && p.Exact:
			granted = append(granted, keySpan([]byte(p.Prefix)))
		case p.Kind == "read":
			granted = append(granted, prefixSpan(p.Prefix))
		}
	}
	slices.SortFunc(granted, func(a, b span) int { return bytes.Compare(a.start, b.start) })

	// Two grants are either nested or disjoint.
	var spans []span
	for _, s := range granted {
		last := len(spans) - 1
		switch {
		case last < 0 || !spans[last].contains(string(s.start)):
			spans = append(spans, s)
		case s.covers(spans[last]):
			spans[last] = s
		}
	}
	return spans
}

func prefixSpan(prefix string) span { return (&rangeOptions{prefix: prefix}).span() }

// Covers reports whether the user may read all keys with a prefix.
func (r *Readable) Covers(prefix string) bool {
	keys := prefixSpan(prefix)
	return slices.ContainsFunc(r.spans, func(s span) bool { return s.covers(keys) })
}

// IsGranted is like Covers, but false if such a read would count as a denial in observe mode.
func (r *Readable) IsGranted(prefix string) bool { return (&Readable{spans: r.granted}).Covers(prefix) }

// Overlaps reports whether the user may read any key with a prefix.
func (r *Readable) Overlaps(prefix string) bool {
	keys := prefixSpan(prefix)
	return slices.ContainsFunc(r.spans, func(s span) bool { return s.covers(keys) || keys.covers(s) })
}

// parts returns the readable intervals of a range, in the order in which it is read.
func (r *Readable) parts(opts ...RangeOption) (parts []span) {
	o := applyRangeOptions(opts)
	whole := o.span()
	if !r.Overlaps(o.prefix) {
		return []span{whole} // the node's denial names the missing permission
	}

	for _, s := range r.spans {
		if bytes.Compare(whole.start, s.start) > 0 {
			s.start = whole.start
		}
		endsEarlier := len(whole.end) > 0 && bytes.Compare(whole.end, s.end) < 0
		if endsEarlier || len(s.end) == 0 {
			s.end = whole.end
		}
		if !s.empty() {
			parts = append(parts, span{start: s.start, end: s.end, scope: whole.scope})
		}
	}
	if o.reverse {
		slices.Reverse(parts)
	}
	return parts
}

func withBounds(opts []RangeOption, s span) []RangeOption {
	return append(slices.Clip(opts), From(string(s.start)), To(string(s.end)), withScope(s.scope))
}

// Range is like Client.Range. Info describes the last part that was read.
func (r *Readable) Range(ctx context.Context, opts ...RangeOption) iter.Seq2[KeyValue, error] {
	limit := applyRangeOptions(opts).limit
	return func(yield func(KeyValue, error) bool) {
		keys := 0
		for _, part := range r.parts(opts...) {
			for kv, err := range r.client.Range(ctx, withBounds(opts, part)...) {
				keys++
				if !yield(kv, err) || err != nil || keys == limit {
					return
				}
			}
		}
	}
}

// FirstKey returns the first key that Range would return, or "" if there is none.
func (r *Readable) FirstKey(ctx context.Context, opts ...RangeOption) (string, error) {
	for kv, err := range r.Range(ctx, append(slices.Clip(opts), Limit(1), KeysOnly())...) {
		return kv.Key, err
	}
	return "", nil
}

// Count returns the number of keys that Range would return.
func (r *Readable) Count(ctx context.Context, opts ...RangeOption) (count uint64, err error) {
	for _, part := range r.parts(opts...) {
		res, err := r.client.Count(ctx, withBounds(opts, part)...)
		if err != nil {
			return 0, err
		}
		count += res.Count
	}
	return count, nil
}

// List is like Client.List, but includes the reserved keys. It includes a directory if that contains a readable key.
func (r *Readable) List(ctx context.Context, prefix, after string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		last := after // several parts can be in one directory
		for _, part := range r.parts(Prefix(prefix), IncludeReserved()) {
			for entry, err := range r.client.listWithin(ctx, part, prefix, last) {
				if !yield(entry, err) || err != nil {
					return
				}
				last = entry.Name
			}
		}
	}
}
