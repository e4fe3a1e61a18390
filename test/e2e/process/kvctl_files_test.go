package process

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestImportFromConsul: Consul's clients can read keys that were imported from "consul kv export", with their flags.
func TestImportFromConsul(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Shards: 2, Consul: true})
	k := newKvctl(t, c.Endpoints()...)
	const exported = `[{"key":"app/a","flags":3304740253564472344,"value":"MQ=="},{"key":"app/b","flags":0,"value":"Mg=="}]`
	runImport := func(args ...string) kvctlResult {
		return k.runWithStdin(t, strings.NewReader(exported), append([]string{"import", "-"}, args...)...)
	}
	runImport("--into", "{consul/dc1}k").wantStatus(t, statusOK, "")

	callConsul := func(method, path string, response any) {
		t.Helper()
		req, err := http.NewRequestWithContext(t.Context(), method, "http://"+c.Node(0).ConsulAddr+"/v1/"+path, nil)
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if err := json.NewDecoder(resp.Body).Decode(response); err != nil {
			t.Fatal(err)
		}
	}

	// With --overwrite, a second import replaces the flags, and does not release the lock of a key.
	var session struct{ ID string }
	var done bool
	callConsul(http.MethodPut, "session/create", &session)
	callConsul(http.MethodPut, "kv/app/a?acquire="+session.ID, &done)
	if !done {
		t.Error("the key is not locked")
	}
	callConsul(http.MethodPut, "kv/app/b?flags=7", &done)
	runImport("--into", "{consul/dc1}k").wantStatus(t, statusConditionFailed, "2 keys")
	runImport("--into", "{consul/dc1}k", "--overwrite").wantStatus(t, statusOK, "")
	runImport("--into", "{consul/dc1}k").wantStatus(t, statusOK, "")

	var got []struct {
		Key, Value, Session string
		Flags, LockIndex    uint64
	}
	callConsul(http.MethodGet, "kv/?recurse", &got)
	if len(got) != 2 || got[0].Key != "app/a" || got[0].Value != "MQ==" || got[0].Flags != 3304740253564472344 || got[1].Flags != 0 {
		t.Errorf("the Consul API returns %+v", got)
	}
	if got[0].Session != session.ID || got[0].LockIndex != 1 {
		t.Errorf("after the import, %+v is no longer locked by %s", got[0], session.ID)
	}

	if got := runImport("--into", "{consul/dc1}k", "--create-only"); !strings.Contains(got.stdout, "kept 2 existing keys") {
		t.Errorf("with --create-only: %+v", got)
	}
	runImport().wantStatus(t, statusFailed, "nothing was written", "has Consul flags")
}
