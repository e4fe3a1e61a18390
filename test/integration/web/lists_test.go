package web

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/jsonapi"
)

// TestQueuesArePaged: the pages list each queue once, also beyond more unrelated keys than a page skips.
func TestQueuesArePaged(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	want := []string{"a", "b", "c", "d", "e"}
	for _, name := range want {
		call(t, http.MethodPost, addr, "/v1/queues/"+name, "m").wantStatus(t, http.StatusOK)
	}
	for i := range 250 {
		call(t, http.MethodPut, addr, fmt.Sprint("/v1/keys/queue/", i), "").wantStatus(t, http.StatusOK)
	}

	var got []string
	for token := ""; ; {
		var page jsonapi.Queues
		call(t, http.MethodGet, addr, "/v1/queues?limit=2&token="+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
		for _, q := range page.Queues {
			got = append(got, q.Queue)
		}
		token = page.NextToken
		if !page.More {
			break
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	call(t, http.MethodGet, addr, "/v1/queues?token=other", "").wantStatus(t, http.StatusBadRequest)
}

// TestHistoryIsPaged: the pages list each version once, whatever is written between them.
func TestHistoryIsPaged(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	for i := range 5 {
		call(t, http.MethodPut, addr, "/v1/keys/k", fmt.Sprint(i)).wantStatus(t, http.StatusOK)
	}

	got := ""
	for token := ""; ; {
		var page jsonapi.History
		call(t, http.MethodGet, addr, "/v1/history/k?limit=2&token="+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
		call(t, http.MethodPut, addr, "/v1/keys/k", "later").wantStatus(t, http.StatusOK)
		for _, v := range page.Versions {
			got += *v.Text
		}
		token = page.NextToken
		if !page.More {
			break
		}
	}
	if got != "43210" {
		t.Errorf("got %s, want 43210", got)
	}
}

// TestTruncatedDetailsSaySo: a lease with too many keys, and a lock with too many holders, have the field more.
func TestTruncatedDetailsSaySo(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	lease := f.do(http.MethodPost, "leases?ttl=1h&lock=l", "", "lease")
	for batch := range 11 {
		if more := f.do(http.MethodGet, "leases/"+lease, "", "more"); more != "" {
			t.Fatalf("got more=%s with %d keys, want none", more, 1000*batch)
		}
		var puts []string
		for i := range 1000 {
			puts = append(puts, fmt.Sprintf(`{"put":{"key":"{t}%d-%d","text":"","lease":%q}}`, batch, i, lease))
		}
		f.do(http.MethodPost, "txn", `{"then":[`+strings.Join(puts, ",")+`]}`, "")
	}
	if more := f.do(http.MethodGet, "leases/"+lease, "", "more"); more != "true" {
		t.Errorf("lease: got more=%s, want true", more)
	}

	for i := range 1001 {
		if i == 999 && f.do(http.MethodGet, "locks/l", "", "more") != "" {
			t.Error("a lock with 999 holders has the field more")
		}
		f.do(http.MethodPost, "locks/l?shared&ttl=1h", "", "")
	}
	if more := f.do(http.MethodGet, "locks/l", "", "more"); more != "true" {
		t.Errorf("lock: got more=%s, want true", more)
	}
}

// TestSumsAreExact: a sum above 2^53 also comes as a string.
func TestSumsAreExact(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	if got := f.do(http.MethodPost, "keys/n?add=1800000000000000001", "", "decimal"); got != "1800000000000000001" {
		t.Errorf("got %s, want 1800000000000000001", got)
	}
	got := f.do(http.MethodPost, "txn", `{"then":[{"increment":{"key":"n","add":1}}]}`, "results")
	if want := `"decimal":"1800000000000000002"`; !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestJobParameter: job and name are one parameter, also in a retry.
func TestJobParameter(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	first := call(t, http.MethodPost, addr, "/v1/queues/q?job=j", "m", "Idempotency-Key", "k").wantStatus(t, http.StatusOK)
	if retry := call(t, http.MethodPost, addr, "/v1/queues/q?name=j", "m", "Idempotency-Key", "k"); retry.body != first.body {
		t.Errorf("the retry got %s, want %s", retry.body, first.body)
	}
	for _, query := range []string{"job=j&name=j", "job=", "name=", "replace"} {
		call(t, http.MethodPost, addr, "/v1/queues/q?"+query, "m").wantStatus(t, http.StatusBadRequest)
	}
}
