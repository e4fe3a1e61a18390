package consulapi

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// txnResponse is the response to a transaction.
type txnResponse struct {
	Results []struct {
		KV      entry
		Node    struct{ Node, Address string }
		Service struct {
			ID, Service string
			Port        int
			ModifyIndex uint64
		}
		Check struct {
			CheckID, Status, Type    string
			CreateIndex, ModifyIndex uint64
		}
	}
	Errors []struct {
		OpIndex int
		What    string
	}
}

func (a *agent) txn(t *testing.T, status int, operations ...string) txnResponse {
	t.Helper()
	got := a.call(t, http.MethodPut, "/txn", "["+strings.Join(operations, ",")+"]").wantStatus(t, status)
	got.StatusCode = http.StatusOK
	return decode[txnResponse](t, got)
}

// TestTxnCatalog: transactions can register and delete catalog nodes, services and checks, as consul-esm and Terraform do.
func TestTxnCatalog(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	created := a.txn(t, http.StatusOK,
		`{"KV":{"Verb":"set","Key":"db1","Value":"MQ=="}}`,
		`{"Node":{"Verb":"set","Node":{"Node":"db1","Address":"10.1.1.1"}}}`,
		`{"Service":{"Verb":"set","Node":"db1","Service":{"ID":"db","Service":"db","Port":5432}}}`,
		`{"Check":{"Verb":"set","Check":{"Node":"db1","CheckID":"up","Status":"passing","ServiceID":"db","Definition":{"TCP":"10.1.1.1:5432"}}}}`)
	r := created.Results
	if len(r) != 4 || r[1].Node.Address != "10.1.1.1" || r[2].Service.Port != 5432 || r[3].Check.Type != "tcp" || r[3].Check.ModifyIndex == 0 {
		t.Fatalf("%+v", created)
	}
	a.get(t, "/health/service/db?passing").wantStatus(t, http.StatusOK, `"10.1.1.1"`, `"up"`)

	const checkOperation = `{"Check":{"Verb":%q,"Check":{"Node":"db1","CheckID":"up","Status":"critical","ServiceID":"db","ModifyIndex":%d}}}`
	updated := a.txn(t, http.StatusOK, fmt.Sprintf(checkOperation, "cas", created.Results[3].Check.ModifyIndex)).Results[0].Check
	if updated.CreateIndex != created.Results[3].Check.CreateIndex || updated.ModifyIndex <= created.Results[3].Check.ModifyIndex || updated.Status != "critical" {
		t.Errorf("after a change: %+v, before it: %+v", updated, created.Results[3].Check)
	}

	read := a.txn(t, http.StatusOK, `{"Node":{"Verb":"get","Node":{"Node":"db1"}}}`,
		`{"Service":{"Verb":"get","Node":"db1","Service":{"ID":"db"}}}`, fmt.Sprintf(checkOperation, "get", 0))
	if r := read.Results; len(r) != 3 || r[0].Node.Node != "db1" || r[1].Service.Service != "db" || r[2].Check != updated {
		t.Errorf("%+v", read)
	}

	a.txn(t, http.StatusOK, fmt.Sprintf(checkOperation, "delete-cas", updated.ModifyIndex),
		`{"Service":{"Verb":"delete","Node":"db1","Service":{"ID":"db"}}}`, fmt.Sprintf(checkOperation, "delete", 0))
	a.get(t, "/catalog/node/db1").wantStatus(t, http.StatusOK, `"Services":{}`)
	a.txn(t, http.StatusOK, `{"Service":{"Verb":"set","Node":"db1","Service":{"Service":"web"}}}`, `{"Node":{"Verb":"delete","Node":{"Node":"db1"}}}`)
	if got := a.get(t, "/catalog/node/db1"); got.body != "null\n" {
		t.Errorf("a deleted node is %s", got.body)
	}
	a.get(t, "/catalog/service/web").wantStatus(t, http.StatusOK, "[]")
}

// TestTxnFields: a transaction accepts all fields that Consul's client sends, and rejects others.
func TestTxnFields(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	const (
		tenancy  = `"Namespace":"default","Partition":"default","PeerName":"",`
		index    = `"CreateIndex":0,"ModifyIndex":0`
		locality = `"Locality":{"Region":"eu","Zone":"a"}`
	)
	operations := []string{
		`{"KV":{"Verb":"set","Key":"a","Value":"MQ==","Flags":0,"Index":0,"Session":"","Namespace":"default","Partition":"default"},` +
			`"Node":null,"Service":null,"Check":null}`,
		`{"KV":null,"Node":{"Verb":"set","Node":{"ID":"","Node":"db1","Address":"10.1.1.1","Datacenter":"dc1","TaggedAddresses":null,"Meta":null,` +
			tenancy + locality + `,` + index + `}}}`,
		`{"Service":{"Verb":"set","Node":"db1","Service":{"ID":"db","Service":"db","Tags":null,"Meta":null,"Port":5432,"Ports":null,"Address":"","SocketPath":"",
			"TaggedAddresses":{"lan":{"Address":"10.1.1.1","Port":5432}},"Weights":{"Passing":1,"Warning":1},` +
			`"EnableTagOverride":false,"ContentHash":"","Proxy":{},"Connect":{},"Datacenter":"dc1",` + tenancy + locality + `,` + index + `}}}`,
		`{"Check":{"Verb":"set","Check":{"Node":"db1","CheckID":"up","Name":"","Status":"passing","Notes":"","Output":"",` +
			`"ServiceID":"db","ServiceName":"","ServiceTags":null,"Type":"","ExposedPort":0,
			"Definition":{"Interval":"10s","Timeout":"0s","DeregisterCriticalServiceAfter":"0s","TCP":"10.1.1.1:5432"},` + tenancy + index + `}}}`,
	}

	r := a.txn(t, http.StatusOK, operations...).Results
	if len(r) != 4 || r[0].KV.Key != "a" || r[1].Node.Address != "10.1.1.1" || r[2].Service.Port != 5432 || r[3].Check.Type != "tcp" {
		t.Errorf("%+v", r)
	}

	for i, name := range []string{"Flags", "Address", "Port", "Status"} {
		misspelt := strings.Replace(operations[i], `"`+name+`"`, `"Un`+name+`"`, 1)
		a.call(t, http.MethodPut, "/txn", "["+misspelt+"]").wantStatus(t, http.StatusBadRequest, `Request decode failed: json: unknown field "Un`+name+`"`)
	}
	a.call(t, http.MethodPut, "/txn", `[{"Kv":{"Verb":"get","Key":"a"},"Nod":null}]`).wantStatus(t, http.StatusBadRequest, `unknown field "Nod"`)
}

// TestTxnCatalogRejected: a rejected transaction writes nothing, and returns Consul's error for each rejected operation.
func TestTxnCatalogRejected(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/catalog/register", `{"Node":"db1","Address":"10.1.1.1","Service":{"Service":"db"},"Check":{"Name":"up"}}`)

	operations := []string{`{"KV":{"Verb":"set","Key":"a"}}`}
	texts := []string{""}
	for _, c := range []struct{ operation, text string }{
		{`{"Node":{"Verb":"get","Node":{"Node":"db2"}}}`, `node "db2" doesn't exist`},
		{`{"Node":{"Verb":"cas","Node":{"Node":"db1","ModifyIndex":1}}}`, `failed to set node "db1", index is stale`},
		{`{"Node":{"Verb":"delete-cas","Node":{"Node":"db2"}}}`, `failed to delete node "db2", index is stale`},
		{`{"Node":{"Verb":"set","Node":{}}}`, `Must provide node`},
		{`{"Node":{"Verb":"jump"}}`, `unknown node operation: jump`},
		{`{"Service":{"Verb":"get","Node":"db1","Service":{"ID":"no"}}}`, `service "no" on node "db1" doesn't exist`},
		{`{"Service":{"Verb":"cas","Node":"db1","Service":{"Service":"db"}}}`, `failed to set service "db" on node "db1", index is stale`},
		{`{"Service":{"Verb":"delete-cas","Node":"db1","Service":{"ID":"db","ModifyIndex":1}}}`, `failed to delete service "db" on node "db1", index is stale`},
		{`{"Service":{"Verb":"set","Node":"db2","Service":{"Service":"db"}}}`, `Missing node registration`},
		{`{"Service":{"Verb":"set","Node":"db1","Service":{"Port":1}}}`, `Missing service name`},
		{`{"Service":{"Verb":"jump"}}`, `unknown service operation: jump`},
		{`{"Check":{"Verb":"get","Check":{"Node":"db1","CheckID":"no"}}}`, `check "no" on node "db1" doesn't exist`},
		{`{"Check":{"Verb":"cas","Check":{"Node":"db1","CheckID":"up"}}}`, `failed to set check "up" on node "db1", index is stale`},
		{`{"Check":{"Verb":"delete-cas","Check":{"Node":"db1","CheckID":"up","ModifyIndex":1}}}`, `failed to delete check "up" on node "db1", index is stale`},
		{`{"Check":{"Verb":"set","Check":{"Node":"db1","CheckID":"a","ServiceID":"no"}}}`, `Missing service registration`},
		{`{"Check":{"Verb":"set","Check":{"Node":"db2","CheckID":"a"}}}`, `Missing node registration`},
		{`{"Check":{"Verb":"set","Check":{"Node":"db1","CheckID":"a","Status":"fine"}}}`, `Invalid check status: 'fine'`},
		{`{"Check":{"Verb":"jump"}}`, `unknown check operation: jump`},
		{`{}`, `unknown operation type`},
	} {
		operations, texts = append(operations, c.operation), append(texts, c.text)
	}

	got := a.txn(t, http.StatusConflict, operations...)
	if len(got.Results) != 0 || len(got.Errors) != len(operations)-1 {
		t.Errorf("%+v", got)
	}
	for _, e := range got.Errors {
		if e.What != texts[e.OpIndex] {
			t.Errorf("%s: %q, want %q", operations[e.OpIndex], e.What, texts[e.OpIndex])
		}
	}
	a.get(t, "/kv/a").wantStatus(t, http.StatusNotFound)
}

// TestTxnKeepsHeartbeats: the status of a TTL check comes from its heartbeats, and a transaction cannot change it.
func TestTxnKeepsHeartbeats(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/agent/service/register", `{"Name":"web","Check":{"TTL":"1m"}}`)
	set := fmt.Sprintf(`{"Check":{"Verb":"set","Check":{"Node":%q,"CheckID":"service:web","ServiceID":"web","Status":"passing"}}}`, a.Name())
	if got := a.txn(t, http.StatusOK, set).Results[0].Check.Status; got != "critical" {
		t.Errorf("without a heartbeat, the check is %s", got)
	}
	a.put(t, "/agent/check/pass/service:web", "")
	if got := a.txn(t, http.StatusOK, set).Results[0].Check.Status; got != "passing" {
		t.Errorf("after a heartbeat, the check is %s", got)
	}
}

// TestTxnPermissions: a transaction needs the permissions for all of its operations.
func TestTxnPermissions(t *testing.T) {
	t.Parallel()
	a := startAgent(t)
	a.put(t, "/catalog/register", `{"Node":"db1","Address":"10.1.1.1"}`)
	roles := map[string][]client.Permission{"web": {{Kind: "read", Prefix: "{consul/dc1}s"}, {Kind: "write", Prefix: "{consul/dc1}sweb/"}}}
	a.token = a.enableAccess(t, roles)["web"]
	const web = `{"Service":{"Verb":"set","Node":"db1","Service":{"Service":"web"}}}`
	for _, more := range []string{
		`{"Service":{"Verb":"set","Node":"db1","Service":{"Service":"db"}}}`, `{"Node":{"Verb":"set","Node":{"Node":"db1","Address":"10.1.1.1"}}}`,
		`{"Node":{"Verb":"delete","Node":{"Node":"db1"}}}`, `{"Check":{"Verb":"set","Check":{"Node":"db1","Name":"up"}}}`, `{"KV":{"Verb":"get","Key":"a"}}`,
	} {
		a.call(t, http.MethodPut, "/txn", "["+web+","+more+"]").wantStatus(t, http.StatusForbidden, "Permission denied")
	}
	a.get(t, "/catalog/service/web").wantStatus(t, http.StatusOK, "[]")
	a.txn(t, http.StatusOK, web, `{"Check":{"Verb":"set","Check":{"Node":"db1","Name":"up","ServiceID":"web"}}}`)
}
