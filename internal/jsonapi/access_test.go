package jsonapi

import (
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestLoginReadOnly: read_only is set exactly if the cluster's mode denies the caller's writes.
func TestLoginReadOnly(t *testing.T) {
	admin := []client.Permission{{Kind: "admin"}}
	writer := []client.Permission{{Kind: "write"}}
	for _, test := range []struct {
		name     string
		identity client.Identity
		want     bool
	}{
		{"writable", client.Identity{Mode: client.AccessOn, Rights: writer}, false},
		{"user", client.Identity{Mode: client.AccessOn, Rights: writer, ReadOnly: true}, true},
		{"administrator", client.Identity{Mode: client.AccessOn, Rights: admin, ReadOnly: true}, false},
		{"no authentication", client.Identity{Mode: client.AccessOff, Rights: admin, ReadOnly: true}, true},
		{"demoted", client.Identity{Mode: client.AccessOn, Rights: admin, ReadOnly: true, Demoted: true}, true},
		{"standby", client.Identity{Mode: client.AccessOn, Rights: admin, Standby: true}, true},
	} {
		if got := NewLogin(test.identity).ReadOnly; got != test.want {
			t.Errorf("%s: got %v, want %v", test.name, got, test.want)
		}
	}
}
