package sim

import (
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// TestRetryThatCannotRead: a retry that is denied before it sends its transaction still reports what the first run did.
func TestRetryThatCannotRead(t *testing.T) {
	withEachKindOfKey(t, func(t *testing.T, useKeys func(*Cluster)) {
		cfg := Config{Nodes: 1, Shards: 3, ClusterKeyFile: gatewayClusterKey(t)}
		withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
			useKeys(c)
			admin := c.EnableAccessControl(t.Context())
			grants := []client.Permission{{Kind: "read"}, {Kind: "write"}}
			token := tokenWithGrants(t, admin, "shop", grants...)
			const (
				cancel = `{"cancel":{"queue":"jobs","name":"job"}}`
				push   = `{"push":{"queue":"mail","text":""}}`
				count  = `{"increment":{"key":"sold","add":1}}`
				sell   = `{"increment":{"key":"stock","add":-1,"min":0}}`
			)
			txn := func(ops string) string { return `POST txn {"then":[` + ops + `]}` }
			lines := []string{
				"POST queues/jobs?name=job", "POST queues/jobs?name=job&replace=true", "POST queues/jobs/cancel?name=job",
				txn(cancel + "," + count), txn(push + "," + count), txn(push + "," + cancel), txn(push),
			}
			for i, line := range lines {
				keyedRequest{key: fmt.Sprint(i), token: token, line: line}.want(t, c, "n1", http.StatusOK)
			}
			soldOut := keyedRequest{key: "sold-out", token: token, line: txn(cancel + "," + sell)}
			soldOut.wantReason(t, c, http.StatusConflict, "out_of_bounds")

			noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "shop", Revoke: grants})))
			time.Sleep(5 * time.Second)
			for i, line := range lines {
				keyedRequest{key: fmt.Sprint(i), token: token, line: line}.wantReason(t, c, http.StatusGatewayTimeout, "answer_lost")
				keyedRequest{key: fmt.Sprint("new", i), token: token, line: line}.want(t, c, "n1", http.StatusForbidden)
			}
			soldOut.wantReason(t, c, http.StatusConflict, "out_of_bounds")
		})
	})
}

// commitWithKey makes one run of an idempotent request.
func commitWithKey(t *testing.T, cl *client.Client, key string, txn concurrency.JobTxn) error {
	t.Helper()
	request, err := cl.Internal().ClaimIdempotencyKey(t.Context(), key, 1 /* fingerprint */)
	noError(t, err)
	return errorOf(txn.Commit(request.Bind(t.Context()), cl))
}

// TestRetryThatOutgrowsTheLimit: a retry that would also have to delete the jobs of the first run is not reported as invalid.
func TestRetryThatOutgrowsTheLimit(t *testing.T) {
	withQueueCluster(t, 1, func(t *testing.T, _ *Cluster, s *concurrency.Session) {
		var txn concurrency.JobTxn
		q := s.Queue("jobs")
		for i := range client.MaxTxnOps / 5 {
			txn.ThenJobs = append(txn.ThenJobs, q.ReplaceJobOp(fmt.Sprint(i), nil, concurrency.PushDelay(time.Hour)))
		}
		noError(t, commitWithKey(t, s.Client(), "key", txn))
		if err := commitWithKey(t, s.Client(), "key", txn); !errors.Is(err, client.ErrAnswerLost) {
			t.Errorf("retry: got %v, want ErrAnswerLost", err)
		}
		if err := commitWithKey(t, s.Client(), "other", txn); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("new request: got %v, want ErrInvalid", err)
		}
	})
}

// TestRetryThatFindsARedirect: a denied retry does not mistake the redirect to another anchor for a rejection.
func TestRetryThatFindsARedirect(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 2, SyncDelay: time.Millisecond, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, m *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		grants := []client.Permission{{Kind: "read"}, {Kind: "write"}}
		token := tokenWithGrants(t, admin, "shop", grants...)
		order := func(key string) keyedRequest {
			const format = `POST txn {"then":[{"increment":{"key":%q,"add":1}},{"increment":{"key":%q,"add":1}}]}`
			return keyedRequest{key: key, token: token, line: fmt.Sprintf(format, tagOnShard(m, 1)+key, tagOnShard(m, 2))}
		}

		// The gateway learns that the second counter is the hot one.
		var buyers sync.WaitGroup
		for i := range 16 {
			buyers.Go(func() { order(fmt.Sprint(i)).want(t, c, "n1", http.StatusOK) })
		}
		buyers.Wait()
		order("last").want(t, c, "n1", http.StatusOK)

		noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "shop", Revoke: grants})))
		time.Sleep(5 * time.Second)
		order("last").wantReason(t, c, http.StatusGatewayTimeout, "outcome_unknown")
	})
}
