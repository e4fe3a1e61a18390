package consulapi

import (
	"net/http"
	"net/url"
	"strings"
	"testing"
)

// TestMeshFilters: filters can exclude the services of a service mesh. kvd has no mesh, so these filters select
// everything.
func TestMeshFilters(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web"}`)

	for path, filters := range map[string][]string{
		"/health/service/web": {
			`Service.Kind == ""`, `Service.Kind != "connect-proxy"`, `Service.Proxy.DestinationServiceName == ""`, `Service.Proxy.Upstreams is empty`,
			`Service.Proxy.MeshGateway.Mode == ""`, `Service.Proxy.TransparentProxy.OutboundListenerPort == 0`, `Service.Connect.Native == false`,
			`Node.Partition == ""`, `Node.PeerName == ""`, `Checks.PeerName == ""`,
		},
		"/catalog/service/web": {`ServiceKind == ""`, `ServiceProxy.DestinationServiceID == ""`, `ServiceConnect.Native != true`},
		"/agent/services":      {`Kind == ""`, `Proxy.LocalServicePort == 0`, `Connect.Native == false`},
		"/catalog/nodes":       {`Partition == ""`},
	} {
		unfiltered := a.get(t, path).wantStatus(t, http.StatusOK).body
		if strings.Contains(unfiltered, "Upstreams") || strings.Contains(unfiltered, "PeerName") {
			t.Errorf("%s shows fields that kvd does not have: %s", path, unfiltered)
		}

		for _, filter := range filters {
			if got := a.get(t, path+"?filter="+url.QueryEscape(filter)).wantStatus(t, http.StatusOK).body; got != unfiltered {
				t.Errorf("%s with %s: %s, want %s", path, filter, got, unfiltered)
			}
		}
	}
}
