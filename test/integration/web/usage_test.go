package web

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/testnode"
)

// TestUsage: small directories have exact counts and sizes, large ones have an estimated size, and internal ones are marked.
func TestUsage(t *testing.T) {
	node := testnode.Open(t, testnode.Config(t))
	addr := node.HTTPAddr()
	c, err := client.New(client.Config{Endpoints: node.ClientAddrs()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	values := map[string]string{"a": "12", "a/": "", "a/b/c": "123", "ab": "", "once/mine": "", "queue/{q}/m": "1", "z/1": "1"}
	for i := range 6 {
		values[fmt.Sprint("big/", i)] = strings.Repeat("x", 1_000_000)
	}
	for key, value := range values {
		if _, err := c.Put(t.Context(), key, []byte(value), client.AllowReserved()); err != nil {
			t.Fatal(err)
		}
	}

	type usage struct {
		Keys, Bytes int
		Accuracy    string
	}
	type entry struct {
		Key      string
		Internal bool
		Usage    usage
	}
	root := []entry{
		{"a", false, usage{1, 3, "exact"}},
		{"a/", false, usage{2, 10, "exact"}},
		{"ab", false, usage{1, 2, "exact"}},
		{"big/", false, usage{6, 6_000_030, "estimated"}},
		{"once/", false, usage{1, 9, "exact"}},
		{"queue/", true, usage{1, 12, "exact"}},
		{"z/", false, usage{1, 4, "exact"}},
	}

	for query, want := range map[string][]entry{
		"limit=100":    root,
		"limit=2":      root,
		"prefix=a/":    {{"a/", false, usage{1, 2, "exact"}}, {"a/b/", false, usage{1, 8, "exact"}}},
		"prefix=none/": nil,
	} {
		var got []entry
		for token, more := "", true; more; {
			var page struct {
				Entries   []entry
				More      bool
				NextToken string `json:"next_token"`
			}
			call(t, http.MethodGet, addr, "/v1/usage?"+query+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
			got = append(got, page.Entries...)
			token, more = "&token="+page.NextToken, page.More
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", query, got, want)
		}
	}

	call(t, http.MethodGet, addr, "/v1/usage?token=!", "").wantStatus(t, http.StatusBadRequest)
}
