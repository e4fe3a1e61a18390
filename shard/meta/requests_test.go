package meta

import (
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// TestAllRequestsHaveHandlers: every kind of request has a handler, and unknown kinds are rejected.
func TestAllRequestsHaveHandlers(t *testing.T) {
	if kinds := new(peerpb.MetaRequest).ProtoReflect().Descriptor().Oneofs().ByName("op").Fields().Len(); len(handlers) != kinds {
		t.Errorf("%d of %d kinds of requests have a response", len(handlers), kinds)
	}
	withFakeCluster(t, 1, func(t *testing.T, c *fakeCluster) {
		reply, err := c.send(new(peerpb.MetaRequest))
		if err != nil || !strings.Contains(reply.Rejection, "node n2 sent a request that the release on node n1 does not support") {
			t.Errorf("a request that is not known: %v, %v", reply, err)
		}
	})
}
