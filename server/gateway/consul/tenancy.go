package consul

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// kvd has no namespaces, admin partitions or peers. It rejects a request that names any but the default, because serving it from the
// default would mix the data of different tenants.

// tenancyInputs are the parameters and headers that select a tenant.
var tenancyInputs = []struct {
	param, header string
	check         func(name string) error
}{
	{"ns", "X-Consul-Namespace", checkNamespace},
	{"partition", "X-Consul-Partition", checkPartition},
	{"peer", "", checkPeer},
	{"sameness-group", "", checkPeer},
}

// checkTenancy rejects a request for another tenant.
func (c *call) checkTenancy() error {
	for _, input := range tenancyInputs {
		for _, name := range slices.Concat(c.params[input.param], c.request.Header.Values(input.header)) {
			if err := input.check(name); err != nil {
				return badRequest("Invalid %s: %v", input.param, err)
			}
		}
	}
	return nil
}

func checkNamespace(name string) error { return requireDefault("namespaces", name) }
func checkPartition(name string) error { return requireDefault("admin partitions", name) }

func requireDefault(feature, name string) error {
	if strings.EqualFold(cmp.Or(name, "default"), "default") {
		return nil
	}
	return fmt.Errorf("kvd has no %s, so %q does not exist: remove the setting", feature, name)
}

func checkPeer(name string) error {
	if name == "" {
		return nil
	}
	return fmt.Errorf("kvd has no cluster peering, so %q does not exist: remove the setting", name)
}

// tenancyFields are the fields of a body that select a tenant. Decoding fails unless they name the default.
type tenancyFields struct {
	Namespace defaultNamespace
	Partition defaultPartition
	PeerName  noPeer
}

type (
	defaultNamespace struct{}
	defaultPartition struct{}
	noPeer           struct{}
)

func (*defaultNamespace) UnmarshalJSON(data []byte) error { return checkJSONName(data, checkNamespace) }
func (*defaultPartition) UnmarshalJSON(data []byte) error { return checkJSONName(data, checkPartition) }
func (*noPeer) UnmarshalJSON(data []byte) error           { return checkJSONName(data, checkPeer) }

func checkJSONName(data []byte, check func(name string) error) error {
	var name string
	if err := json.Unmarshal(data, &name); err != nil {
		return err
	}
	return check(name)
}

// checkDatacenter rejects a request for another datacenter.
func (c *call) checkDatacenter(name string) error {
	if name != "" && name != c.datacenter {
		return serverError("No path to datacenter")
	}
	return nil
}
