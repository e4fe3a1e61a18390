package web

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/jsonapi"
)

// TestLockNamesAsParameter: ?key= reaches the locks whose names cannot be in a path, and responses have their exact names.
func TestLockNamesAsParameter(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	for name, wantExact := range map[string]string{"..": "", "a//b": "", `"\xff"`: "", "\xff": "\xff"} {
		path := "/v1/locks?key=" + url.QueryEscape(name)
		var grant jsonapi.LockResponse
		call(t, http.MethodPost, addr, path+"&ttl=1h", "").wantStatus(t, http.StatusOK).decodeInto(t, &grant)

		var lock jsonapi.Lock
		call(t, http.MethodGet, addr, path, "").wantStatus(t, http.StatusOK).decodeInto(t, &lock)
		if len(lock.Queue) != 1 || string(lock.LockBase64) != wantExact {
			t.Errorf("%q: got %+v, want one holder and the exact name %q", name, lock, wantExact)
		}

		call(t, http.MethodPut, addr, "/v1/keys?lease="+grant.Lease+"&key="+url.QueryEscape(name), "").wantStatus(t, http.StatusOK)
		var lease struct {
			Keys  [][]byte `json:"keys_base64"`
			Locks [][]byte `json:"locks_base64"`
		}
		call(t, http.MethodGet, addr, "/v1/leases/"+grant.Lease, "").wantStatus(t, http.StatusOK).decodeInto(t, &lease)
		if got := string(slices.Concat(slices.Concat(lease.Keys, lease.Locks)...)); got != wantExact+wantExact {
			t.Errorf("%q: got the exact names %q in its lease, want %q twice", name, got, wantExact)
		}

		call(t, http.MethodDelete, addr, fmt.Sprint(path, "&token=", grant.Token), "").wantStatus(t, http.StatusOK)
	}
}

// TestTicketsAfterToken: a page continues after any token, also after one that has left the queue.
func TestTicketsAfterToken(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	tokens := []uint64{0}
	for range 4 {
		var grant jsonapi.LockResponse
		call(t, http.MethodPost, addr, "/v1/locks/l?ttl=1h&shared", "").wantStatus(t, http.StatusOK).decodeInto(t, &grant)
		tokens = append(tokens, grant.Token)
	}
	call(t, http.MethodDelete, addr, fmt.Sprint("/v1/locks/l?token=", tokens[2]), "").wantStatus(t, http.StatusOK)

	for i, want := range [][]uint64{{tokens[1], tokens[3], tokens[4]}, tokens[3:], tokens[3:], tokens[4:], nil} {
		var page jsonapi.Lock
		call(t, http.MethodGet, addr, fmt.Sprint("/v1/locks/l?after=", tokens[i]), "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
		var got []uint64
		for _, ticket := range page.Queue {
			got = append(got, ticket.Token)
		}
		if !slices.Equal(got, want) || page.More {
			t.Errorf("after token %d: got %v and more=%t, want %v and no more", i, got, page.More, want)
		}
	}
}

// TestLeaseSearch: the pages of a search list each lease once that has the text in its ID, a key or a lock.
func TestLeaseSearch(t *testing.T) {
	t.Parallel()
	addr := startNode(t, nil)
	var ids []string
	for i := range 30 {
		var grant jsonapi.LockResponse
		call(t, http.MethodPost, addr, fmt.Sprintf("/v1/locks/lock-%d-?ttl=1h", i), "").wantStatus(t, http.StatusOK).decodeInto(t, &grant)
		call(t, http.MethodPut, addr, fmt.Sprintf("/v1/keys/Session/%d/%d?lease=%s", i/10, i, grant.Lease), "").wantStatus(t, http.StatusOK)
		ids = append(ids, grant.Lease)
	}

	for text, want := range map[string][]string{"session/1/": ids[10:20], "LOCK-7-": ids[7:8], "lock": ids, ids[29]: ids[29:], "none": nil} {
		var got []string
		looked := 0
		for token, more := "", true; more; more = token != "" {
			var page struct {
				jsonapi.Leases
				Looked int
			}
			call(t, http.MethodGet, addr, "/v1/leases?limit=3&contains="+text+"&token="+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
			for _, l := range page.Leases.Leases {
				got = append(got, l.Lease.Lease)
			}
			looked += page.Looked
			token = page.NextToken
		}
		slices.Sort(got)
		if !slices.Equal(got, slices.Sorted(slices.Values(want))) {
			t.Errorf("%q: got %v, want %v", text, got, want)
		}
		if looked != len(ids) {
			t.Errorf("%q: examined %d leases, want %d", text, looked, len(ids))
		}
	}
}

// TestLeaseInPages: the pages of a lease have each of its keys and locks once, also if several shards cut their lists.
func TestLeaseInPages(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	lease := f.do(http.MethodPost, "leases?ttl=1h&lock=big", "", "lease")
	padding := strings.Repeat("x", 4000)
	var wantKeys, wantLocks []string
	for batch := range 24 {
		var puts []string
		for i := range 100 {
			// Most keys share two slots, and the others are spread over all.
			key := fmt.Sprintf("{%d}%02d-%02d-%s", batch%2, batch, i, padding)
			if i%20 == 0 {
				key = fmt.Sprintf("%02d-%02d", batch, i)
			}
			wantKeys = append(wantKeys, key)
			puts = append(puts, fmt.Sprintf(`{"put":{"key":%q,"text":"","lease":%q}}`, key, lease))
		}
		f.do(http.MethodPost, "txn", `{"then":[`+strings.Join(puts, ",")+`]}`, "")
	}
	for i := range 1100 {
		name := fmt.Sprintf("{big}%04d-%s", 1099-i, padding)
		wantLocks = append(wantLocks, name)
		f.do(http.MethodPost, "locks?lease="+lease+"&key="+url.QueryEscape(name), "", "")
	}

	var keys, locks []string
	for token, more := "", true; more; {
		var page struct {
			jsonapi.LeaseDetails
			NextToken string `json:"next_token"`
		}
		call(t, http.MethodGet, f.addr, "/v1/leases/"+lease+"?token="+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
		if page.More != (page.NextToken != "") {
			t.Fatalf("got more=%t with a token of %d bytes", page.More, len(page.NextToken))
		}
		keys = append(keys, page.Keys...)
		locks = append(locks, page.Locks...)
		token, more = page.NextToken, page.More
	}
	for _, names := range [][]string{keys, locks, wantKeys, wantLocks} {
		slices.Sort(names)
	}
	if !slices.Equal(keys, wantKeys) || !slices.Equal(locks, wantLocks) {
		t.Errorf("got %d keys and %d locks, want each of %d and %d once", len(keys), len(locks), len(wantKeys), len(wantLocks))
	}

	for _, text := range []string{"23-99-x", "22-99-x", "1099-x"} {
		if got := f.do(http.MethodGet, "leases?contains="+text, "", "leases"); !strings.Contains(got, lease) {
			t.Errorf("%s: got the matches %s, want the lease", text, got)
		}
	}
	call(t, http.MethodGet, f.addr, "/v1/leases/"+lease+"?token=other", "").wantStatus(t, http.StatusBadRequest)
}
