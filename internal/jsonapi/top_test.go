package jsonapi

import (
	"encoding/json"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
)

// TestTop: small prefixes are merged into their parent, samples are scaled to calls per second, and unreachable nodes are
// listed.
func TestTop(t *testing.T) {
	n1 := client.NodeTop{Node: "n1", Window: 10 * time.Second}
	n1.Samples = append(n1.Samples, client.RequestSample{Op: "put", Key: "queue/{job}/7", User: "batch", Calls: 5000, Bytes: 100})
	for i := range 100 { // each prefix is small, but their sum is not
		n1.Samples = append(n1.Samples, client.RequestSample{Op: "get", Key: fmt.Sprintf("shop/cart/%d/items", i), User: "cart", Calls: 49, Bytes: 10})
	}
	n1.UnderWay = []client.InFlightRequest{{Op: "put", Key: "a", Age: time.Millisecond}}
	for _, port := range []string{"1", "2"} { // connections of one program to two nodes
		n1.Samples = append(n1.Samples, client.RequestSample{Op: "get", Key: "lonely", User: "192.0.2.1:" + port, Calls: 50, Bytes: 10})
	}
	n2 := client.NodeTop{Node: "n2", Window: 10 * time.Second, UnderWay: []client.InFlightRequest{{Op: "txn", Key: "b", Age: time.Second, At: "turn"}}}

	top := NewTop([]client.NodeTop{n1, n2, {Node: "n3", Err: errors.New("no answer")}})
	if top.CallsPerSecond != 1000 || top.Nodes != 2 || len(top.Problems) != 1 || top.Problems[0].Node != "n3" {
		t.Errorf("%+v", top)
	}

	want := []string{"queue/{job}/ batch 500 50000 0.50", "shop/cart/ cart 490 4900 0.49", " 192.0.2.1 10 100 0.01"}
	for i, p := range top.Prefixes {
		if got := fmt.Sprintf("%s %s %.0f %.0f %.2f", p.Prefix, p.User, p.CallsPerSecond, p.BytesPerSecond, p.Share); i >= len(want) || got != want[i] {
			t.Errorf("prefix %d: %s", i, got)
		}
	}
	if len(top.Prefixes) != len(want) || len(top.Users) != 3 || top.Users[2].User != "192.0.2.1" || top.Users[0].User != "batch" {
		t.Errorf("prefixes %+v, users %+v", top.Prefixes, top.Users)
	}
	if len(top.UnderWay) != 2 || top.UnderWay[0].Node != "n2" || top.UnderWay[0].Milliseconds != 1000 {
		t.Errorf("under way: %+v", top.UnderWay)
	}
}

// TestHotKeys: a key with at least 5% of the requests of all nodes is hot, and still counts toward its prefix. The start of a range
// and a hidden key are not.
func TestHotKeys(t *testing.T) {
	node := client.NodeTop{Window: time.Second, Samples: []client.RequestSample{
		{Op: "get", Key: "users/hot", User: "web", Calls: 30, Bytes: 10},
		{Op: "put", Key: "users/\xff", User: "batch", Calls: 6},
		{Op: "get", Key: "users/cold", Calls: 4},
		{Op: "range", Key: "users/", Calls: 30},
		{Op: "get", Calls: 30},
	}}
	top := NewTop([]client.NodeTop{node, node})

	got, err := json.Marshal(top.Keys)
	const want = `[{"key":"users/hot","user":"web","calls_per_second":60,"bytes_per_second":600,"share":0.3},` +
		`{"key_base64":"dXNlcnMv/w==","user":"batch","calls_per_second":12,"bytes_per_second":0,"share":0.06}]`
	if err != nil || string(got) != want {
		t.Errorf("got %s and error %v, want %s", got, err, want)
	}
	if first := top.Prefixes[0]; first.Prefix != "users/" || first.Share != 0.7 {
		t.Errorf("got %+v, want users/ with a share of 0.7", first)
	}
}
