package gateway

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// nodeWithoutAuth is a node of a cluster whose rights are off.
type nodeWithoutAuth struct{ Node }

func (nodeWithoutAuth) IsMember() bool                   { return true }
func (nodeWithoutAuth) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_OFF }

// TestHostsWithoutLogins: while rights are off, each host has a client of its own, which the callers on that host
// share. So no host can use all the capacity of the nodes.
func TestHostsWithoutLogins(t *testing.T) {
	of := func(addr string) Login {
		l, err := ResolveLogin(t.Context(), nodeWithoutAuth{}, Credentials{Token: "any", Addr: addr})
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	if of("192.0.2.1:1") != of("192.0.2.1:2") || of("192.0.2.1:1") == of("192.0.2.2:1") {
		t.Errorf("logins are %+v and %+v on one host, and %+v on another", of("192.0.2.1:1"), of("192.0.2.1:2"), of("192.0.2.2:1"))
	}
}
