package consul

import (
	"net/http"
	"strings"
)

// route maps a method and a path of the API to a handler.
type route struct {
	method string
	// If path ends with "/", a name follows it, which becomes call.pathSuffix.
	path string
	// serve returns the value to send as JSON, or nil if the response is empty or already sent.
	serve func(c *call) (any, error)
}

// publicPaths require no authentication, as in Consul, because load balancers use them as health checks. Their handlers
// must not use call.client.
var publicPaths = map[string]bool{"": true, "status/leader": true, "status/peers": true}

// routes are the supported paths.
var routes = []route{
	{http.MethodGet, "", (*call).serveRoot},

	{http.MethodGet, "kv/", (*call).getKeys},
	{http.MethodPut, "kv/", (*call).putKey},
	{http.MethodDelete, "kv/", (*call).deleteKeys},
	{http.MethodPut, "txn", (*call).txn},

	{http.MethodPut, "session/create", (*call).createSession},
	{http.MethodPut, "session/destroy/", (*call).destroySession},
	{http.MethodPut, "session/renew/", (*call).renewSession},
	{http.MethodGet, "session/info/", (*call).showSession},
	{http.MethodGet, "session/node/", (*call).listSessions},
	{http.MethodGet, "session/list", (*call).listSessions},

	{http.MethodGet, "status/leader", (*call).showLeader},
	{http.MethodGet, "status/peers", (*call).showPeers},
	{http.MethodGet, "agent/self", (*call).showSelf},
	{http.MethodGet, "agent/members", (*call).listMembers},

	{http.MethodPut, "agent/service/register", (*call).registerService},
	{http.MethodPut, "agent/service/deregister/", (*call).deregisterService},
	{http.MethodPut, "agent/service/maintenance/", (*call).maintainService},
	{http.MethodGet, "agent/service/", (*call).showService},
	{http.MethodGet, "agent/services", (*call).listOwnServices},
	{http.MethodGet, "agent/health/service/id/", (*call).showHealthByID},
	{http.MethodGet, "agent/health/service/name/", (*call).showHealthByName},
	{http.MethodPut, "agent/maintenance", (*call).maintainNode},
	{http.MethodPut, "agent/check/register", (*call).registerCheck},
	{http.MethodPut, "agent/check/deregister/", (*call).deregisterCheck},
	{http.MethodPut, "agent/check/pass/", (*call).passCheck},
	{http.MethodPut, "agent/check/warn/", (*call).warnCheck},
	{http.MethodPut, "agent/check/fail/", (*call).failCheck},
	{http.MethodPut, "agent/check/update/", (*call).updateCheck},
	{http.MethodGet, "agent/checks", (*call).listOwnChecks},

	{http.MethodPut, "catalog/register", (*call).registerInCatalog},
	{http.MethodPut, "catalog/deregister", (*call).deregisterFromCatalog},
	{http.MethodGet, "catalog/datacenters", (*call).listDatacenters},
	{http.MethodGet, "catalog/services", (*call).listServices},
	{http.MethodGet, "catalog/service/", (*call).listService},
	{http.MethodGet, "catalog/nodes", (*call).listNodes},
	{http.MethodGet, "catalog/node/", (*call).showNode},
	{http.MethodGet, "catalog/node-services/", (*call).showNodeServices},

	{http.MethodGet, "health/service/", (*call).showHealth},
	{http.MethodGet, "health/checks/", (*call).listChecks},
	{http.MethodGet, "health/node/", (*call).listNodeChecks},
	{http.MethodGet, "health/state/", (*call).listState},
}

// unsupportedPaths are the parts of Consul's API that kvd does not have, each with the explanation that callers receive.
var unsupportedPaths = []struct{ path, text string }{
	{"acl/", "manage users and permissions with 'kvctl user' and 'kvctl role'"},
	{"snapshot", "'kvctl backup' makes backups"},
	{"event/", "user events are not supported; watch a key instead"},
	{"query", "prepared queries are not supported"},
	{"coordinate/", "network coordinates are not supported"},
	{"connect/", "the service mesh is not supported"},
	{"agent/connect/", "the service mesh is not supported"},
	{"config", "the service mesh is not supported"},
	{"discovery-chain/", "the service mesh is not supported"},
	{"peering", "the service mesh is not supported"},
	{"namespace", "namespaces are not supported"},
	{"partition", "admin partitions are not supported"},
	{"operator/", "inspect the cluster with 'kvctl status' and 'kvctl node'"},
}

const apiPath = "/v1/"

// findRoutes returns the routes for a path, one per method, and the name at the end of the path. The path must not be
// cleaned, because a key may contain "//" or "..". Like Consul's client, findRoutes drops only a key's leading slashes,
// because applications join "/v1/kv/" and "/config/app".
func findRoutes(path string) (found []*route, name string, err error) {
	// Some applications configure an address that ends with a slash.
	path = "/" + strings.TrimLeft(path, "/")
	relative, ok := strings.CutPrefix(path, apiPath)
	if path == "/" {
		relative = ""
	} else if !ok {
		return nil, "", notFound("this port serves only the Consul API under /v1/: the dashboard is on the node's HTTP port")
	}

	for i := range routes {
		r := &routes[i]
		// Without a name, the slash before it may be missing, too: /v1/kv?recurse lists all keys.
		matchesPrefix := strings.HasSuffix(r.path, "/") && strings.HasPrefix(relative+"/", r.path)
		if relative != r.path && !matchesPrefix {
			continue
		}

		// The longest matching path wins.
		switch {
		case len(found) == 0 || len(r.path) > len(found[0].path):
			found = []*route{r}
		case len(r.path) == len(found[0].path):
			found = append(found, r)
		}
	}

	if len(found) > 0 {
		prefixLen := min(len(found[0].path), len(relative))
		name = relative[prefixLen:]
		if found[0].path == "kv/" {
			name = strings.TrimLeft(name, "/")
		}
		return found, name, nil
	}

	for _, unsupported := range unsupportedPaths {
		if strings.HasPrefix(relative, unsupported.path) {
			return nil, "", notFound("kvd does not serve %s: %s", path, unsupported.text)
		}
	}
	return nil, "", notFound("Invalid URL path: kvd does not serve %s", path)
}

// routeForMethod returns the route for a method, or nil if the path does not support it. allowed is the value for the
// Allow header.
func routeForMethod(found []*route, method string) (chosen *route, allowed string) {
	if method == http.MethodHead {
		method = http.MethodGet
	}
	methods := []string{http.MethodOptions}
	for _, r := range found {
		methods = append(methods, r.method)
		if r.method == method {
			chosen = r
		}
	}
	return chosen, strings.Join(methods, ", ")
}
