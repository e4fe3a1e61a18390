package authz

import (
	"context"
	"testing"

	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestOnlySocketCallersBecomeAdmins: the admin socket's interceptor grants nothing to a request from another port.
func TestOnlySocketCallersBecomeAdmins(t *testing.T) {
	auth := newTestRules(kvdpb.AccessState_RIGHTS_ON).auth
	handler := func(ctx context.Context, _ any) (any, error) { return nil, auth.Caller(ctx).RequireAdmin().Err() }

	for _, c := range []struct {
		name string
		ctx  context.Context
		want bool
	}{
		{"admin socket", peer.NewContext(t.Context(), &peer.Peer{AuthInfo: socketPeer{name: "uid 0"}}), true},
		{"client port", callContext(secure.Identity{}), false},
		{"no connection", t.Context(), false},
	} {
		_, err := auth.InterceptSocketCall(c.ctx, nil, nil, handler)
		if got := err == nil; got != c.want {
			t.Errorf("%s: got granted = %t (%v), want %t", c.name, got, err, c.want)
		}
	}
}
