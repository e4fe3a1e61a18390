package client_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestHTTPFencedWriteIfExists: a fenced write with If-Match: * never reports an existing key as missing, even if responses
// are lost.
func TestHTTPFencedWriteIfExists(t *testing.T) {
	runWithHTTPAPI(t, 1, func(t *testing.T, api httpAPI, cl *client.Client) {
		grant, err := cl.AcquireLock(t.Context(), "door", client.LockRequest{TTL: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Put(t.Context(), "key", []byte("1")); err != nil {
			t.Fatal(err)
		}

		path := fmt.Sprintf("/v1/keys/key?fence=door=%d", grant.Token)
		for _, step := range []struct {
			method     string
			lost, want int
		}{
			{http.MethodPut, 0, http.StatusOK},
			{http.MethodPut, 1000, http.StatusServiceUnavailable},
			{http.MethodDelete, 1000, http.StatusServiceUnavailable},
			{http.MethodDelete, 0, http.StatusOK},
			{http.MethodPut, 0, http.StatusPreconditionFailed},
		} {
			if w := api.call(t, step.lost, step.method, path, bodyOf(step.method), "If-Match", "*"); w.Code != step.want {
				t.Errorf("%s, %d of 1000 responses lost: got %d %s, want %d", step.method, step.lost, w.Code, w.Body, step.want)
			}
		}
	})
}
