package client_test

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestHTTPValidatesPartlyReadRange: a compare can cover exactly the part of a range that a list with a limit has read, in
// both directions, and even if that part ends at a key that is not UTF-8.
func TestHTTPValidatesPartlyReadRange(t *testing.T) {
	encode := func(key string) string { return base64.StdEncoding.EncodeToString([]byte(key)) }
	runWithHTTPAPI(t, 1, func(t *testing.T, api httpAPI, cl *client.Client) {
		put := func(key string) {
			if _, err := cl.Put(t.Context(), key, nil); err != nil {
				t.Fatal(err)
			}
		}
		put("log/b\xff")
		put("log/m")
		put("log/x")

		for _, tc := range []struct{ query, bound, outside, inside string }{
			{"limit=2", `"end":"log/m\u0000"`, "log/n", "log/c"},
			{"limit=2&reverse", `"start":"log/n"`, "log/d", "log/y"},
			{"limit=1", `"end_base64":"` + encode("log/b\xff\x00") + `"`, "log/b\xff\x00", "log/b\xff"},
			{"limit=7&reverse", `"start_base64":"` + encode("log/b\xff\x00") + `"`, "log/b\xff", "log/b\xff\x01"},
		} {
			var page struct {
				KVs      []json.RawMessage
				Revision uint64
			}
			w := api.call(t, 0, http.MethodGet, "/v1/keys?prefix=log/&"+tc.query, "")
			if err := json.Unmarshal(w.Body.Bytes(), &page); err != nil {
				t.Fatalf("%s: %v: %s", tc.query, err, w.Body)
			}
			isValid := func() bool {
				txn := fmt.Sprintf(`{"if":[{"prefix":"log/",%s,"none_newer":%d,"count":%d}]}`, tc.bound, page.Revision, len(page.KVs))
				w := api.call(t, 0, http.MethodPost, "/v1/txn", txn)
				var res struct{ Succeeded *bool }
				if err := json.Unmarshal(w.Body.Bytes(), &res); err != nil || res.Succeeded == nil {
					t.Fatalf("%s: status %d: %s", txn, w.Code, w.Body)
				}
				return *res.Succeeded
			}

			put(tc.outside)
			if !isValid() {
				t.Errorf("%s: a write to %q, which was not read, fails the compare", tc.query, tc.outside)
			}
			put(tc.inside)
			if isValid() {
				t.Errorf("%s: the compare misses a write to %q", tc.query, tc.inside)
			}
		}
	})
}
