package authz

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestBusyStreamEndsWithItsToken: a stream is canceled once when its token expires, even if one of its own requests, such as
// a new watch, notices the expiry before the periodic check does.
func TestBusyStreamEndsWithItsToken(t *testing.T) {
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	g.auth.Reauthorize(t.Context(), g.rules)
	ctx := callContext(secure.Identity{}, "authorization", "Bearer "+g.token)
	ctx = g.auth.WithLogin(ctx)
	cancellations := 0
	done, err := g.auth.AuthorizeWhileOpen(ctx, func(c *Caller) error { return c.RequireLogin().Err() }, func(error) { cancellations++ })
	if err != nil {
		t.Fatal(err)
	}
	defer done()

	g.auth.EndExpiredRequests()
	if cancellations != 0 {
		t.Fatalf("before the expiry: got %d cancellations, want 0", cancellations)
	}

	g.now = g.now.Add(time.Hour)
	g.auth.Caller(ctx)
	g.auth.EndExpiredRequests()
	g.auth.EndExpiredRequests()
	if cancellations != 1 {
		t.Errorf("after the expiry: got %d cancellations, want 1", cancellations)
	}
}
