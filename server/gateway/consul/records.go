package consul

import (
	"bytes"
	"encoding/json"
	"time"

	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// The fields of these types have the names of Consul's API. Empty lists and objects are sent as [] and {}, because
// Consul's Go client panics if they are null. Fields with the tag filter:"empty" are always empty and are not sent.
// They exist because applications name them in filters: see mesh.go.

// catalogNode is a host as the Consul API represents it. It need not be a kvd node.
type catalogNode struct {
	ID              string
	Node            string
	Address         string
	Datacenter      string
	TaggedAddresses map[string]string
	Meta            map[string]string
	Locality        rawObject `json:",omitempty"`
	Partition       string    `json:"-" filter:"empty"`
	PeerName        string    `json:"-" filter:"empty"`
	CreateIndex     uint64
	ModifyIndex     uint64
}

// service is an instance of a service.
type service struct {
	ID                string
	Service           string
	Tags              []string
	Meta              map[string]string
	Port              int
	Ports             []servicePort `json:",omitempty"`
	Address           string
	SocketPath        string                    `json:",omitempty"`
	TaggedAddresses   map[string]serviceAddress `json:",omitempty"`
	Weights           weights
	EnableTagOverride bool
	Locality          rawObject `json:",omitempty"`
	Datacenter        string    `json:",omitempty"`
	ContentHash       string    `json:",omitempty"`
	CreateIndex       uint64    `json:",omitempty"`
	ModifyIndex       uint64    `json:",omitempty"`

	Kind     string      `json:"-" filter:"empty"`
	PeerName string      `json:"-" filter:"empty"`
	Proxy    meshProxy   `json:"-" filter:"empty"`
	Connect  meshConnect `json:"-" filter:"empty"`
}

type serviceAddress struct {
	Address string
	Port    int
}

type servicePort struct {
	Name    string
	Port    int
	Default bool
}

type weights struct{ Passing, Warning int }

// check is the health of a service, or of a catalog node if ServiceID is empty.
type check struct {
	Node        string
	CheckID     string
	Name        string
	Status      probe.Status
	Notes       string
	Output      string
	ServiceID   string
	ServiceName string
	ServiceTags []string
	Type        string
	Interval    string
	Timeout     string
	ExposedPort int
	Definition  rawObject
	PeerName    string `json:"-" filter:"empty"`
	CreateIndex uint64
	ModifyIndex uint64
}

// rawObject is a JSON object that kvd stores and returns unchanged. An empty one is sent as {}.
type rawObject []byte

func (o rawObject) MarshalJSON() ([]byte, error) {
	if len(o) == 0 {
		return []byte("{}"), nil
	}
	return o, nil
}

func (o *rawObject) UnmarshalJSON(data []byte) error {
	*o = nil
	if bytes.HasPrefix(data, []byte("{")) {
		*o = bytes.Clone(data)
	}
	return nil
}

// checkRecord is the stored form of a check.
type checkRecord struct {
	check

	// TTL is how long a non-critical status is valid without renewal. If it is 0, the status never expires.
	TTL time.Duration `json:",omitempty"`
	// Target is what a node probes, at the interval Every. It is nil for checks that are not probed.
	Target *probe.Target `json:",omitempty"`
	Every  time.Duration `json:",omitempty"`
	// Alias is the service or catalog node whose status an alias check mirrors. It is nil for other checks.
	Alias *aliasTarget `json:",omitempty"`
	// Successes and Failures are the numbers of consecutive probe results that it takes to change the status.
	Successes int `json:",omitempty"`
	Failures  int `json:",omitempty"`
	// DeregisterAfter is how long the check may be critical before its service is removed. Zero disables removal.
	DeregisterAfter time.Duration `json:",omitempty"`
	// Machine is the address of the host that registered the check. The field name is stored as a JSON key.
	Machine string `json:",omitempty"`
	// If authentication is enabled, nodes run the check with the permissions of User. Seal proves that this user registered
	// it: see seal.go.
	User string `json:",omitempty"`
	Seal []byte `json:",omitempty"`

	storedCheck check // the fields of check before setFieldsFromKey changed them
}

// needsCheckRunner reports whether the checkRunner has work for the check.
func (r *checkRecord) needsCheckRunner() bool {
	return r.Target != nil || r.Alias != nil || r.DeregisterAfter != 0
}

// needsLease reports whether the check becomes critical unless its lease is renewed.
func (r *checkRecord) needsLease() bool { return r.TTL != 0 }

func encodeJSON(v any) []byte {
	text, _ := json.Marshal(v) // all values can be encoded
	return text
}

func nonNil[T any](list []T) []T {
	if list == nil {
		return []T{}
	}
	return list
}

func nonNilMap[T any](m map[string]T) map[string]T {
	if m == nil {
		return map[string]T{}
	}
	return m
}
