package sim

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/proto/level"
)

// These tests check "Many queues" in docs/using/other-languages.md.

const hooksPath = "queue-sets/hooks%2F/"

func responseOf[T any](t *testing.T, c *Cluster, node string, r keyedRequest) (body T) {
	t.Helper()
	noError(t, json.Unmarshal([]byte(r.want(t, c, node, http.StatusOK).body), &body))
	return body
}

// settleLine returns the request that gives all messages one outcome.
func settleLine(action string, messages []jsonapi.Delivery) string {
	jobs := mapItems(messages, func(m jsonapi.Delivery) string {
		return fmt.Sprintf(`{"queue":%q,"id":%q,"outcome":%q}`, m.Queue, m.ID, action)
	})
	return "POST " + hooksPath + `settle {"jobs":[` + strings.Join(jobs, ",") + "]}"
}

// TestQueueSetOverHTTP: one pop takes from all queues of a shard up to their limit, and one request settles those of all shards.
func TestQueueSetOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, m *client.Map) {
		names := slices.Concat(tenantsOn(m, 1, 3), tenantsOn(m, 2, 3), []string{"hooks/\xff"})
		pushEach(t, cl, 3, "", names...)
		pop := keyedRequest{line: "POST " + hooksPath + "pop?count=100&max_in_flight=2"}
		var taken []jsonapi.Delivery
		for range 2 {
			got := responseOf[jsonapi.SetDeliveries](t, c, "n1", pop)
			if want := shardOfQueue(m, jsonapi.ParsePrintableName(got.Messages[0].Queue)); got.Shard != want {
				t.Errorf("got the shard %d, want %d", got.Shard, want)
			}
			taken = append(taken, got.Messages...)
		}
		pop.want(t, c, "n1", http.StatusNoContent)
		keyedRequest{line: "POST queues/hooks%2F%FF/pop?max_in_flight=2&wait=3s"}.want(t, c, "n1", http.StatusNoContent)
		keyedRequest{line: "GET " + hooksPath + "source?max_in_flight=2&wait=3s"}.want(t, c, "n1", http.StatusNoContent)
		keyedRequest{line: "GET " + hooksPath + "source?wait=1ms"}.want(t, c, "n1", http.StatusOK)

		for _, step := range []struct {
			action   string
			messages []jsonapi.Delivery
			missing  []int
		}{
			{"ack", taken[1:2], nil},
			{"renew", taken, []int{1}},
			{"ack", taken, []int{1}},
		} {
			got := responseOf[jsonapi.SetSettled](t, c, "n1", keyedRequest{line: settleLine(step.action, step.messages)})
			if !slices.Equal(got.Missing, step.missing) || len(got.Rejected) > 0 {
				t.Errorf("%s: got %+v, want only the missing %v", step.action, got, step.missing)
			}
		}
		for _, name := range names {
			wantQueueDepth(t, concurrency.NewQueue(cl, name), concurrency.Depth{Waiting: 1})
		}
	})
}

// TestQueueSetRetriesOverHTTP: a retry on another node gets the result of the first attempt, whether or not that has waited or found a job.
func TestQueueSetRetriesOverHTTP(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, use func(*Cluster)) {
		withSettledCluster(t, Config{Nodes: 3, Shards: 2}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
			use(c)
			const pop = "POST " + hooksPath + "pop?count=3&visibility=1h"
			empty := keyedRequest{key: "empty", line: pop + "&wait=2s"}
			empty.want(t, c, "n1", http.StatusNoContent)

			wantRepeated := func(r keyedRequest) jsonapi.SetDeliveries {
				first, retry := responseOf[jsonapi.SetDeliveries](t, c, "n1", r), responseOf[jsonapi.SetDeliveries](t, c, "n2", r)
				if got, want := settleLine("ack", retry.Messages), settleLine("ack", first.Messages); got != want || len(first.Messages) != 3 {
					t.Errorf("%s: the retry got %s, want the three jobs %s", r.line, got, want)
				}
				return first
			}
			time.AfterFunc(20*time.Second, func() { pushEach(t, cl, 2, "", tenantNames(20)...) })
			waited := wantRepeated(keyedRequest{key: "waits", line: pop + "&wait=40s"})
			if waited.WaitedMs < 19_000 || waited.WaitedMs > 20_500 {
				t.Errorf("the pop has waited %d ms, want 20 s", waited.WaitedMs)
			}
			fromSource := keyedRequest{key: "source", line: fmt.Sprint(pop, "&source=", waited.Source.Source)}
			got := wantRepeated(fromSource)
			if got.Shard != waited.Shard {
				t.Errorf("got jobs from shard %d, want %d", got.Shard, waited.Shard)
			}

			keyedRequest{line: settleLine("ack", got.Messages)}.want(t, c, "n3", http.StatusOK)
			fromSource.want(t, c, "n3", http.StatusNoContent)
			empty.want(t, c, "n2", http.StatusNoContent)
		})
	})
}

// TestQueueSetDenialOverHTTP: a settle applies the other outcomes if one queue is denied.
func TestQueueSetDenialOverHTTP(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin, names := c.EnableAccessControl(t.Context()), tenantNames(3)
		var grants []client.Permission
		for _, name := range names[:2] {
			prefix := concurrency.QueuePrefix(name)
			grants = append(grants, client.Permission{Kind: "read", Prefix: prefix}, client.Permission{Kind: "write", Prefix: prefix})
		}
		token := tokenWithGrants(t, admin, "some", grants...)
		pushEach(t, admin, 1, "", names...)
		taken := responseOf[jsonapi.SetDeliveries](t, c, "n1", keyedRequest{token: token, line: "POST " + hooksPath + "pop?count=9"}).Messages
		if len(taken) != 2 {
			t.Fatalf("got %+v, want the jobs of the two queues that the user may consume", taken)
		}

		noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "some", Revoke: grants[:2]})))
		got := responseOf[jsonapi.SetSettled](t, c, "n1", keyedRequest{token: token, line: settleLine("ack", taken)})
		if len(got.Rejected) != 1 || taken[got.Rejected[0].Index].Queue != names[0] || got.Rejected[0].Reason != "denied" {
			t.Errorf("got %+v, want a denial for %s", got, names[0])
		}
		wantQueueDepth(t, concurrency.NewQueue(admin, names[1]), concurrency.Depth{})
		keyedRequest{token: token, line: "GET queue-sets/other/source?wait=1m"}.want(t, c, "n1", http.StatusForbidden)
	})
}

// TestQueueSetErrorsOverHTTP: invalid input and a feature level that is too low get errors that name the cause.
func TestQueueSetErrorsOverHTTP(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, BootstrapLevel: new(uint32(level.QueueSets - 1))}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		pushEach(t, cl, 1, "", "jobs", "hooks/a")
		const set, outside = "POST " + hooksPath, `settle {"jobs":[{"queue":"other","id":"a-b","outcome":"ack"}]}`
		for _, test := range []struct {
			key, line string
			status    int
			text      string
		}{
			{"", set + "pop?count=1", http.StatusConflict, "upgrade finish"},
			{"a", set + "pop?count=1&wait=1m", http.StatusConflict, "upgrade finish"},
			{"b", set + "pop?count=1&source=0", http.StatusConflict, "upgrade finish"},
			{"", "GET " + hooksPath + "source?wait=1m", http.StatusConflict, "upgrade finish"},
			{"", "POST queues/jobs/pop?max_in_flight=1", http.StatusConflict, "upgrade finish"},
			{"c", "POST queues/jobs/batch/pop?count=1&max_in_flight=1&wait=1m", http.StatusConflict, "upgrade finish"},
			{"", "POST queues/jobs/pop?max_in_flight=0", http.StatusBadRequest, "from 1 to 1000"},
			{"", set + "pop?count=1&max_in_flight=1001", http.StatusBadRequest, "from 1 to 1000"},
			{"", set + "pop", http.StatusBadRequest, "requires count"},
			{"", set + "pop?count=1&source=99999", http.StatusBadRequest, "source is"},
			{"", set + "pop?count=1&source=0&wait=1s", http.StatusBadRequest, "either source or wait"},
			{"", "POST queue-sets//pop?count=1", http.StatusBadRequest, "missing prefix"},
			{"", "POST queue-sets/hooks//pop?count=1", http.StatusNotFound, "%2F"},
			{"", set + outside, http.StatusBadRequest, "not in the set"},
			{"d", set + `settle {"jobs":[]}`, http.StatusBadRequest, "Idempotency-Key"},
			{"", "POST queues/jobs/" + outside, http.StatusBadRequest, "has the field queue"},
		} {
			if got := (keyedRequest{key: test.key, line: test.line}).want(t, c, "n1", test.status); !strings.Contains(got.body, test.text) {
				t.Errorf("%s: got %v, want %q", test.line, got, test.text)
			}
		}
		wantQueueDepth(t, concurrency.NewQueue(cl, "jobs"), concurrency.Depth{Waiting: 1})
	})
}
