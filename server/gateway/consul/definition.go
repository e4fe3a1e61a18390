package consul

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

const (
	// minDeregisterAfter is the shortest time after which a critical service is removed, as in Consul.
	minDeregisterAfter = time.Minute
	// minInterval is the shortest interval between two probes of a check.
	minInterval = time.Second
	maxPort     = 65_535
	// maxServiceChecks bounds the checks of a service.
	maxServiceChecks = 64
)

// serviceDefinition is the request to register a service.
type serviceDefinition struct {
	ID                string
	Name              string
	Service           string // the name, in requests that change the catalog
	ModifyIndex       uint64 // condition of the verbs cas and delete-cas in a transaction
	Tags              []string
	Meta              map[string]string
	Port              int
	Ports             []servicePort
	Address           string
	SocketPath        string
	TaggedAddresses   map[string]serviceAddress
	Weights           *weights
	EnableTagOverride bool
	Locality          rawObject
	Check             *checkDefinition
	Checks            []*checkDefinition

	// Only definitions without Kind and Connect.SidecarService are accepted. Connect.Native has no effect: such
	// services do TLS themselves.
	Kind    string
	Connect meshDefinition

	ignoredFields
}

// meshDefinition is the part of a definition for Consul's service mesh. As in Consul, unknown fields are ignored.
type meshDefinition struct{ SidecarService rawObject }

// ignoredFields are accepted for compatibility, and have no effect.
type ignoredFields struct {
	Token       string // the request's token applies instead
	PeerName    noPeer
	Datacenter  string
	ContentHash string
	Proxy       rawObject
	CreateIndex uint64
}

// checkDefinition is the request to register a check.
type checkDefinition struct {
	CheckID, ID                    string
	Name                           string
	Notes                          string
	Status                         probe.Status
	ServiceID                      string
	TTL                            duration
	Interval                       duration
	Timeout                        duration
	DeregisterCriticalServiceAfter duration
	SuccessBeforePassing           int
	FailuresBeforeWarning          int
	FailuresBeforeCritical         int

	HTTP                     string
	Method                   string
	Body                     string
	Header                   map[string][]string
	TCP, GRPC                string
	TCPUseTLS, GRPCUseTLS    bool
	TLSServerName            string
	TLSSkipVerify            bool
	AliasNode, AliasService  string
	Args, ScriptArgs         []string
	Shell, DockerContainerID string
	UDP, H2PING, OSService   string
	H2PingUseTLS             bool
	DisableRedirects         bool
	OutputMaxSize            int
	Token                    string // ignored, as in ignoredFields
	ProxyHTTP, ProxyGRPC     string
}

// duration decodes from a string such as "10s", or from a number of nanoseconds.
type duration time.Duration

func (d *duration) UnmarshalJSON(data []byte) error {
	var text string
	if err := json.Unmarshal(data, &text); err != nil {
		return json.Unmarshal(data, (*int64)(d))
	}
	if text == "" {
		return nil
	}
	v, err := time.ParseDuration(text)
	*d = duration(v)
	return err
}

// UnmarshalJSON accepts field names in any case and with underscores, as Consul does.
func (d *serviceDefinition) UnmarshalJSON(data []byte) error {
	type plain serviceDefinition
	data, err := withoutUnderscores[plain](data)
	if err != nil {
		return err
	}
	return decodeStrict(data, (*plain)(d))
}

// UnmarshalJSON accepts field names in any case and with underscores, as Consul does.
func (d *checkDefinition) UnmarshalJSON(data []byte) error {
	type plain checkDefinition
	data, err := withoutUnderscores[plain](data)
	if err != nil {
		return err
	}
	return decodeStrict(data, (*plain)(d))
}

func (m *meshDefinition) UnmarshalJSON(data []byte) error {
	type plain meshDefinition
	data, err := withoutUnderscores[plain](data)
	if err != nil {
		return err
	}
	return json.Unmarshal(data, (*plain)(m))
}

// withoutUnderscores removes underscores from the names in a JSON object that would then match a field of T.
func withoutUnderscores[T any](data []byte) ([]byte, error) {
	var object map[string]json.RawMessage
	if err := json.Unmarshal(data, &object); err != nil || object == nil {
		return data, err
	}

	fields := reflect.VisibleFields(reflect.TypeFor[T]())
	for name, value := range maps.Clone(object) {
		plain := strings.ReplaceAll(name, "_", "")
		if slices.ContainsFunc(fields, func(f reflect.StructField) bool { return strings.EqualFold(f.Name, plain) }) {
			delete(object, name)
			object[plain] = value
		}
	}
	return encodeJSON(object), nil
}

// decodeStrict decodes JSON and rejects unknown fields. Ignoring a misspelled field could leave a service without its
// check.
func decodeStrict(data []byte, out any) error {
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	return d.Decode(out)
}

// toService returns the record of the service, and the definitions of its checks.
func (d *serviceDefinition) toService() (*service, []*checkDefinition, error) {
	if d.Name == "" {
		return nil, nil, badRequest("Missing service name")
	}
	if addr, err := netip.ParseAddr(d.Address); err == nil && addr.IsUnspecified() {
		return nil, nil, badRequest("Invalid service address")
	}
	if d.Kind != "" || d.Connect.SidecarService != nil {
		return nil, nil, badRequest("Invalid SidecarService: kvd has no service mesh, so Kind and SidecarService are not supported")
	}

	port, err := d.port()
	if err != nil {
		return nil, nil, badRequest("Validation failed: %v", err)
	}
	w := weights{Passing: 1, Warning: 1}
	if d.Weights != nil && *d.Weights != (weights{}) {
		w = *d.Weights
	}
	const maxWeight = 65535
	validPassing := w.Passing >= 1 && w.Passing <= maxWeight
	validWarning := w.Warning >= 0 && w.Warning <= maxWeight
	if !validPassing || !validWarning {
		return nil, nil, badRequest("Invalid Weights: Passing must be from 1 to 65535, and Warning from 0 to 65535")
	}
	if err := checkMeta(d.Meta); err != nil {
		return nil, nil, badRequest("Invalid Service Meta: %v", err)
	}

	s := &service{
		ID:                d.ID,
		Service:           d.Name,
		Tags:              nonNil(d.Tags),
		Meta:              nonNilMap(d.Meta),
		Port:              port,
		Ports:             d.Ports,
		Address:           d.Address,
		SocketPath:        d.SocketPath,
		TaggedAddresses:   d.TaggedAddresses,
		Weights:           w,
		EnableTagOverride: d.EnableTagOverride,
		Locality:          d.Locality,
	}
	if s.ID == "" {
		s.ID = s.Service
	}

	checks := append(slices.Clone(d.Checks), d.Check)
	checks = slices.DeleteFunc(checks, func(c *checkDefinition) bool { return c == nil })
	if len(checks) > maxServiceChecks {
		return nil, nil, badRequest("Invalid check: a service can have at most %d checks", maxServiceChecks)
	}
	return s, checks, nil
}

// port returns the port of a service. If the service has several, it is the default one, for applications that expect a
// single port.
func (d *serviceDefinition) port() (int, error) {
	port := d.Port
	names := make(map[string]bool)
	for _, p := range d.Ports {
		switch {
		case strings.TrimSpace(p.Name) == "":
			return 0, errors.New("Ports.Name cannot be empty")
		case p.Port < 1 || p.Port > maxPort:
			return 0, fmt.Errorf("Ports.Port %d is out of range (1 to %d)", p.Port, maxPort)
		case names[p.Name]:
			return 0, fmt.Errorf("Ports.Name %q has to be unique", p.Name)
		case p.Default && port != 0 && port != p.Port:
			return 0, errors.New("only one port can be marked as default, and it must equal Port")
		}
		names[p.Name] = true
		if p.Default {
			port = p.Port
		}
	}

	if port < 0 || port > maxPort {
		return 0, fmt.Errorf("port %d is out of range (0 to %d)", port, maxPort)
	}
	if len(d.Ports) > 0 && port == 0 {
		return 0, errors.New("one of the Ports must be marked as Default")
	}
	return port, nil
}

// Consul's limits on metadata.
const (
	maxMeta      = 64
	maxMetaKey   = 128
	maxMetaValue = 512
)

// checkMeta validates the metadata of a service or a catalog node.
//
//nolint:staticcheck // the capitalized messages are Consul's
func checkMeta(meta map[string]string) error {
	if len(meta) > maxMeta {
		return fmt.Errorf("Node metadata cannot contain more than %d key/value pairs", maxMeta)
	}

	for key, value := range meta {
		valid := !strings.ContainsFunc(key, func(r rune) bool {
			isLetter := (r >= 'A' && r <= 'Z') || (r >= 'a' && r <= 'z')
			isDigit := r >= '0' && r <= '9'
			return !isLetter && !isDigit && r != '-' && r != '_'
		})
		switch {
		case key == "":
			return fmt.Errorf("Couldn't load metadata pair ('%s', '%s'): Key cannot be blank", key, value)
		case !valid:
			return fmt.Errorf("Couldn't load metadata pair ('%s', '%s'): Key contains invalid characters", key, value)
		case len(key) > maxMetaKey:
			return fmt.Errorf("Couldn't load metadata pair ('%s', '%s'): Key is too long (limit: %d characters)",
				key, value, maxMetaKey)
		case len(value) > maxMetaValue:
			return fmt.Errorf("Couldn't load metadata pair ('%s', '%s'): Value is too long (limit: %d characters)",
				key, value, maxMetaValue)
		}
	}
	return nil
}

// isEmpty reports whether the definition has no type, and at most says when to remove the service. Consul before 1.0
// ignored such checks, and old applications still send them. Any other check without a type is an error, because an
// unchecked service must not look healthy.
func (d *checkDefinition) isEmpty() bool {
	rest := *d
	rest.CheckID = ""
	rest.ID = ""
	rest.Name = ""
	rest.Notes = ""
	rest.DeregisterCriticalServiceAfter = 0
	return string(encodeJSON(rest)) == string(encodeJSON(checkDefinition{}))
}

// isScript reports whether the check runs a program.
func (d *checkDefinition) isScript() bool {
	return len(d.Args)+len(d.ScriptArgs) > 0 || d.DockerContainerID != "" || d.Shell != ""
}

// toRecord returns the record of the check. The caller adds the service and the catalog node.
func (d *checkDefinition) toRecord() (*checkRecord, error) {
	aliased := d.AliasNode != "" || d.AliasService != ""
	targets := 0
	for _, target := range []string{d.HTTP, d.TCP, d.GRPC, d.UDP, d.H2PING, d.OSService} {
		if target != "" {
			targets++
		}
	}

	switch {
	case d.Interval > 0 && d.TTL > 0:
		return nil, badRequest("Invalid check: Interval and TTL cannot both be specified")
	case d.isScript():
		return nil, serverError("Scripts are disabled on this agent from remote calls; kvd has no script checks")
	case targets > 0 && d.Interval <= 0:
		return nil, badRequest("Invalid check: Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks")
	case aliased && d.Interval > 0:
		return nil, badRequest("Invalid check: Interval cannot be set for Alias checks")
	case aliased && d.TTL > 0:
		return nil, badRequest("Invalid check: TTL must be not be set for Alias checks")
	case targets == 0 && !aliased && d.TTL <= 0:
		return nil, badRequest("Invalid check: TTL must be > 0 for TTL checks")
	case d.UDP+d.H2PING+d.OSService != "":
		return nil, badRequest("Invalid check: kvd supports TTL, HTTP, TCP, gRPC and alias checks, but not UDP, H2PING or OSService")
	case targets > 1:
		return nil, badRequest("Invalid check: only one of HTTP, TCP and GRPC may be set")
	case d.Status != "" && !isValidStatus(d.Status):
		return nil, badRequest("Status for checks must 'passing', 'warning', 'critical'")
	case d.SuccessBeforePassing < 0 || d.FailuresBeforeCritical < 0:
		return nil, badRequest("Invalid check: SuccessBeforePassing and FailuresBeforeCritical must not be negative")
	}

	record := &checkRecord{
		check: check{
			CheckID:     d.CheckID,
			Name:        d.Name,
			Status:      d.Status,
			Notes:       d.Notes,
			ServiceTags: []string{},
		},
		TTL:       time.Duration(d.TTL),
		Successes: d.SuccessBeforePassing,
		Failures:  d.FailuresBeforeCritical,
	}
	if record.CheckID == "" {
		record.CheckID = d.ID
	}
	if record.Status == "" {
		record.Status = probe.Critical
	}
	if d.DeregisterCriticalServiceAfter > 0 {
		record.DeregisterAfter = max(time.Duration(d.DeregisterCriticalServiceAfter), minDeregisterAfter)
	}

	if targets > 0 {
		return record, d.setTarget(record)
	}
	record.Type = "ttl"
	if aliased {
		record.Type = "alias"
		record.Alias = &aliasTarget{d.AliasNode, d.AliasService}
	}
	return record, nil
}

// statusValidIntervals is the number of intervals that a status stays valid without a new probe. It gives a new shard
// leader time to take over the checks.
const statusValidIntervals = 3

// setTarget sets what a node probes, how often, and how long the result is valid.
func (d *checkDefinition) setTarget(r *checkRecord) error {
	r.Target = &probe.Target{
		HTTP:          d.HTTP,
		Method:        d.Method,
		Header:        d.Header,
		Body:          d.Body,
		TCP:           d.TCP,
		GRPC:          d.GRPC,
		TLS:           d.TCPUseTLS || d.GRPCUseTLS,
		TLSServerName: d.TLSServerName,
		TLSSkipVerify: d.TLSSkipVerify,
		Timeout:       time.Duration(d.Timeout),
	}
	if err := r.Target.Validate(); err != nil {
		return badRequest("Invalid check: %v", err)
	}

	switch {
	case d.HTTP != "":
		r.Type = "http"
	case d.TCP != "":
		r.Type = "tcp"
	default:
		r.Type = "grpc"
	}

	r.Every = max(time.Duration(d.Interval), minInterval)
	r.Interval = r.Every.String()
	if d.Timeout > 0 {
		r.Timeout = time.Duration(d.Timeout).String()
	}
	probeTimeout := min(max(r.Target.Timeout, probe.DefaultTimeout), probe.MaxTimeout)
	r.TTL = (statusValidIntervals+1)*r.Every + probeTimeout
	return nil
}

func isValidStatus(s probe.Status) bool {
	return s == probe.Passing || s == probe.Warning || s == probe.Critical
}
