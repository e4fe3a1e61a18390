package socket

import "context"

type targetKey struct{}

// WithTarget tells a dialer which node an address stands for. Several nodes may advertise the same address.
func WithTarget(ctx context.Context, node string) context.Context {
	return context.WithValue(ctx, targetKey{}, node)
}

// Target returns the node that was passed to WithTarget, or "".
func Target(ctx context.Context) string {
	node, _ := ctx.Value(targetKey{}).(string)
	return node
}
