package consul

import (
	"maps"
	"net"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/discovery"
	discoverer "github.com/prometheus/prometheus/discovery/consul"
	"github.com/prometheus/prometheus/discovery/targetgroup"
	"go.yaml.in/yaml/v2"

	"github.com/kvd-io/kvd/client"
)

// targets has what Prometheus scrapes: addresses with their labels.
type targets struct {
	changes chan []*targetgroup.Group
	groups  map[string]*targetgroup.Group // by source
}

// startDiscovery starts Prometheus' service discovery with the given consul_sd_configs.
func startDiscovery(t *testing.T, addr, config string) *targets {
	t.Helper()
	var cfg discoverer.SDConfig
	if err := yaml.UnmarshalStrict([]byte("server: "+addr+"\nrefresh_interval: 10ms\n"+config), &cfg); err != nil {
		t.Fatal(err)
	}
	registry := prometheus.NewRegistry()
	metrics := cfg.NewDiscovererMetrics(registry, discovery.NewRefreshMetrics(registry))
	d, err := cfg.NewDiscoverer(discovery.DiscovererOptions{Metrics: metrics})
	if err != nil {
		t.Fatal(err)
	}
	found := &targets{make(chan []*targetgroup.Group), map[string]*targetgroup.Group{}}
	go d.Run(t.Context(), found.changes) // ends after the context
	return found
}

// await waits until Prometheus has exactly these addresses, each with at least these labels. The prefix
// "__meta_consul_" is left out.
func (ts *targets) await(t *testing.T, want map[string]map[string]string) {
	t.Helper()
	timeout := time.After(testTimeout)
	for {
		got := ts.labels(want)
		if reflect.DeepEqual(got, want) {
			return
		}
		select {
		case changed := <-ts.changes:
			for _, g := range changed {
				ts.groups[g.Source] = g
			}
		case <-timeout:
			t.Fatalf("Prometheus has the targets\n%v, want\n%v", got, want)
		}
	}
}

// labels returns the labels of all targets. For wanted addresses, it returns only the wanted labels.
func (ts *targets) labels(want map[string]map[string]string) map[string]map[string]string {
	got := map[string]map[string]string{}
	for _, g := range ts.groups {
		for _, target := range g.Targets {
			addr, labels := string(target["__address__"]), map[string]string{}
			for name, value := range g.Labels.Merge(target) {
				labels[strings.TrimPrefix(string(name), "__meta_consul_")] = string(value)
			}
			if wanted := want[addr]; wanted != nil {
				maps.DeleteFunc(labels, func(name, _ string) bool { _, ok := wanted[name]; return !ok })
			}
			got[addr] = labels
		}
	}
	return got
}

// TestPrometheus: Prometheus' service discovery follows services that are added, changed, unhealthy and removed, with
// configurations as users write them.
func TestPrometheus(t *testing.T) {
	c := start(t, 1)
	addr := c.Node(0).ConsulAddr
	consul := dial(t, addr)
	register := func(s api.AgentServiceRegistration) {
		t.Helper()
		if err := consul.Agent().ServiceRegister(&s); err != nil {
			t.Fatal(err)
		}
	}

	unfiltered := startDiscovery(t, addr, "")
	tagged := startDiscovery(t, addr, "services: [web]\ntags: [v1, blue]\nallow_stale: false")
	filtered := startDiscovery(t, addr, `filter: '"v1" in ServiceTags'`+"\nhealth_filter: 'Service.Meta.team == shop'")
	onMachines := startDiscovery(t, addr, "node_meta: {rack: r7}\ndatacenter: dc1\ntag_separator: ;")

	host, _, _ := net.SplitHostPort(addr)
	self, without := host+":8300", host+":81"
	web := map[string]string{
		"address": host, "node": c.Node(0).Name, "dc": "dc1", "service": "web", "service_id": "web-1", "service_address": "10.0.0.7",
		"service_port": "80", "tags": ",v1,blue,", "service_metadata_team": "shop", "tagged_address_lan": host, "health": "passing",
	}
	consulService := map[string]string{"service": "consul"}
	first := api.AgentServiceRegistration{
		ID:      "web-1",
		Name:    "web",
		Address: "10.0.0.7",
		Port:    80,
		Tags:    []string{"v1", "blue"},
		Meta:    map[string]string{"team": "shop"},
		Check:   &api.AgentServiceCheck{TTL: "5m", Status: "passing"},
	}

	register(first)
	register(api.AgentServiceRegistration{ID: "web-2", Name: "web", Port: 81, Tags: []string{"v2"}})
	second := map[string]string{"service_id": "web-2", "service_address": "", "tags": ",v2,"}
	unfiltered.await(t, map[string]map[string]string{self: consulService, "10.0.0.7:80": web, without: second})
	tagged.await(t, map[string]map[string]string{"10.0.0.7:80": web})
	filtered.await(t, map[string]map[string]string{"10.0.0.7:80": web})

	if err := consul.Agent().UpdateTTL("service:web-1", "no disk", api.HealthCritical); err != nil {
		t.Fatal(err)
	}
	web["health"] = "critical"
	unfiltered.await(t, map[string]map[string]string{self: consulService, "10.0.0.7:80": web, without: second})
	tagged.await(t, map[string]map[string]string{"10.0.0.7:80": web})

	first.Port, first.Tags = 8080, []string{"v1"}
	register(first)
	web["service_port"], web["tags"] = "8080", ",v1,"
	delete(web, "health")
	unfiltered.await(t, map[string]map[string]string{self: consulService, "10.0.0.7:8080": web, without: second})
	tagged.await(t, map[string]map[string]string{})

	_, err := consul.Catalog().Register(&api.CatalogRegistration{
		Node:     "db-host",
		Address:  "10.0.0.9",
		NodeMeta: map[string]string{"rack": "r7"},
		Service:  &api.AgentService{Service: "db", Port: 5432, Tags: []string{"main", "x"}},
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	onMachines.await(t, map[string]map[string]string{"10.0.0.9:5432": {"node": "db-host", "metadata_rack": "r7", "tags": ";main;x;"}})

	for _, id := range []string{"web-1", "web-2"} {
		if err := consul.Agent().ServiceDeregister(id); err != nil {
			t.Fatal(err)
		}
	}
	unfiltered.await(t, map[string]map[string]string{self: consulService, "10.0.0.9:5432": {"service": "db"}})
	filtered.await(t, map[string]map[string]string{})
}

// TestPrometheusToken: with access control, Prometheus needs a token that may read the catalog.
func TestPrometheusToken(t *testing.T) {
	c := start(t, 1)
	socket, err := client.New(client.Config{Endpoints: []string{"unix:" + filepath.Join(c.Node(0).DataDir, "admin.sock")}})
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	if err := dial(t, c.Node(0).ConsulAddr).Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "web", Port: 80}); err != nil {
		t.Fatal(err)
	}

	if _, err := socket.Admin().UpdateRole(t.Context(),
		client.RoleChange{Name: "monitoring", Grant: []client.Permission{{Kind: "read", Prefix: "{consul/dc1}s"}}}); err != nil {
		t.Fatal(err)
	}
	var tokens []string
	for _, user := range [][2]string{{"root", "admin"}, {"prometheus", "monitoring"}} {
		created, err := socket.Admin().UpdateUser(t.Context(), client.UserChange{Name: user[0], Create: true, AddRoles: user[1:], Token: new(client.NewToken)})
		if err != nil {
			t.Fatal(err)
		}
		tokens = append(tokens, created.Token)
	}

	root, err := client.New(client.Config{Endpoints: c.Endpoints(), Token: tokens[0]})
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	if _, err := root.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}

	host, _, _ := net.SplitHostPort(c.Node(0).ConsulAddr)
	want := map[string]map[string]string{host + ":80": {"service": "web"}}
	startDiscovery(t, c.Node(0).ConsulAddr, "services: [web]\ntoken: "+tokens[1]).await(t, want)
	startDiscovery(t, c.Node(0).ConsulAddr, "services: [web]\nauthorization: {credentials: "+tokens[1]+"}").await(t, want)
}
