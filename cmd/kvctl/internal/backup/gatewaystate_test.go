package backup

import (
	"bufio"
	"errors"
	"io"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/internal/jsonapi/internalkeys"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// TestPrefixKeepsGatewayState: restoring a prefix never rewinds a sequence counter or lock index, takes a lock from a live
// session, or turns the cluster into a standby.
func TestPrefixKeepsGatewayState(t *testing.T) {
	const queue, lock = "{zookeeper/default}n/queue", "{consul/dc1}klock"
	const meta = lock + "\x00m"
	counter := func(next byte) string { return string([]byte{3: next, 11: 1}) }
	ephemeral := func(session byte) string { return string([]byte{47: session, 52: 0}) }
	if !internalkeys.IsEphemeral(client.KeyValue{Key: queue, Value: []byte(ephemeral(1))}) {
		t.Fatal("the test's znode is not ephemeral")
	}
	required, _ := internalkeys.ParentCounter(queue + "/item-0000000007")
	if got := internalkeys.Counter(required.Value); got != 8 {
		t.Fatalf("got counter %d after item 7, want 8", got)
	}

	tests := []struct {
		name              string
		flags             prefixFlags
		oldKey, oldValue  string // the backup's contents
		key, before, want string // the cluster's contents; an empty value is a missing key
	}{
		{"lower counter", prefixFlags{prefix: queue}, queue + "\x00c", counter(1), queue + "\x00c", counter(2), counter(2)},
		{"higher counter", prefixFlags{prefix: queue, onlyMissing: true}, queue + "\x00c", counter(3), queue + "\x00c", counter(2), counter(3)},
		{"newer counter", prefixFlags{prefix: queue, withDeletes: true}, queue, "v", queue + "\x00c", counter(2), counter(2)},
		{"deleted parent", prefixFlags{prefix: queue, withDeletes: true}, queue + "2", "v", queue + "\x00c", counter(2), ""},
		{"only children", prefixFlags{prefix: queue + "/"}, queue + "/item-0000000007", "v", queue + "\x00c", counter(2), string(required.Value)},
		{"ephemeral", prefixFlags{prefix: queue}, queue, ephemeral(1), queue, ephemeral(2), ephemeral(2)},
		{"lock holder", prefixFlags{prefix: lock, withDeletes: true}, lock, "v", lock + "\x00h", "session", "session"},
		{"lower lock index", prefixFlags{prefix: lock}, meta, `{"f":7,"l":1,"s":"a"}`, meta, `{"l":3,"s":"b"}`, `{"f":7,"l":3,"s":"b"}`},
		{"higher lock index", prefixFlags{prefix: lock}, meta, `{"l":4}`, meta, `{"l":3}`, `{"l":4}`},
		{"newer lock index", prefixFlags{prefix: lock, withDeletes: true}, lock, "v", meta, `{"f":7,"l":3}`, `{"l":3}`},
		{"newer flags", prefixFlags{prefix: lock, withDeletes: true}, lock, "v", meta, `{"f":7}`, ""},
		{"deleted lock", prefixFlags{prefix: lock, withDeletes: true}, lock + "2", "v", meta, `{"l":3}`, ""},
		{"cursor", prefixFlags{prefix: "{consul/"}, "{consul/dc1}amirror", "v", "{consul/dc1}amirror", "", ""},
		{"compaction", prefixFlags{prefix: "{etcd/"}, "{etcd/a}" + kvdpb.SpaceCompactedKey, "1", "{etcd/a}" + kvdpb.SpaceCompactedKey, "2", "2"},
	}

	synctest.Test(t, func(t *testing.T) {
		cluster := sim.Start(t, sim.Config{Nodes: 1, Shards: 1})
		defer cluster.Close()
		cluster.WaitReady(time.Minute, cluster.Names()...)
		c, ctx := cluster.Connect("app", client.Config{}), t.Context()
		lease, err := c.Grant(ctx, time.Hour)
		if err != nil {
			t.Fatal(err)
		}

		for _, test := range tests {
			opts := []client.PutOption{client.WithLease(lease)}
			if test.key == meta {
				opts = nil
			}
			if test.before != "" {
				if _, err := c.Put(ctx, test.key, []byte(test.before), append(opts, client.AllowReserved())...); err != nil {
					t.Fatal(err)
				}
			}

			backup := func(yield func(*line.KeyVersion, error) bool) {
				yield(&line.KeyVersion{Key: test.oldKey, Value: []byte(test.oldValue)}, nil)
			}
			app := new(cli.App)
			app.Stdout, app.Stderr = bufio.NewWriter(io.Discard), io.Discard
			test.flags.overwrite = !test.flags.onlyMissing
			if err := restorePrefix(ctx, app, c, &test.flags, 1, "", backup); err != nil {
				t.Fatalf("%s: %v", test.name, err)
			}

			got, err := c.Get(ctx, test.key)
			if err != nil && !errors.Is(err, client.ErrNotFound) {
				t.Fatal(err)
			}
			if string(got.Value) != test.want {
				t.Errorf("%s: got %q, want %q", test.name, got.Value, test.want)
			}
		}
	})
}

// TestPrefixRestoresConsulKey: flags are restored together with their value, and a lost lock keeps its lock delay.
func TestPrefixRestoresConsulKey(t *testing.T) {
	const meta, holder, delay = "\x00m", kvdpb.ConsulHolderSuffix, kvdpb.ConsulLockDelaySuffix
	type records map[string]string // by suffix
	missing, deletes := prefixFlags{onlyMissing: true}, prefixFlags{withDeletes: true}
	flagged := records{"": "a", meta: `{"f":7}`}
	tests := []struct {
		name              string
		flags             prefixFlags
		old, before, want records
	}{
		{"newer flags", prefixFlags{}, records{"": "b"}, flagged, records{"": "b", meta: "{}"}},
		{"newer lock", prefixFlags{}, records{"": "b"}, records{"": "a", meta: `{"f":7,"l":3}`}, records{"": "b", meta: `{"l":3}`}},
		{"newer key", prefixFlags{}, nil, flagged, flagged},
		{"kept flags", missing, records{"": "b"}, flagged, flagged},
		{"kept value", missing, flagged, records{"": "b"}, records{"": "b"}},
		{"lost index", missing, records{"": "a", meta: `{"f":7,"l":3}`}, records{"": "b"}, records{"": "b", meta: `{"l":3}`}},
		{"resumed", missing, flagged, records{"": "a"}, flagged},
		{"lost lock", deletes, nil, records{"": "a", delay: "s"}, records{delay: "s"}},
		{"held lock", deletes, nil, records{"": "a", holder: "s", delay: "s"}, nil},
	}

	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		for _, test := range tests {
			key := "{consul/dc1}k" + test.name
			for suffix, value := range test.before {
				var opts []client.PutOption
				if suffix == holder || suffix == delay {
					opts = append(opts, client.WithTTL(time.Hour))
				}
				if _, err := c.Put(t.Context(), key+suffix, []byte(value), append(opts, client.AllowReserved())...); err != nil {
					t.Fatal(err)
				}
			}

			backup := func(yield func(*line.KeyVersion, error) bool) {
				for _, suffix := range []string{"", meta} {
					if value, ok := test.old[suffix]; ok && !yield(&line.KeyVersion{Key: key + suffix, Value: []byte(value)}, nil) {
						return
					}
				}
			}
			test.flags.prefix = key
			test.flags.overwrite = !test.flags.onlyMissing
			if err := restorePrefix(t.Context(), app, c, &test.flags, 1, "", backup); err != nil {
				t.Fatalf("%s: %v", test.name, err)
			}

			got := records{}
			for kv, err := range c.Range(t.Context(), client.Prefix(key)) {
				if err != nil {
					t.Fatal(err)
				}
				got[strings.TrimPrefix(kv.Key, key)] = string(kv.Value)
			}
			if !maps.Equal(got, test.want) {
				t.Errorf("%s: got %q, want %q", test.name, got, test.want)
			}
		}
	})
}
