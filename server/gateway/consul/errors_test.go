package consul

import (
	"net/http"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestUnknownOutcomeIsNotRejected: if the response to a write was lost and the retry was rejected, the write may have been
// executed, so the caller must not get a rejection.
func TestUnknownOutcomeIsNotRejected(t *testing.T) {
	for _, cause := range []error{client.ErrDenied, client.ErrUnauthenticated, client.ErrInvalid, client.ErrQuota} {
		if e := toHTTPError(&client.OutcomeUnknownError{Cause: cause}); e.status != http.StatusInternalServerError {
			t.Errorf("after %v the caller gets %d: %s", cause, e.status, e.text)
		}
	}
}
