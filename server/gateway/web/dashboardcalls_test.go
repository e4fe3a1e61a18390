package web

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestRemovedNodeHidesAddresses: if authentication is enabled, a node outside its cluster names no other nodes.
func TestRemovedNodeHidesAddresses(t *testing.T) {
	lastMap := func() *kvdpb.ClusterMap {
		return &kvdpb.ClusterMap{Nodes: []*kvdpb.Node{{Id: "n1", HttpAddr: "private:7402"}}}
	}
	s := &Server{cfg: Config{Node: new(unreachableNode), LastMap: lastMap}}
	response := httptest.NewRecorder()
	s.writeNotMember(response)
	if got := response.Body.String(); !strings.Contains(got, "not_member") || strings.Contains(got, "private") {
		t.Errorf("got %s, want the reason without addresses", got)
	}
}

// TestKeyspaceOptions: only the dashboard may put reserved keys, and only the values of etcd and Consul keys.
func TestKeyspaceOptions(t *testing.T) {
	for key, want := range map[string]bool{
		"{etcd/default/1}ka\x00b": true,
		"{consul/dc1}ka\nb":       true,
		"{consul/dc1}ka\x00m":     false,
		"{consul/dc1}sweb/":       false,
		"{zookeeper/default}n/a":  false,
		"queue/{mail}/r/1":        false,
	} {
		c := &call{request: &http.Request{Header: http.Header{}}, resourceName: key}
		if len(c.keyspaceOptions()) > 0 {
			t.Errorf("%q: got a put for an application, want none", key)
		}
		c.request.Header.Set(dashboardHeader, "1")
		if got := len(c.keyspaceOptions()) > 0; got != want {
			t.Errorf("%q: got a put %v, want %v", key, got, want)
		}
	}
}
