package consul

import (
	"io"
	"log"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/consul-template/config"
	"github.com/hashicorp/consul-template/manager"
	"github.com/hashicorp/consul/api"
)

// TestTemplate: consul-template updates a file when a service, its health or a key changes.
func TestTemplate(t *testing.T) {
	log.SetOutput(io.Discard) // consul-template logs each call
	addr, file := start(t, 1).Node(0).ConsulAddr, filepath.Join(t.TempDir(), "out")
	cfg := config.DefaultConfig().Merge(&config.Config{
		Consul: &config.ConsulConfig{Address: &addr},
		Templates: &config.TemplateConfigs{{
			Destination: &file,
			Contents: new(`{{range service "web"}}{{.ID}}={{.Address}}:{{.Port}} {{end}}{{range service "v1.web|any"}}{{.ID}} is {{.Status}} {{end}}` +
				`{{range services}}{{.Name}}{{.Tags}} {{end}}{{keyOrDefault "app/color" "red"}}{{range ls "app"}} {{.Key}}{{end}}`),
		}},
	})
	cfg.Finalize()

	runner, err := manager.NewRunner(cfg, false)
	if err != nil {
		t.Fatal(err)
	}
	go runner.Start()
	defer runner.Stop()

	await := func(want string) {
		t.Helper()
		for deadline := time.Now().Add(testTimeout); ; time.Sleep(10 * time.Millisecond) {
			got, err := os.ReadFile(file)
			if string(got) == want {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("the file has %q, want %q: %v", got, want, err)
			}
		}
	}
	await("consul[] red")

	consul := dial(t, addr)
	err = consul.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Name:    "web",
		Address: "10.0.0.7",
		Port:    80,
		Tags:    []string{"v1"},
		Check:   &api.AgentServiceCheck{TTL: "5m", Status: "passing"},
	})
	if err != nil {
		t.Fatal(err)
	}
	await("web=10.0.0.7:80 web is passing consul[] web[v1] red")

	if _, err := consul.KV().Put(&api.KVPair{Key: "app/color", Value: []byte("blue")}, nil); err != nil {
		t.Fatal(err)
	}
	await("web=10.0.0.7:80 web is passing consul[] web[v1] blue color")

	if err := consul.Agent().UpdateTTL("service:web", "", api.HealthCritical); err != nil {
		t.Fatal(err)
	}
	await("web is critical consul[] web[v1] blue color")
}
