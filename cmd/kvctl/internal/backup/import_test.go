package backup

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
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

// Without a flag, an import replaces no value. A file that would is rejected before the first write, and a stream at its end.
func TestImportOnlyAdds(t *testing.T) {
	type values = map[string]string
	const twice = "a,1\nb,1\na,2\n"
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		for _, test := range []struct {
			name, rows, before string
			flags              importFlags
			wantErr            error
			want               values
		}{
			{"newer value", "a,1\nb,1\n", "new", importFlags{}, errKeysDiffer, values{"a": "new"}},
			{"equal value", "a,1\nb,1\n", "1", importFlags{}, nil, values{"a": "1", "b": "1"}},
			{"permanent key", "a,1,1h\nb,1\n", "1", importFlags{}, errKeysDiffer, values{"a": "1"}},
			{"TTL", "a,1,1h\nb,1\n", "", importFlags{}, nil, values{"a": "1", "b": "1"}},
			{"dry run", "a,1\nb,1\n", "new", importFlags{dryRun: true}, nil, values{"a": "new"}},
			{"create only", "a,1\nb,1\n", "new", importFlags{createOnly: true}, nil, values{"a": "new", "b": "1"}},
			{"overwrite", "a,1\nb,1\n", "new", importFlags{overwrite: true}, nil, values{"a": "1", "b": "1"}},
			{"key twice", twice, "", importFlags{}, nil, values{"a": "2", "b": "1"}},
			{"key twice, interrupted", twice, "1", importFlags{}, nil, values{"a": "2", "b": "1"}},
			{"key twice, newer value", twice, "new", importFlags{}, errKeysDiffer, values{"a": "new"}},
		} {
			data := "key,value,ttl\n" + test.rows
			path := filepath.Join(t.TempDir(), "keys.csv")
			if err := os.WriteFile(path, []byte(data), 0o600); err != nil {
				t.Fatal(err)
			}

			for _, name := range []string{path, "-"} {
				if test.before != "" {
					must[client.PutResult](t)(c.Put(t.Context(), "a", []byte(test.before)))
				}
				for run := range 2 {
					file := must[*keyfile.File](t)(keyfile.Open(name, strings.NewReader(data), keyfile.Options{}))
					if err := importFile(t.Context(), app, c, name, file, &test.flags); !errors.Is(err, test.wantErr) {
						t.Errorf("%s from %s, run %d: got %v, want %v", test.name, name, run, err, test.wantErr)
					}
					time.Sleep(time.Minute)
				}

				want := maps.Clone(test.want)
				if name == "-" && test.wantErr != nil {
					want["b"] = "1"
				}
				if got := takeValues(t, c, "a", "b"); !maps.Equal(got, want) {
					t.Errorf("%s from %s: got %v, want %v", test.name, name, got, want)
				}
			}
		}
	})
}
