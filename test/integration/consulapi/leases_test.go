package consulapi

import (
	"net/http"
	"testing"
)

// TestRejectedSession: a session that cannot be created leaves no lease behind. Without a TTL, the lease would exist for
// years.
func TestRejectedSession(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.fillQuota(t)
	a.call(t, http.MethodPut, "/session/create", "").wantStatus(t, http.StatusInsufficientStorage)
	if leases, err := a.kvdClient(t).Leases(t.Context()); err != nil || len(leases) > 0 {
		t.Errorf("the leases are %+v, %v", leases, err)
	}
}
