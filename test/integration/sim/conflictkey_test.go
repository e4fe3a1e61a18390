package sim

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/queue"
)

// wantConflictOn checks that an error is an ErrConflict that names a key, in Go and in the JSON of the HTTP API and kvctl.
func wantConflictOn(t *testing.T, err error, key string) {
	t.Helper()
	conflict, ok := errors.AsType[*client.ConflictError](err)
	if !ok || conflict.Key != key {
		t.Fatalf("got %v, want a conflict on %q", err, key)
	}
	if !errors.Is(err, client.ErrConflict) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v, want it to match ErrConflict and DeadlineExceeded", err)
	}
	got, want := jsonapi.NewError(err, "internal"), jsonapi.NewKeyValue(client.KeyValue{Key: key}, false, jsonapi.ValueForm{})
	if got.Reason != "conflict" || got.KeyBase64 != want.KeyBase64 || (want.Key != nil && (got.Key == nil || *got.Key != key)) {
		t.Errorf("got the JSON error %+v, want a conflict on %q", got, key)
	}
}

// TestConflictNamesKey: ErrConflict names the key that has changed, whether it was read by itself or in a range, on one shard or
// across shards, and with or without writes. The text of the error keeps text readable, and escapes and shortens other keys.
func TestConflictNamesKey(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 3}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		other := c.Connect("other", client.Config{})
		one, two, long := tagOnShard(m, 1), tagOnShard(m, 2), "x"+strings.Repeat("я", 99)
		for i, test := range []struct {
			keys                   []string
			prefix, changed, shown string
			deletes, onlyReads     bool
		}{
			{keys: []string{one + "a", one + "b", one + "c"}, changed: one + "b", shown: `on key "` + one + `b"`},
			{keys: []string{one + "d", two + "e"}, changed: two + "e", deletes: true},
			{keys: []string{one + "f", two + "g"}, changed: two + "g", onlyReads: true},
			{prefix: one + "list/", changed: one + "list/new"},
			{prefix: "list/", changed: "list/new"},
			{keys: []string{one + "h"}, prefix: "gone/", changed: "gone/old", deletes: true},
			{keys: []string{"i", "%d\xff\n"}, changed: "%d\xff\n", shown: `on key "%d\xff\n"`},
			{keys: []string{"j", long}, changed: long, shown: `on key "x` + strings.Repeat("я", 31) + `..."`},
		} {
			if test.deletes {
				put(t, cl, test.changed, "")
			}
			put(t, cl, fmt.Sprint("unrelated", i), "")

			// The first run takes most of the time, so the deadline passes during the second one.
			runs := 0
			_, err := cl.Transact(timeoutContext(t, time.Second), func(tx *client.Tx) error {
				runs++
				if runs > 1 {
					<-tx.Context().Done()
					return tx.Context().Err()
				}
				for _, key := range test.keys {
					_, _ = tx.Get(key)
				}
				if test.prefix != "" {
					for _, err := range tx.Range(client.Prefix(test.prefix)) {
						noError(t, err)
					}
				}

				change := client.OpPut(test.changed, nil)
				if test.deletes {
					change = client.OpDelete(test.changed)
				}
				_, err := other.Txn(t.Context(), client.Txn{Then: []client.Op{change}})
				noError(t, err)
				time.Sleep(600 * time.Millisecond)
				if test.onlyReads {
					return nil
				}
				return tx.Put(one+"written", nil)
			})
			wantConflictOn(t, err, test.changed)
			if want := test.shown + ": 1 attempt conflicted"; !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want it to contain %s", err, want)
			}
		}
	})
}

// TestConflictNamesJob: a transaction on named jobs that runs out of time names the job that has changed.
func TestConflictNamesJob(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		q := s.Queue("jobs")

		// Another client replaces a job after the first read. The deadline passes after the commit has failed.
		seen := make(map[string]bool)
		loser := c.Connect("loser", client.Config{Trace: func(_ context.Context, trace client.Trace) {
			var err error
			switch {
			case seen[trace.Op]:
			case trace.Op == "get":
				_, err = concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.ReplaceJobOp("hot", nil)}}.Commit(t.Context(), cl)
			case trace.Op == "txn":
				time.Sleep(time.Second)
			}
			noError(t, err)
			seen[trace.Op] = true
		}})
		txn := concurrency.JobTxn{ThenJobs: []concurrency.JobOp{q.CancelJobOp("cold"), q.ReplaceJobOp("hot", nil)}}
		_, err := txn.Commit(timeoutContext(t, 400*time.Millisecond), loser)
		wantConflictOn(t, err, queue.PrefixOf("jobs").LocationKey("hot"))
		if !strings.Contains(err.Error(), `the job "hot"`) {
			t.Errorf("got %v, want the name of the job", err)
		}
	})
}

// TestFindConflictOverHTTP: the HTTP API names the key that fails a comparison, but only to a user who may read it.
func TestFindConflictOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		before := put(t, cl, "same", "")
		put(t, cl, "list/\xff", "")
		put(t, cl, "old", "")
		put(t, cl, "new", "")
		same := fmt.Sprintf(`{"key":"same","mod_revision":%d}`, before)
		list := fmt.Sprintf(`{"prefix":"list/","none_newer":%d}`, before)
		for compares, want := range map[string]string{
			same: `{}`,
			same + `,{"key":"old","version":0},{"key":"new","version":0}`: `{"key":"new"}`,
			same + `,{"key":"missing","op":">","create_revision":0}`:      `{"key":"missing"}`,
			same + "," + list: `{"key_base64":"bGlzdC//"}`,
			`{"job":{"queue":"jobs","name":"j","state":"pending"}}`: `{"key":"` + queue.PrefixOf("jobs").LocationKey("j") + `","job":"j"}`,
		} {
			resp := keyedRequest{line: `POST conflicts {"if":[` + compares + `]}`}.want(t, c, "n1", http.StatusOK)
			if got := strings.TrimSpace(resp.body); got != want {
				t.Errorf("%s: got %s, want %s", compares, got, want)
			}
		}

		admin := c.EnableAccessControl(t.Context())
		user, err := admin.Admin().UpdateUser(t.Context(), client.UserChange{Name: "ops", Create: true, AddRoles: []string{"operate"}, Token: new(client.NewToken)})
		noError(t, err)
		keyedRequest{token: user.Token, line: `POST conflicts {"if":[` + list + `]}`}.want(t, c, "n1", http.StatusForbidden)
	})
}

// TestSlowTransactSaysSo: a transaction whose function outlasts the timeout says so. It matches ErrConflict only if an earlier
// attempt has conflicted, and the function's own error stays unchanged.
func TestSlowTransactSaysSo(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		for _, conflicts := range []int{0, 1} {
			runs := 0
			_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
				_, _ = tx.Get("k")
				runs++
				if runs <= conflicts {
					put(t, cl, "k", "")
				} else {
					time.Sleep(11 * time.Second)
				}
				return tx.Put("k", nil)
			})
			if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, client.ErrConflict) != (conflicts > 0) {
				t.Fatalf("%d conflicts: got %v, want DeadlineExceeded, and ErrConflict only after a conflict", conflicts, err)
			}
			if text := err.Error(); !strings.Contains(text, "too slow: its function ran for 11") || !strings.Contains(text, "the timeout is 10s") {
				t.Errorf("%d conflicts: got %v, want the duration of the function and the timeout", conflicts, err)
			}
		}

		_, err := cl.Transact(t.Context(), func(tx *client.Tx) error {
			<-tx.Context().Done()
			return tx.Context().Err()
		})
		if err != context.DeadlineExceeded { //nolint:errorlint // the error must not be wrapped
			t.Errorf("got %v, want the error of the function", err)
		}
	})
}
