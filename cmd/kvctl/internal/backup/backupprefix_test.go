package backup

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keyfile"
	"github.com/kvd-io/kvd/internal/archive/line"
	"github.com/kvd-io/kvd/proto/queue"
)

// backupOf returns a backup in which the keys with a prefix have the value "old".
func backupOf(prefix string, keys ...string) func(func(*line.KeyVersion, error) bool) {
	return func(yield func(*line.KeyVersion, error) bool) {
		for _, key := range slices.Sorted(slices.Values(keys)) {
			if strings.HasPrefix(key, prefix) && !yield(&line.KeyVersion{Key: key, Value: []byte("old")}, nil) {
				return
			}
		}
	}
}

// takeValues deletes keys, and returns the values of those that existed.
func takeValues(t *testing.T, c *client.Client, keys ...string) map[string]string {
	t.Helper()
	values := make(map[string]string)
	for key, kv := range must[client.GetManyResult](t)(c.GetMany(t.Context(), keys)).KVs {
		values[key] = string(kv.Value)
		must[client.DeleteResult](t)(c.Delete(t.Context(), key))
	}
	return values
}

// Without --overwrite, a restore that would change or delete a key writes nothing at all.
func TestPrefixRestoreOnlyAdds(t *testing.T) {
	type values = map[string]string
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		for _, test := range []struct {
			name    string
			flags   prefixFlags
			newer   string
			wantErr error
			want    values
		}{
			{"newer key", prefixFlags{}, "k/c", nil, values{"k/a": "old", "k/b": "old", "k/c": "new"}},
			{"newer value", prefixFlags{}, "k/b", errNewerKeys, values{"k/b": "new"}},
			{"delete", prefixFlags{withDeletes: true}, "k/c", errNewerKeys, values{"k/c": "new"}},
			{"dry run", prefixFlags{dryRun: true}, "k/b", nil, values{"k/b": "new"}},
			{"missing", prefixFlags{onlyMissing: true}, "k/b", nil, values{"k/a": "old", "k/b": "new"}},
			{"overwrite", prefixFlags{overwrite: true}, "k/b", nil, values{"k/a": "old", "k/b": "old"}},
			{"overwrite and delete", prefixFlags{overwrite: true, withDeletes: true}, "k/c", nil, values{"k/a": "old", "k/b": "old"}},
		} {
			must[client.PutResult](t)(c.Put(t.Context(), test.newer, []byte("new")))
			test.flags.prefix = "k/"
			if err := restorePrefix(t.Context(), app, c, &test.flags, 1, "", backupOf("k/", "k/a", "k/b")); !errors.Is(err, test.wantErr) {
				t.Errorf("%s: got %v, want %v", test.name, err, test.wantErr)
			}
			if got := takeValues(t, c, "k/a", "k/b", "k/c"); !maps.Equal(got, test.want) {
				t.Errorf("%s: got %v, want %v", test.name, got, test.want)
			}
		}
	})
}

// A restore without --overwrite spares keys that are written after either of its passes has read the cluster.
func TestPrefixRestoreSparesConcurrentWrites(t *testing.T) {
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		for racingPass := 1; racingPass <= 2; racingPass++ {
			pass := 0
			backup := func(yield func(*line.KeyVersion, error) bool) {
				pass++
				if pass == racingPass {
					must[client.PutResult](t)(c.Put(t.Context(), "k/b", []byte("new")))
					must[client.PutResult](t)(c.Put(t.Context(), "k/c", []byte("new")))
				}
				backupOf("k/", "k/a", "k/b")(yield)
			}
			summary, _ := captureOutput(t, app, func() error {
				return restorePrefix(t.Context(), app, c, &prefixFlags{prefix: "k/", withDeletes: true}, 1, "", backup)
			})

			want := map[string]string{"k/a": "old", "k/b": "new", "k/c": "new"}
			if got := takeValues(t, c, "k/a", "k/b", "k/c"); !maps.Equal(got, want) {
				t.Errorf("a concurrent write in pass %d was lost: got %v, want %v", racingPass, got, want)
			}
			if !strings.Contains(summary, "added 1 key, changed 0 and deleted 0") || !strings.Contains(summary, "kept 1 modified") {
				t.Errorf("pass %d: got the summary %q, want 1 added and 1 kept key", racingPass, summary)
			}
		}
	})
}

// Restores and imports write and delete reserved keys only if they are aimed at them.
func TestBulkWritesSpareReservedKeys(t *testing.T) {
	message := func(name string) string { return queue.PrefixOf(name).Key(queue.Waiting, queue.Position(0, 1, 1)) }
	job, nested, consulKey := message("shop"), message("{shop}/payroll"), "{consul/dc1}ka"
	all := []string{"queue/plain", nested, job, consulKey}

	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		wantKeys := func(what string, want ...string) {
			t.Helper()
			if got := slices.Sorted(maps.Keys(takeValues(t, c, all...))); !slices.Equal(got, want) {
				t.Errorf("%s left the keys %q, want %q", what, got, want)
			}
		}

		for _, test := range []struct {
			flags prefixFlags
			want  []string
		}{
			{prefixFlags{onlyMissing: true}, all[:1]},
			{prefixFlags{prefix: "q"}, all[:1]},
			{prefixFlags{prefix: "{"}, nil},
			{prefixFlags{prefix: "queue/{shop}/"}, []string{job}},
			{prefixFlags{prefix: "queue/{shop}/payroll/"}, []string{nested}},
			{prefixFlags{prefix: "queue/"}, all[:1]},
			{prefixFlags{prefix: "queue/", internal: true}, all[:3]},
			{prefixFlags{prefix: "{consul/dc1}k"}, []string{consulKey}},
			{prefixFlags{onlyMissing: true, internal: true}, all},
		} {
			captureOutput(t, app, func() error {
				return restorePrefix(t.Context(), app, c, &test.flags, 1, "", backupOf(test.flags.prefix, all...))
			})
			wantKeys(fmt.Sprintf("a restore with %+v", test.flags), test.want...)
		}

		must[client.PutResult](t)(c.Put(t.Context(), job, nil, client.AllowReserved()))
		captureOutput(t, app, func() error {
			return restorePrefix(t.Context(), app, c, &prefixFlags{prefix: "q", withDeletes: true, overwrite: true}, 1, "", backupOf("q"))
		})
		wantKeys("--delete", job)

		importAll := func(f importFlags) error {
			file := must[*keyfile.File](t)(keyfile.Open("-", strings.NewReader("key,value\n"+strings.Join(all, ",v\n")+",v\n"), keyfile.Options{}))
			return importFile(t.Context(), app, c, "-", file, &f)
		}
		if err := importAll(importFlags{}); !errors.Is(err, errReservedKeys) {
			t.Errorf("an import of reserved keys returned %v, want errReservedKeys", err)
		}
		wantKeys("a rejected import")

		importWith := func(f importFlags) string {
			summary, _ := captureOutput(t, app, func() error { return importAll(f) })
			return summary
		}
		if got, want := importWith(importFlags{skipsReserved: true}), "wrote 1 key; skipped 3 reserved keys"; !strings.Contains(got, want) {
			t.Errorf("the import printed %q, want %q", got, want)
		}
		wantKeys("an import", all[0])
		importWith(importFlags{internal: true})
		for prefix, want := range map[string]int{"": 4, "queue/": 1, "q": 1, "queue/{shop}/": 2} {
			flags := &exportFlags{prefix: prefix, format: keyfile.JSONLines, internal: prefix == ""}
			if got, _ := captureOutput(t, app, func() error { return export(t.Context(), app, c, "-", flags) }); strings.Count(got, "\n") != want {
				t.Errorf("exported %q from the prefix %q, want %d keys", got, prefix, want)
			}
		}
		wantKeys("an import with --internal", all...)
	})
}

// A restore of a queue undoes its purge, which also deletes the dead letters in its companion.
func TestRestoreOfQueueIncludesCompanion(t *testing.T) {
	shop, position := queue.PrefixOf("shop"), queue.Position(0, 1, 1)
	want := []string{shop.Companion().Key(queue.Waiting, position), shop.Key(queue.Waiting, position)}
	all := append([]string{queue.PrefixOf("{shop}/payroll").Companion().Key(queue.Waiting, position)}, want...)
	slices.Sort(all)

	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		captureOutput(t, app, func() error {
			return restorePrefix(t.Context(), app, c, &prefixFlags{prefix: string(shop)}, 1, "", backupOf(string(shop), all...))
		})
		if got := slices.Sorted(maps.Keys(takeValues(t, c, all...))); !slices.Equal(got, want) {
			t.Errorf("got the keys %q, want %q", got, want)
		}
	})
}

// A restore fails rather than omit a key that --into turns into a reserved one.
func TestPrefixRestoreIntoReservedKeys(t *testing.T) {
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		for _, test := range []struct {
			name     string
			flags    prefixFlags
			wantErr  error
			wantKeys int
		}{
			{"no flag", prefixFlags{}, errBecomesReserved, 0},
			{"overwrite", prefixFlags{overwrite: true}, errBecomesReserved, 0},
			{"internal", prefixFlags{internal: true}, nil, 2},
		} {
			test.flags.prefix = "k/"
			test.flags.into = "queue/k/"
			err := restorePrefix(t.Context(), app, c, &test.flags, 1, "", backupOf("k/", "k/a", "k/{42}/status"))
			if !errors.Is(err, test.wantErr) {
				t.Errorf("%s: got %v, want %v", test.name, err, test.wantErr)
			}
			if got := takeValues(t, c, "queue/k/a", "queue/k/{42}/status"); len(got) != test.wantKeys {
				t.Errorf("%s: got %v, want %d keys", test.name, got, test.wantKeys)
			}
		}
	})
}
