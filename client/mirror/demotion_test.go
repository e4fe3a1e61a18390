package mirror

import (
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/level"
)

// A source below level.Switchover cannot tell who closed it, so an abort sends no request if it was read-only before.
func TestAbortBelowSwitchoverLevel(t *testing.T) {
	source, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(t.TempDir(), "none.sock")}})
	if err != nil {
		t.Fatal(err)
	}
	source.Close() // every request fails

	for _, wasReadOnly := range []bool{false, true} {
		before := client.Identity{Mode: client.AccessOn, ReadOnly: wasReadOnly}
		d := &demotion{source: source, before: before, level: level.Succession}
		if sent := d.abort(t.Context()) != nil; sent == wasReadOnly {
			t.Errorf("read-only before: %t; got a request to reopen the source: %t", wasReadOnly, sent)
		}
	}
}
