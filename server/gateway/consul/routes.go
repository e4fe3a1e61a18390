package consul

import (
	"net/http"
	"strings"
)

// route is a method on a path of the API. If the path ends with "/", a name follows, which becomes call.pathSuffix. serve
// returns the value to send as JSON. If that is nil, it has sent the response itself, or the response is empty.
type route struct {
	method, path string
	serve        func(c *call) (any, error)
}

// publicPaths has the paths that need no login, as in Consul, because load balancers use them to check a node. Their
// handlers have no call.client.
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
	{http.MethodPut, "agent/maintenance", (*call).maintainMachine},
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

// findRoutes returns the routes of a path, one for each method, and the name at the end of the path. It gets the path
// as it was sent, because a key may contain "//" or "..". Only slashes at the start of a key are dropped, as by
// Consul's own client: applications join "/v1/kv/" and "/config/app".
func findRoutes(path string) (found []*route, name string, err error) {
	path = "/" + strings.TrimLeft(path, "/") // some applications configure an address that ends with a slash
	relative, ok := strings.CutPrefix(path, apiPath)
	if path == "/" {
		relative = ""
	} else if !ok {
		return nil, "", notFound("this port serves only the Consul API under /v1/: the dashboard is on the node's HTTP port")
	}

	for i := range routes {
		r := &routes[i]
		// Without a name, the slash before it may be missing, too: /v1/kv?recurse lists all keys.
		matches := relative == r.path || (strings.HasSuffix(r.path, "/") && strings.HasPrefix(relative+"/", r.path))
		switch {
		case !matches || (len(found) > 0 && len(r.path) < len(found[0].path)):
		case len(found) > 0 && len(r.path) == len(found[0].path):
			found = append(found, r)
		default:
			found = []*route{r} // a longer path is more specific
		}
	}

	if len(found) > 0 {
		name = relative[min(len(found[0].path), len(relative)):]
		if found[0].path == "kv/" {
			name = strings.TrimLeft(name, "/")
		}
		return found, name, nil
	}

	for _, n := range unsupportedPaths {
		if strings.HasPrefix(relative, n.path) {
			return nil, "", notFound("kvd does not serve %s: %s", path, n.text)
		}
	}
	return nil, "", notFound("Invalid URL path: kvd does not serve %s", path)
}

// routeForMethod returns the route for a method; nil: the path does not support it. allowed is the value for the Allow
// header.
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
