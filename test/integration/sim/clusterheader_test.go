package sim

import (
	"net/http"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestClusterHeader: any authenticated user learns the cluster ID over HTTP, and a node executes no request for another cluster.
func TestClusterHeader(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		token := addGatewayUser(t, c.EnableAccessControl(t.Context()), "app").Token
		web := c.HTTPClient("curl")
		web.Transport.(*http.Transport).TLSClientConfig = c.ClientTLS()
		get := func(path, token, clusterID string) (status int, reported string) {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://n1:"+HTTPPort+path, nil)
			noError(t, err)
			req.Header.Set("Authorization", token)
			req.Header.Set("Kvd-Cluster", clusterID)
			resp, err := web.Do(req)
			noError(t, err)
			noError(t, resp.Body.Close())
			return resp.StatusCode, resp.Header.Get("Kvd-Cluster")
		}

		for token, want := range map[string]string{"Bearer " + token: m.ClusterID, "": ""} {
			if _, got := get("/livez", token, ""); got != want {
				t.Errorf("got the cluster ID %q, want %q", got, want)
			}
		}
		for clusterID, want := range map[string]int{m.ClusterID: http.StatusOK, "other": http.StatusMisdirectedRequest} {
			if got, _ := get("/v1/whoami", "Bearer "+token, clusterID); got != want {
				t.Errorf("a request for cluster %s: got status %d, want %d", clusterID, got, want)
			}
		}
	})
}
