package backup

import (
	"bufio"
	"bytes"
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

// putExpiringKeys writes a key of each kind. It returns the deadline of "ttl" and "granted", and the last revision.
func putExpiringKeys(t *testing.T, c *client.Client) (deadline time.Time, revision uint64) {
	t.Helper()
	ctx, written, granted := t.Context(), must[client.PutResult](t), must[uint64](t)
	deadline = time.Now().Add(2 * time.Hour)
	written(c.Put(ctx, "plain", nil))
	written(c.Put(ctx, "ttl", nil, client.WithTTL(2*time.Hour)))
	written(c.Put(ctx, "granted", nil, client.WithLease(granted(c.Grant(ctx, 2*time.Hour)))))
	written(c.Put(ctx, "session", nil, client.WithLease(granted(c.Grant(ctx, time.Minute)))))
	lease := granted(c.Grant(ctx, time.Hour))
	written(c.Put(ctx, fmt.Sprintf("lock/%x", lease), nil, client.WithLease(lease)))
	return deadline, written(c.Put(ctx, "expired", nil, client.WithTTL(10*time.Second))).Revision
}

// wantCopiedKeys checks the copies of the keys of putExpiringKeys under a prefix.
func wantCopiedKeys(t *testing.T, c *client.Client, prefix string, deadline time.Time) {
	t.Helper()
	if kv, err := c.Get(t.Context(), prefix+"plain"); err != nil || kv.Expiry != nil {
		t.Errorf("%splain has the TTL %+v (%v), want none", prefix, kv.Expiry, err)
	}
	for key, deadline := range map[string]time.Time{"ttl": deadline, "granted": deadline, "session": deadline.Add(time.Minute - 2*time.Hour)} {
		kv, err := c.Get(t.Context(), prefix+key)
		if err != nil || kv.Expiry == nil || kv.Expiry.At.Before(deadline) || kv.Expiry.At.After(deadline.Add(time.Second)) {
			t.Errorf("%s has the TTL %+v (%v), want it to expire at %v", prefix+key, kv.Expiry, err, deadline)
		}
	}
	wantNoKeys(t, c, prefix+"expired")
	wantNoKeys(t, c, prefix+"lock/")
}

func wantNoKeys(t *testing.T, c *client.Client, prefix string) {
	t.Helper()
	for kv, err := range c.Range(t.Context(), client.Prefix(prefix)) {
		t.Errorf("got the key %q (%v), want none under %s", kv.Key, err, prefix)
	}
}

// captureOutput runs a command, and returns what it has printed.
func captureOutput(t *testing.T, app *cli.App, run func() error) (stdout, stderr string) {
	t.Helper()
	var out, errOut bytes.Buffer
	app.Stdout, app.Stderr = bufio.NewWriter(&out), &errOut
	if err := errors.Join(run(), app.Stdout.Flush()); err != nil {
		t.Fatal(err)
	}
	return out.String(), errOut.String()
}

// TTLs keep running in an export of either format, and both commands report what they skip. --with-leased removes all TTLs.
func TestExportKeepsTTLs(t *testing.T) {
	for _, format := range []string{keyfile.JSONLines, keyfile.CSV} {
		withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
			ctx := t.Context()
			deadline, _ := putExpiringKeys(t, c)
			exported, notice := captureOutput(t, app, func() error { return export(ctx, app, c, "-", &exportFlags{format: format}) })
			if !strings.Contains(notice, "skipped 1 key ") {
				t.Errorf("the %s export printed %q, want 1 skipped key", format, notice)
			}

			time.Sleep(20 * time.Second)
			importWith := func(f importFlags) string {
				file := must[*keyfile.File](t)(keyfile.Open("-", strings.NewReader(exported), keyfile.Options{}))
				summary, _ := captureOutput(t, app, func() error { return importFile(ctx, app, c, "-", file, &f) })
				return summary
			}
			if summary := importWith(importFlags{into: "copy/"}); !strings.Contains(summary, "wrote 4 keys; skipped 1 key ") {
				t.Errorf("the %s import printed %q, want 4 keys and 1 skipped", format, summary)
			}
			wantCopiedKeys(t, c, "copy/", deadline)

			importWith(importFlags{into: "permanent/", withLeased: true})
			if kv, err := c.Get(ctx, "permanent/expired"); err != nil || kv.Lease != 0 {
				t.Errorf("got %+v and %v with --with-leased, want a permanent key", kv, err)
			}
		})
	}
}

// A CSV file has a column for TTLs only if it needs one.
func TestCSVExportWithoutTTLs(t *testing.T) {
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		must[client.PutResult](t)(c.Put(t.Context(), "a", []byte("1")))
		got, _ := captureOutput(t, app, func() error { return export(t.Context(), app, c, "-", &exportFlags{format: keyfile.CSV}) })
		if want := "key,value,base64\na,1,\n"; got != want {
			t.Errorf("exported %q, want %q", got, want)
		}
	})
}

// A restore from the history brings back deleted keys with their TTLs, and undoes the removal of a TTL.
func TestUndeleteKeepsTTLs(t *testing.T) {
	withCluster(t, func(t *testing.T, app *cli.App, c *client.Client) {
		ctx := t.Context()
		deadline, revision := putExpiringKeys(t, c)
		restore := func(want string) {
			t.Helper()
			summary, _ := captureOutput(t, app, func() error {
				return restorePrefix(ctx, app, c, &prefixFlags{overwrite: true}, revision, "", historicKeys(ctx, c, "", revision))
			})
			if !strings.Contains(summary, want) {
				t.Errorf("got %q, want %q", summary, want)
			}
			wantCopiedKeys(t, c, "", deadline)
		}

		for _, key := range []string{"plain", "ttl", "granted", "session", "expired"} {
			if _, err := c.Delete(ctx, key); err != nil {
				t.Fatal(err)
			}
		}
		must[client.DeleteResult](t)(c.DeletePrefix(ctx, "lock/"))
		time.Sleep(20 * time.Second)
		restore("added 4 keys, changed 0 and deleted 0; 0 unchanged; skipped 2 keys")
		restore("added 0 keys, changed 0 and deleted 0; 4 unchanged")

		must[client.PutResult](t)(c.RemoveTTL(ctx, "ttl"))
		restore("added 0 keys, changed 1 ")

		// As a permanent key, it would hold the lock forever.
		captureOutput(t, app, func() error {
			flags := &prefixFlags{prefix: "lock/", withLeased: true}
			return restorePrefix(ctx, app, c, flags, revision, "", historicKeys(ctx, c, "lock/", revision))
		})
		wantNoKeys(t, c, "lock/")
	})
}

// An export fails rather than omit a key whose lease it cannot read.
func TestExportNeedsLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		cluster := sim.Start(t, sim.Config{Nodes: 1, Shards: 1})
		defer cluster.Close()
		cluster.WaitReady(time.Minute, cluster.Names()...)
		root := cluster.EnableAccessControl(ctx)
		lease := must[uint64](t)(root.Grant(ctx, time.Hour))
		must[client.PutResult](t)(root.Put(ctx, "coupon", nil, client.WithLease(lease)))
		must[client.AccessChanged](t)(root.Admin().UpdateRole(ctx,
			client.RoleChange{Name: "reader", RawPrefixes: true, Grant: []client.Permission{{Kind: "read"}}}))
		user := must[client.AccessChanged](t)(root.Admin().UpdateUser(ctx,
			client.UserChange{Name: "reader", Create: true, AddRoles: []string{"reader"}, Token: new(client.NewToken)}))
		reader := cluster.Connect("reader", client.Config{Token: user.Token})

		app := new(cli.App)
		app.Stdout, app.Stderr = bufio.NewWriter(io.Discard), io.Discard
		for wantAdvice, test := range map[string]struct {
			client *client.Client
			stale  bool
		}{"omit --stale": {root, true}, "backup role": {reader, false}} {
			flags := &exportFlags{ReadFlags: cli.ReadFlags{Stale: test.stale}, format: keyfile.JSONLines}
			if err := export(ctx, app, test.client, "-", flags); !strings.Contains(fmt.Sprint(err), wantAdvice) {
				t.Errorf("got %v, want an error with %q", err, wantAdvice)
			}

			flags.withLeased = true
			if out, _ := captureOutput(t, app, func() error { return export(ctx, app, test.client, "-", flags) }); !strings.Contains(out, "coupon") {
				t.Errorf("exported %q with --with-leased, want the key", out)
			}
		}
		time.Sleep(time.Minute) // the client cleans up the denied history hold in the background
	})
}
