// Package fixedslots lets tests of cross-shard contention keep the planner from gathering their slots on one shard. Unlike
// a paused plan, this leaves all other moves running.
package fixedslots

import "context"

type contextKey struct{}

// NewContext returns a context that makes server.Open start a node which reports no contention, if fixed is set. A field in
// server.Config would be released API.
func NewContext(ctx context.Context, fixed bool) context.Context {
	return context.WithValue(ctx, contextKey{}, fixed)
}

// FromContext reports whether a context keeps slots from being gathered.
func FromContext(ctx context.Context) bool {
	fixed, _ := ctx.Value(contextKey{}).(bool)
	return fixed
}
