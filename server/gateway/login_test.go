package gateway

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// nodeWithoutAuth is a node in a cluster with authentication disabled.
type nodeWithoutAuth struct{ Node }

func (nodeWithoutAuth) IsMember() bool                   { return true }
func (nodeWithoutAuth) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_OFF }

// TestHostsWithoutLogins: while authentication is disabled, each host has its own client, shared by the callers on that
// host. So no host can use up the capacity of the nodes.
func TestHostsWithoutLogins(t *testing.T) {
	loginAt := func(addr string) Login {
		l, err := ResolveLogin(t.Context(), nodeWithoutAuth{}, Credentials{Token: "any", Addr: addr})
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	if loginAt("192.0.2.1:1") != loginAt("192.0.2.1:2") || loginAt("192.0.2.1:1") == loginAt("192.0.2.2:1") {
		t.Errorf("logins are %+v and %+v on one host, and %+v on another", loginAt("192.0.2.1:1"), loginAt("192.0.2.1:2"), loginAt("192.0.2.2:1"))
	}
}
