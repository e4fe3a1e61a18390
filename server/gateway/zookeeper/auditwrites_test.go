package zookeeper

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// auditingNode has certificates, and authentication disabled.
type auditingNode struct {
	Node
	auditsWrites bool
}

func (n auditingNode) AuditsWrites() bool             { return n.auditsWrites }
func (auditingNode) Vouches() bool                    { return true }
func (auditingNode) Rights() kvdpb.AccessState_Rights { return kvdpb.AccessState_RIGHTS_OFF }

// Without authentication, a write carries its client's address only if it is audited, because that limits batching.
func TestAuditedWritesKeepTheirHost(t *testing.T) {
	write := &writeRequest{conn: new(conn), login: gateway.Login{Host: "192.0.2.1"}}
	for audited, want := range map[bool]string{true: "192.0.2.1", false: ""} {
		znodes := &tree{server: &Server{cfg: Config{Node: auditingNode{auditsWrites: audited}}}}
		if got := znodes.loginOf(write).Host; got != want {
			t.Errorf("audited %t: got host %q, want %q", audited, got, want)
		}
	}
}
