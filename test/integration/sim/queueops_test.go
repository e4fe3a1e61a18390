package sim

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/proto/queue"
)

func enqueueJob(t *testing.T, q *concurrency.Queue, value string, opts ...concurrency.PushOption) (pushID string) {
	t.Helper()
	pushID, err := q.Enqueue(t.Context(), []byte(value), opts...)
	noError(t, err)
	return pushID
}

func wantCancel(t *testing.T, q *concurrency.Queue, id string, want error) {
	t.Helper()
	if err := q.Cancel(t.Context(), id); !errors.Is(err, want) {
		t.Fatalf("cancel of %q: got %v, want %v", id, err, want)
	}
}

// fillAllStates returns a queue with n messages in each state, whose values are the state and a number.
func fillAllStates(t *testing.T, s *concurrency.Session, name string, n int) (q *concurrency.Queue, pushIDs map[string]string) {
	t.Helper()
	q = s.Queue(name, concurrency.MaxAttempts(1), concurrency.Visibility(time.Hour))
	pushIDs = make(map[string]string)
	for _, state := range []string{"dead", "taken", "delayed", "waiting"} {
		for i := range n {
			value := fmt.Sprint(state, i)
			pushIDs[value] = enqueueJob(t, q, value, concurrency.PushDelay(map[string]time.Duration{"delayed": time.Hour}[state]))
			switch state {
			case "dead":
				noError(t, q.Nack(t.Context(), popJob(t, q, value).ID))
			case "taken":
				popJob(t, q, value)
			}
		}
	}
	return q, pushIDs
}

// storeBacklog writes waiting messages with the sequence numbers 1,000 and up.
func storeBacklog(t *testing.T, cl *client.Client, name string, revision uint64, n int) {
	t.Helper()
	var txn client.Txn
	for i := range uint64(n) {
		key := queue.PrefixOf(name).Key(queue.Waiting, queue.Position(0, revision, 1000+i))
		txn.Then = append(txn.Then, client.OpPut(key, queue.Encode(0, nil), client.AllowReserved()))
	}
	_, err := cl.Txn(t.Context(), txn)
	noError(t, err)
}

// storeAllStates returns a queue with one message in each state. Its name may be one to which only earlier releases could push.
func storeAllStates(t *testing.T, s *concurrency.Session, name string) *concurrency.Queue {
	t.Helper()
	fillAllStates(t, s, "staging", 1)
	renameQueue(t, s.Client(), "staging", name)
	return s.Queue(name)
}

// renameQueue moves the keys of a queue to the prefix of another.
func renameQueue(t *testing.T, cl *client.Client, from, to string) {
	t.Helper()
	prefix := concurrency.QueuePrefix(from)
	for kv, err := range cl.Range(t.Context(), client.Prefix(prefix)) {
		noError(t, err)
		expiry := client.WithLease(kv.Lease)
		if kv.Expiry != nil && !kv.Expiry.Leased {
			expiry = client.WithTTL(kv.Expiry.TTL)
		}
		key := concurrency.QueuePrefix(to) + kv.Key[len(prefix):]
		noError(t, errorOf(cl.Put(t.Context(), key, kv.Value, expiry, client.AllowReserved())))
		noError(t, errorOf(cl.Delete(t.Context(), kv.Key)))
	}
}

// TestQueueOpsList: the pages of each state have each of its messages once, and none of a queue whose keys lie in between.
func TestQueueOpsList(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		q, _ := fillAllStates(t, s, "jobs", 4)
		storeAllStates(t, s, "{jobs}/p/8")
		for _, state := range []concurrency.MessageState{"waiting", "delayed", "taken", "dead"} {
			first, err := q.List(t.Context(), state, 2, "" /* token */)
			noError(t, err)
			last, err := q.List(t.Context(), state, 2, first.NextToken)
			noError(t, err)
			if last.NextToken != "" {
				t.Errorf("%s: the last page has the token %q", state, last.NextToken)
			}

			var got []string
			for _, m := range append(first.Messages, last.Messages...) {
				got = append(got, string(m.Value))
				if isDueLater := time.Until(m.Due).Round(time.Minute) == time.Hour; isDueLater != (state == "delayed") {
					t.Errorf("%s has the due time %v", m.Value, m.Due)
				}
			}
			if state == "taken" {
				slices.Sort(got)
			}
			if want := fmt.Sprintf("[%s0 %[1]s1 %[1]s2 %[1]s3]", state); fmt.Sprint(got) != want {
				t.Errorf("got %v, want %s", got, want)
			}
			if _, err := q.List(t.Context(), state, 2, "nonsense"); !errors.Is(err, client.ErrInvalid) {
				t.Errorf("%s: got %v for an invalid token, want ErrInvalid", state, err)
			}
		}
	})
}

// TestQueueOpsCancel: the ID of a push cancels exactly its message, wherever that has moved, unless a consumer has it.
func TestQueueOpsCancel(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		ctx, cl := t.Context(), s.Client()
		q, pushIDs := fillAllStates(t, s, "jobs", 2)
		for _, value := range []string{"waiting0", "delayed0", "dead0"} {
			wantCancel(t, q, pushIDs[value], nil)
			wantCancel(t, q, pushIDs[value], concurrency.ErrNoMessage)
		}
		wantCancel(t, q, pushIDs["taken0"], concurrency.ErrInFlight)
		wantCancel(t, q, "", client.ErrInvalid)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1, Delayed: 1, Taken: 2, Dead: 1})
		popJob(t, q, "waiting1")

		// The ID survives a nack, the dead letters and a lost consumer.
		q = s.Queue("retried", concurrency.MaxAttempts(2), concurrency.Visibility(time.Second))
		id := enqueueJob(t, q, "job")
		noError(t, q.Nack(ctx, popJob(t, q, "job").ID))
		noError(t, q.Nack(ctx, popJob(t, q, "job").ID))
		dead, err := q.Dead(ctx, 1)
		noError(t, err)
		_, err = q.RetryDead(ctx, dead[0].ID)
		noError(t, err)
		popJob(t, q, "job")
		time.Sleep(3 * time.Second)
		wantCancel(t, q, id, nil)
		wantQueueDepth(t, q, concurrency.Depth{})

		// The messages of early releases can share an ID.
		storeBacklog(t, cl, "retried", 1 /* revision */, 1)
		storeBacklog(t, cl, "retried", 2 /* revision */, 1)
		position := queue.Position(0, 2, 1000)
		wantCancel(t, q, queue.PushID(position), client.ErrInvalid)
		wantCancel(t, q, position, nil)
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 1})
	})
}

// TestQueueOpsPurge: a purge deletes several batches, all states and the timers of delays, but nothing of another queue.
func TestQueueOpsPurge(t *testing.T) {
	withQueueConfig(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		cl := s.Client()
		q, _ := fillAllStates(t, s, "jobs", 1)
		nested := storeAllStates(t, s, "{jobs}/p/8")
		storeBacklog(t, cl, "jobs", 1 /* revision */, 4500)

		if n, err := q.Purge(t.Context()); n != 4504 || err != nil {
			t.Errorf("purged %d messages with the error %v, want 4504", n, err)
		}
		wantQueueDepth(t, q, concurrency.Depth{})
		wantQueueDepth(t, nested, concurrency.Depth{Waiting: 1, Delayed: 1, Taken: 1, Dead: 1})
		_, timers := concurrency.DelayKeys("jobs")
		if keys, err := listKeys(t.Context(), cl, timers); len(keys) > 0 || err != nil {
			t.Errorf("got the timers %q and %v, want none", keys, err)
		}
	})
}

// TestQueueOpsRaces: whenever a consumer acts during a cancel, exactly one of them gets the message, and none escapes a purge.
func TestQueueOpsRaces(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx, s := t.Context(), openSession(t, cl)
		defer s.Close(ctx)
		q := s.Queue("jobs", concurrency.Visibility(time.Second))
		pop := func() error { _, err := q.TryPop(ctx); return err }
		purge := func() error { _, err := q.Purge(ctx); return err }

		for lag := time.Duration(0); lag < 20*time.Millisecond; lag += 1500 * time.Microsecond {
			race := func(operator, consumer func() error) (operatorErr, consumerErr error) {
				var operating sync.WaitGroup
				operating.Go(func() { operatorErr = operator() })
				time.Sleep(lag)
				consumerErr = consumer()
				operating.Wait()
				return operatorErr, consumerErr
			}
			raceWithCancel := func(id string, consumer func() error) {
				cancelErr, consumerErr := race(func() error { return q.Cancel(ctx, id) }, consumer)
				var want error
				if consumerErr == nil {
					want = concurrency.ErrInFlight
				}
				if !errors.Is(cancelErr, want) {
					t.Fatalf("after %v, the consumer got %v and the cancel got %v, want %v", lag, consumerErr, cancelErr, want)
				}
				noError(t, purge())
			}

			raceWithCancel(enqueueJob(t, q, "waiting"), pop)

			id := enqueueJob(t, q, "expired")
			m := popJob(t, q, "expired")
			time.Sleep(2 * time.Second)
			raceWithCancel(id, func() error { return q.Renew(ctx, m.ID) })

			id = enqueueJob(t, q, "returned")
			m = popJob(t, q, "returned")
			lateCancel := func() error { time.Sleep(5 * time.Millisecond); return q.Cancel(ctx, id) }
			err, _ := race(lateCancel, func() error { return q.Nack(ctx, m.ID) })
			if err != nil && !errors.Is(err, concurrency.ErrInFlight) {
				t.Fatalf("with a nack after %v, the cancel got %v", lag, err)
			}

			enqueueJob(t, q, "purged")
			err, _ = race(purge, pop)
			noError(t, err)
			wantQueueDepth(t, q, concurrency.Depth{})
		}
	})
}

// TestQueueOpsOverHTTP: pages continue, errors have their statuses, and a retry repeats the result but not the effect.
func TestQueueOpsOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		s := openSession(t, cl)
		defer s.Close(t.Context())
		q, pushIDs := fillAllStates(t, s, "jobs", 2)
		send := func(key, line string, status int) keyedResponse {
			t.Helper()
			return keyedRequest{key: key, line: line}.want(t, c, "n1", status)
		}

		token := send("", "GET queues/jobs/delayed?limit=1", http.StatusOK).field("next_token")
		if last := send("", "GET queues/jobs/delayed?limit=1&token="+token, http.StatusOK); token == "" || last.field("next_token") != "" {
			t.Errorf("got the token %q and then %v, want two pages", token, last)
		}
		send("", "GET queues/jobs/taken?token="+token, http.StatusBadRequest)
		send("", "POST queues/jobs/purge?priority=1", http.StatusBadRequest)
		send("", "POST queues/jobs/"+pushIDs["taken0"]+"/cancel", http.StatusConflict)

		cancel := "POST queues/jobs/" + enqueueJob(t, q, "job") + "/cancel"
		send("cancel", cancel, http.StatusOK)
		send("cancel", cancel, http.StatusOK)
		send("another", cancel, http.StatusNotFound)

		for range 2 {
			if got := send("purge", "POST queues/jobs/purge", http.StatusOK).field("purged"); got != "8" {
				t.Errorf("purged %s messages, want 8", got)
			}
			enqueueJob(t, q, "later")
		}
		wantQueueDepth(t, q, concurrency.Depth{Waiting: 2})
	})
}

// tokenWithGrants creates a user who has the view role and some permissions.
func tokenWithGrants(t *testing.T, admin *client.Client, name string, grants ...client.Permission) string {
	t.Helper()
	_, err := admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: name, RawPrefixes: true, Grant: grants})
	noError(t, err)
	change := client.UserChange{Name: name, Create: true, AddRoles: []string{"view", name}, Token: new(client.NewToken)}
	user, err := admin.Admin().UpdateUser(t.Context(), change)
	noError(t, err)
	return user.Token
}

// TestQueueOpsPermissions: a producer can do none of the operations, a reader only those that read, and a worker all.
func TestQueueOpsPermissions(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		s := openSession(t, admin)
		defer s.Close(t.Context())
		_, pushIDs := fillAllStates(t, s, "jobs", 1)
		prefix := concurrency.QueuePrefix("jobs")
		writes, reads := concurrency.PushKeys("jobs")

		for _, role := range []struct {
			name        string
			grants      []client.Permission
			read, write int
		}{
			{"producer", []client.Permission{{Kind: "create", Prefix: writes}, {Kind: "read", Prefix: reads}}, http.StatusForbidden, http.StatusForbidden},
			{"inspector", []client.Permission{{Kind: "read", Prefix: prefix}}, http.StatusOK, http.StatusForbidden},
			{"worker", []client.Permission{{Kind: "read", Prefix: prefix}, {Kind: "write", Prefix: prefix}}, http.StatusOK, http.StatusOK},
		} {
			token := tokenWithGrants(t, admin, role.name, role.grants...)
			for _, path := range []string{"", "/waiting", "/delayed", "/taken", "/dead"} {
				keyedRequest{token: token, line: "GET queues/jobs" + path}.want(t, c, "n1", role.read)
			}
			for _, path := range []string{pushIDs["waiting0"] + "/cancel", "purge"} {
				keyedRequest{token: token, key: path, line: "POST queues/jobs/" + path}.want(t, c, "n1", role.write)
			}
		}
	})
}
