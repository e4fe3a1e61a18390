package client_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestHTTPLockWaitNotWithdrawn: a lock request that stays queued, and so may still be granted, has an unknown outcome.
func TestHTTPLockWaitNotWithdrawn(t *testing.T) {
	runWithHTTPAPI(t, 1, func(t *testing.T, api httpAPI, cl *client.Client) {
		if _, err := cl.AcquireLock(t.Context(), "door", client.LockRequest{TTL: time.Minute}); err != nil {
			t.Fatal(err)
		}

		time.AfterFunc(time.Second, api.proxies.close)
		if w := api.call(t, 0, http.MethodPost, "/v1/locks/door?ttl=1m&wait=2s", ""); w.Code != http.StatusGatewayTimeout {
			t.Errorf("got %d %s, want 504", w.Code, w.Body)
		}
	})
}
