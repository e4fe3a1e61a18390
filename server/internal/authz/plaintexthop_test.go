package authz

import (
	"net"
	"testing"
)

// A relay never carries a token across a network in plaintext.
func TestCheckPlaintextHop(t *testing.T) {
	for _, test := range []struct {
		token, ip string
		allowed   bool
	}{{"secret", "192.0.2.1", false}, {"secret", "127.0.0.1", true}, {"", "192.0.2.1", true}} {
		err := (&Login{token: test.token}).CheckPlaintextHop(&net.TCPAddr{IP: net.ParseIP(test.ip), Port: 7401})
		if (err == nil) != test.allowed {
			t.Errorf("%+v: got %v", test, err)
		}
	}
}
