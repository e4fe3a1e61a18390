package backup

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// withCluster runs a test against a single node, in virtual time.
func withCluster(t *testing.T, test func(*testing.T, *cli.App, *client.Client)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		cluster := sim.Start(t, sim.Config{Nodes: 1, Shards: 1})
		defer cluster.Close()
		cluster.WaitReady(time.Minute, cluster.Names()...)

		app := new(cli.App)
		app.Stdout, app.Stderr = bufio.NewWriter(io.Discard), io.Discard
		test(t, app, cluster.Connect("app", client.Config{}))
	})
}

// TestImportSkipsLiveState: an import never turns the cluster into a standby, changes the compacted revision of an etcd
// keyspace, or gives a znode to a former session.
func TestImportSkipsLiveState(t *testing.T) {
	ephemeral := strings.Repeat(`\u0000`, 47) + `\u0001` + strings.Repeat(`\u0000`, 5)
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		for _, test := range []struct {
			key, text  string
			withLeased bool
			want       error
		}{
			{"kvd/mirror", "{}", false, client.ErrNotFound},
			{"{zookeeper/default}amirror", "{}", true, client.ErrNotFound},
			{"{etcd/default/1}afloor", "1", false, client.ErrNotFound},
			{"{etcd/default/1}alease/chosen/1", "1", true, client.ErrNotFound},
			{"{etcd/default/1}kafloor", "1", false, nil},
			{"{user}amirror", "{}", false, nil},
			{"{zookeeper/default}n/leader", ephemeral, false, client.ErrNotFound},
			{"{zookeeper/default}n/leader", ephemeral, true, nil},
		} {
			input := fmt.Sprintf(`{"key":%q,"text":"%s"}`+"\n", test.key, test.text)
			file, err := keyfile.Open("-", strings.NewReader(input), keyfile.Options{})
			if err != nil {
				t.Fatal(err)
			}
			if err := importFile(t.Context(), app, c, "-", file, &importFlags{withLeased: test.withLeased, internal: true}); err != nil {
				t.Fatal(err)
			}
			if _, err := c.Get(t.Context(), test.key); !errors.Is(err, test.want) {
				t.Errorf("%s: got %v, want %v", test.key, err, test.want)
			}
		}
	})
}
