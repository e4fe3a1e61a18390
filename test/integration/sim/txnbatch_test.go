package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// batchedTxn is a transaction in a request for POST /v1/txn-batch.
type batchedTxn struct {
	Body  string   `json:"body"`
	Key   string   `json:"idempotency_key,omitempty"`
	Fence []string `json:"fence,omitempty"`
}

// batchedResponse is a line of the response to that request.
type batchedResponse struct {
	Index, Status int
	Body          string
	NextKey       string `json:"next_idempotency_key"`
}

func batchBody(txns ...batchedTxn) string {
	body, _ := json.Marshal(map[string]any{"txns": txns}) // it cannot fail for these types
	return string(body)
}

// exchangeInBatch is exchange for a request "POST txn BODY", which it sends as a batch.
func (r keyedRequest) exchangeInBatch(ctx context.Context, c *Cluster, node string) (_ keyedResponse, nextKey string, err error) {
	txn := batchedTxn{Body: strings.TrimPrefix(r.line, "POST txn "), Key: r.key}
	resp, _, err := keyedRequest{token: r.token, certificate: r.certificate, line: "POST txn-batch " + batchBody(txn)}.exchange(ctx, c, node)
	if err != nil || resp.status != http.StatusOK {
		return resp, "", err
	}
	var line batchedResponse
	err = json.Unmarshal([]byte(resp.body), &line)
	return keyedResponse{status: line.Status, body: line.Body}, line.NextKey, err
}

// sendBatch returns the responses in the order of the transactions.
func sendBatch(t *testing.T, c *Cluster, token string, txns ...batchedTxn) []batchedResponse {
	t.Helper()
	body := keyedRequest{token: token, line: "POST txn-batch " + batchBody(txns...)}.want(t, c, "n1", http.StatusOK).body
	var responses []batchedResponse
	for line := range strings.Lines(body) {
		var response batchedResponse
		noError(t, json.Unmarshal([]byte(line), &response))
		responses = append(responses, response)
	}
	if len(responses) != len(txns) {
		t.Fatalf("got %q, want %d lines", body, len(txns))
	}
	slices.SortFunc(responses, func(a, b batchedResponse) int { return a.Index - b.Index })
	return responses
}

func putTxn(key string) string { return fmt.Sprintf(`{"then":[{"put":{"key":%q,"text":""}}]}`, key) }

// TestBatchedTxnsAreIndependent: each transaction of a batch has its own outcome, fences and permissions.
func TestBatchedTxnsAreIndependent(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, cfg, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		admin := c.EnableAccessControl(t.Context())
		grants := []client.Permission{{Kind: "read", Prefix: "app/"}, {Kind: "write", Prefix: "app/"}, {Kind: "lock", Prefix: "app/"}}
		noError(t, errorOf(admin.Admin().UpdateRole(t.Context(), client.RoleChange{Name: "app", Grant: grants})))
		token := addGatewayUser(t, admin, "app", "app").Token
		held := keyedRequest{token: token, line: "POST locks/app/lock?ttl=1h"}.want(t, c, "n1", http.StatusOK).field("token")

		cases := []struct {
			txn    batchedTxn
			status int
			text   string
		}{
			{batchedTxn{Body: putTxn("app/plain")}, http.StatusOK, `"succeeded":true`},
			{batchedTxn{Body: putTxn("app/held"), Fence: []string{"app/lock=" + held}}, http.StatusOK, `"succeeded":true`},
			{batchedTxn{Body: putTxn("app/stale"), Fence: []string{"app/lock=1"}}, http.StatusPreconditionFailed, `"fenced"`},
			{batchedTxn{Body: putTxn("app/malformed"), Fence: []string{""}}, http.StatusBadRequest, "LOCK=TOKEN"},
			{batchedTxn{Body: putTxn("secret")}, http.StatusForbidden, `"denied"`},
			{batchedTxn{Body: `{"if":[{"key":"app/x","version":1}],"then":[{"put":{"key":"app/x","text":""}}]}`}, http.StatusOK, `"succeeded":false`},
			{batchedTxn{Body: `{"then":[{"put":{"key":"app/prev","text":"","prev":true}}]}`}, http.StatusBadRequest, "send it to /v1/txn"},
			{batchedTxn{Body: `{"else":[{"range":{"prefix":"app/","keys_only":true}}]}`}, http.StatusBadRequest, "send it to /v1/txn"},
			{batchedTxn{Body: `{"then":`}, http.StatusBadRequest, "cannot parse"},
		}
		var txns []batchedTxn
		for _, tc := range cases {
			txns = append(txns, tc.txn)
		}
		for i, got := range sendBatch(t, c, token, txns...) {
			if want := cases[i]; got.Status != want.status || !strings.Contains(got.Body, want.text) {
				t.Errorf("%v: got %+v, want status %d and %s", want.txn, got, want.status, want.text)
			}
		}
		for _, wrong := range []string{"", "kvd_wrong"} {
			if got := sendBatch(t, c, wrong, batchedTxn{Body: putTxn("app/stranger")})[0]; got.Status != http.StatusUnauthorized {
				t.Errorf("with the token %q: got %+v, want status 401", wrong, got)
			}
		}

		written, err := admin.Count(t.Context())
		noError(t, err)
		if written.Count != 2 {
			t.Errorf("got %d keys, want app/plain and app/held", written.Count)
		}
	})
}

// TestBatchedTxnIsRetriedAlone: a retry by itself, at another node, gets the outcome of the attempt in a batch.
func TestBatchedTxnIsRetriedAlone(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 3, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		const body = `{"then": [{"increment": {"key": "n", "add": 1}}]}`
		fence := "lock=" + keyedRequest{line: "POST locks/lock?ttl=1h"}.want(t, c, "n1", http.StatusOK).field("token")
		txns := []batchedTxn{
			{Body: body, Key: "own", Fence: []string{fence}},
			{Body: body, Key: issueKey(t, c, ""), Fence: []string{fence}},
		}
		responses := sendBatch(t, c, "", txns...)
		for i, first := range responses {
			retry := keyedRequest{key: txns[i].Key, line: "POST txn?fence=" + fence + " " + body, isRetry: true}
			if got := retry.want(t, c, "n2", http.StatusOK).body; got != first.Body {
				t.Errorf("the retry with key %s: got %s, want %s", retry.key, got, first.Body)
			}
		}
		wantCounter(t, cl, "2")

		keyedRequest{key: responses[1].NextKey, line: incrementLine}.wantNumber(t, c, "3")
		keyedRequest{key: txns[1].Key, line: "POST txn?fence=" + fence + " " + body}.want(t, c, "n1", http.StatusConflict)
	})
}

// TestBlockedTxnDelaysNoOtherInBatch: the responses to the others arrive while one waits for a transaction in doubt.
func TestBlockedTxnDelaysNoOtherInBatch(t *testing.T) {
	withWriteInDoubt(t, func(t *testing.T, f *txnFleet, key func(int) string) {
		var txns []batchedTxn
		for i := range 20 {
			txns = append(txns, batchedTxn{Body: putTxn(key(i))})
		}
		req, err := http.NewRequestWithContext(f.ctx, http.MethodPost, "http://n1:"+HTTPPort+"/v1/txn-batch", strings.NewReader(batchBody(txns...)))
		noError(t, err)
		began := time.Now()
		resp, err := f.HTTPClient("caller").Do(req)
		noError(t, err)
		defer resp.Body.Close()

		lines := json.NewDecoder(resp.Body)
		for range txns {
			var got batchedResponse
			noError(t, lines.Decode(&got))
			if got.Status != http.StatusOK {
				t.Errorf("got %+v, want status 200", got)
			}
			took := time.Since(began)
			if hasWaited := took > 100*time.Millisecond; hasWaited != (got.Index == 0) {
				t.Errorf("transaction %d took %v, want only the first to wait", got.Index, took)
			}
		}
	})
}

// TestInvalidTxnBatch: a batch that cannot be parsed executes nothing.
func TestInvalidTxnBatch(t *testing.T) {
	withSettledCluster(t, Config{Nodes: 1, Shards: 1}, func(t *testing.T, c *Cluster, cl *client.Client, _ *client.Map) {
		valid := fmt.Sprintf("%q", putTxn("a"))
		for body, cause := range map[string]string{
			"":            "no transactions",
			`{"txns":[]}`: "no transactions",
			`{"txns":[{"body":` + putTxn("a") + `}]}`:                           "body",
			`{"txns":[{"body":` + valid + `,"fence":null}]}`:                    "is null",
			`{"txns":[{"body":` + valid + `,"latch":"1"}]}`:                     "unknown field",
			batchBody(slices.Repeat([]batchedTxn{{Body: putTxn("a")}}, 129)...): "the limit is 128",
		} {
			if got := (keyedRequest{line: "POST txn-batch " + body}).want(t, c, "n1", http.StatusBadRequest); !strings.Contains(got.body, cause) {
				t.Errorf("%.80s: got %s, want %q", body, got.body, cause)
			}
		}
		written, err := cl.Count(t.Context())
		noError(t, err)
		if written.Count != 0 {
			t.Errorf("got %d keys, want none", written.Count)
		}
	})
}
