//go:build browser

package browser

import (
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway/consul"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/inmemory"
)

// TestConsulFlags: an edit keeps the flags of a Consul key. A new key does not inherit those of a deleted one, whichever client deleted it.
func TestConsulFlags(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.Start(t, cluster.Options{Nodes: 1, Dir: inmemory.TempDir(t)})
	p := keysPage{tab: startBrowser(t).openTab("http://" + c.Node(0).HTTPAddr + "/ui/#/keys"), client: c.Client()}
	p.awaitText("New key")
	p.eval(`window.confirm = () => true`)

	const key = "{consul/dc1}kcafé"
	wantFlags := func(want uint64) {
		t.Helper()
		res, err := p.client.GetWithInfo(ctx, consul.MetadataKey(key))
		noError(t, err)
		if got := consul.FlagsIn(res.KV.Value); got != want {
			t.Errorf("got the flags %d, want %d", got, want)
		}
	}
	noError(t, consul.SetWithFlags(ctx, p.client, key, []byte("old"), 42))
	p.show(key)
	p.typeInto(".editor textarea", "edited")
	p.click("Save")
	p.awaitText(`Saved key "café".`)
	wantFlags(42)

	p.put(key+"\x00h", "session", client.AllowReserved())
	p.awaitText("version 2")
	p.click("Delete")
	p.awaitText("This key was deleted")
	if left, err := p.client.Count(ctx, client.Prefix(key)); left.Count != 0 || err != nil {
		t.Errorf("got %d records, %v, want none", left.Count, err)
	}

	p.put(consul.MetadataKey(key), `{"f":7}`, client.AllowReserved()) // as 'kvctl del' leaves it
	p.typeInto(".new-key textarea", "new")
	p.click("Create")
	p.awaitText(`Created key "café".`)
	p.wantValue(key, "new")
	wantFlags(0)
}
