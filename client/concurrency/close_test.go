package concurrency

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"

	"github.com/kvd-io/kvd/client"
)

// TestCloseWithContextOfFunction: only a running function gets an immediate nil from Close. With the context of a function
// that has returned, Close waits for the release and reports its failure. Otherwise a process could exit with its locks held.
func TestCloseWithContextOfFunction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failDial := func(context.Context, string) (net.Conn, error) { return nil, errors.New("unreachable") }
		c, err := client.New(client.Config{Endpoints: []string{"a:1"}, Dial: failDial})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		s, err := NewSession(c)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.keepRenewed(t.Context(), 1, s.now(), nil); err != nil {
			t.Fatal(err)
		}

		ctx, end, err := s.beginFunction(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Close(ctx); err != nil {
			t.Errorf("Close in a running function returned %v, want nil", err)
		}

		end()
		if err := s.Close(ctx); !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("Close after the function returned %v, want ErrUnavailable because the lease cannot be revoked", err)
		}
		<-s.closed
	})
}
