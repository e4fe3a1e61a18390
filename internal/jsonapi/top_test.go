package jsonapi

import (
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
