package web

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/seeded"
)

// queuePages returns the queues on all pages of a list, without their ages and revisions.
func queuePages(t *testing.T, addr, query string) (all []jsonapi.Queue) {
	t.Helper()
	for token := ""; ; {
		var page jsonapi.Queues
		call(t, http.MethodGet, addr, "/v1/queues?"+query+"&token="+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
		for _, q := range page.Queues {
			q.OldestAge = 0
			q.Revision = 0
			all = append(all, q)
		}
		token = page.NextToken
		if token == "" {
			return all
		}
	}
}

// TestQueueSearch: a sorted or filtered list has each queue once and with its depth, whatever its size and however it is nested.
func TestQueueSearch(t *testing.T) {
	t.Parallel()
	f, rng := &fixture{t: t, addr: startNode(t, nil)}, seeded.Rand(t)
	names := []string{"shop", "{shop}/Mail", "{shop}/r/urgent", "{shop}/sales", "a{b}"}
	for i := range 20 {
		names = append(names, fmt.Sprint("tenant-", i))
	}
	var want []jsonapi.Queue
	for i, name := range names {
		path := "queues/" + url.PathEscape(name)
		count := 4 + rng.IntN(5)
		if i%10 == 0 {
			count = 200
		}
		var pushes []string
		for k := range count {
			pushes = append(pushes, fmt.Sprintf(`{"push":{"queue":%q,"text":"m","name":"j%d"}}`, name, k))
		}
		f.do(http.MethodPost, "txn", `{"then":[`+strings.Join(pushes, ",")+`]}`, "")
		for range rng.IntN(3) {
			f.do(http.MethodPost, path+"/"+f.do(http.MethodPost, path+"/pop", "", "id")+"/nack?max_attempts=1", "", "")
		}
		taken := f.do(http.MethodPost, path+"/pop?visibility=1h", "", "name")
		switch rng.IntN(4) {
		case 0:
			f.do(http.MethodPut, path+"/job?job="+taken, "next", "")
		case 1:
			f.do(http.MethodPost, path+"?delay=1h", "later", "")
		case 2:
			f.do(http.MethodPost, path+"/pause", "", "")
		}
	}
	for _, name := range slices.Sorted(slices.Values(names)) {
		q := jsonapi.Queue{Queue: name}
		call(t, http.MethodGet, f.addr, "/v1/queues/"+url.PathEscape(name), "").decodeInto(t, &q.Depth)
		q.OldestAge = 0
		q.Revision = 0
		want = append(want, q)
	}

	if got := queuePages(t, f.addr, "sort=queue&limit=4"); !slices.Equal(got, want) {
		t.Errorf("by name: got %+v, want %+v", got, want)
	}
	if got := queuePages(t, f.addr, "limit=4"); len(got) != len(want) {
		t.Errorf("unsorted: got %d queues, want %d", len(got), len(want))
	}
	slices.SortStableFunc(want, func(a, b jsonapi.Queue) int { return cmp.Compare(b.Dead, a.Dead) })
	if got := queuePages(t, f.addr, "sort=-dead&limit=4"); !slices.Equal(got, want) {
		t.Errorf("by dead letters: got %+v, want %+v", got, want)
	}
	if got := queuePages(t, f.addr, "sort=-oldest_age_s&limit=4"); len(got) != len(want) {
		t.Errorf("by age: got %d queues, want %d", len(got), len(want))
	}
	if got := queuePages(t, f.addr, "contains=mAIL"); len(got) != 1 || got[0].Queue != "{shop}/Mail" {
		t.Errorf("got the matches %+v, want {shop}/Mail", got)
	}
	if got := f.do(http.MethodGet, "queues?contains=1&prefix=tenant&limit=1", "", "total"); got != "11" {
		t.Errorf("got a total of %s, want 11", got)
	}
	for _, query := range []string{"sort=size", "sort=dead&token=other", "sort=dead&token=1.!"} {
		call(t, http.MethodGet, f.addr, "/v1/queues?"+query, "").wantStatus(t, http.StatusBadRequest)
	}
}

// shownMessage has the fields of a message in a list, and of one that is requested by its ID.
type shownMessage struct {
	jsonapi.ListedMessage
	Size         int
	State        string
	NextRevision uint64 `json:"next_revision"`
}

// TestMessageFilter: the pages of a filter have each match once, also beyond what one request examines, and previews keep text intact.
func TestMessageFilter(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	var want []string
	for batch := range 5 {
		var pushes []string
		for i := range 500 {
			value := fmt.Sprint("job ", batch, i)
			if batch != 2 && batch != 3 && i%200 == 0 {
				value += " Needle"
				want = append(want, value)
			}
			pushes = append(pushes, fmt.Sprintf(`{"push":{"queue":"q","text":%q}}`, value))
		}
		f.do(http.MethodPost, "txn", `{"then":[`+strings.Join(pushes, ",")+`]}`, "")
	}
	list := func(path string) (all []shownMessage) {
		for token := ""; ; {
			var page struct {
				Messages  []shownMessage
				NextToken string `json:"next_token"`
			}
			call(t, http.MethodGet, f.addr, "/v1/queues/"+path+"&token="+token, "").wantStatus(t, http.StatusOK).decodeInto(t, &page)
			all = append(all, page.Messages...)
			token = page.NextToken
			if token == "" {
				return all
			}
		}
	}
	var got []string
	for _, m := range list("q/waiting?contains=nEEDLE&limit=2") {
		got = append(got, *m.Text)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	pushID := f.do(http.MethodPost, "queues/r?job=order-17", "añb", "push_id")
	f.do(http.MethodPost, "queues/r", "ab\xff", "")
	previews := list("r/waiting?preview=2")
	if m := previews[0]; *m.Text != "a" || m.Size != 4 {
		t.Errorf("got the preview %q of %d bytes, want a and 4", *m.Text, m.Size)
	}
	if m := previews[1]; m.Text != nil || *m.ValueBase64 != "YWI=" {
		t.Errorf("got the preview %+v of a binary value, want two bytes and no text", m)
	}

	f.do(http.MethodPost, "queues/r/"+f.do(http.MethodPost, "queues/r/pop", "", "id")+"/nack", "card declined", "")
	id := f.do(http.MethodPost, "queues/r/pop?worker=host-9&visibility=1h", "", "id")
	f.do(http.MethodPost, "queues/r/pop?visibility=1h", "", "")
	for _, text := range []string{id, pushID, "ORDER-17", "declined", "host-9", "%C3%91"} {
		if got := list("r/taken?contains=" + text); len(got) != 1 || got[0].ID != id {
			t.Errorf("%s: got %+v, want only the message %s", text, got, id)
		}
	}
}

// TestGetMessage: each ID that a message has had finds it in each later state, with or without a name.
func TestGetMessage(t *testing.T) {
	t.Parallel()
	f := &fixture{t: t, addr: startNode(t, nil)}
	for _, name := range []string{"", "order-17"} {
		query := "?"
		if name != "" {
			query += "job=" + name
		}
		ids := []string{f.do(http.MethodPost, "queues/q"+query, "value", "push_id")}
		wantState := func(state, reason string) (m shownMessage) {
			t.Helper()
			for _, id := range ids {
				m = shownMessage{}
				got := call(t, http.MethodGet, f.addr, "/v1/queues/q/messages/"+id, "").wantStatus(t, http.StatusOK)
				got.decodeInto(t, &m)
				if m.State != state || m.Reason != reason || m.Name != name || m.PushID != ids[0] || *m.Text != "value" || m.Expired {
					t.Fatalf("%s: got %s, want the state %s and the reason %q", id, got.body, state, reason)
				}
			}
			ids = append(ids, m.ID)
			return m
		}

		wantState("waiting", "")
		f.do(http.MethodPost, "queues/q/pop?worker=w1&visibility=1h", "", "")
		m := wantState("taken", "")
		if m.Worker != "w1" || m.Attempts != 1 || m.NextRevision != 0 {
			t.Errorf("got %+v, want the first attempt by w1", m)
		}
		f.do(http.MethodPost, "queues/q/"+m.ID+"/nack?max_attempts=1", "declined", "")
		f.do(http.MethodPost, "queues/q/dead/"+wantState("dead", "declined").ID+"/retry", "", "")
		wantState("waiting", "")
		f.do(http.MethodPost, "queues/q/"+f.do(http.MethodPost, "queues/q/pop", "", "id")+"/nack?delay=1h", "again", "")
		if m := wantState("delayed", "again"); m.Due == "" {
			t.Errorf("got %+v, want a due time", m)
		}

		f.do(http.MethodPost, "queues/q/"+ids[0]+"/cancel", "", "")
		for _, id := range ids {
			call(t, http.MethodGet, f.addr, "/v1/queues/q/messages/"+id, "").wantStatus(t, http.StatusNotFound)
		}
	}

	f.do(http.MethodPost, "queues/q?job=page", "old", "")
	id := f.do(http.MethodPost, "queues/q/pop?visibility=1h", "", "id")
	f.do(http.MethodPut, "queues/q/job?job=page", "new", "")
	if got := f.do(http.MethodGet, "queues/q/messages/"+id, "", "next_revision"); got == "" {
		t.Error("got no next_revision for a job that has a next job")
	}
	for _, id := range []string{"", "x", "1-1", "-", "0.1"} {
		call(t, http.MethodGet, f.addr, "/v1/queues/q/messages/"+id, "").wantStatus(t, http.StatusBadRequest)
	}
}
