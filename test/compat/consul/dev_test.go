package consul

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestDev runs a simple Consul application against kvd dev: it registers a service, and lists its host's services.
func TestDev(t *testing.T) {
	port := cluster.FreeBase(t)
	dev := exec.CommandContext(t.Context(), cluster.Build(t), "dev", "--data-dir", t.TempDir(), "--port",
		fmt.Sprint(port), "--etcd-port", "0", "--consul-port", fmt.Sprint(port+3), "--zookeeper-port", "0")
	dev.Stderr = os.Stderr
	if err := dev.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		_ = dev.Process.Kill()
		_ = dev.Wait() // the error only says that the process was killed
	}()

	addr := fmt.Sprintf("127.0.0.1:%d", port+3)
	t.Setenv("CONSUL_HTTP_ADDR", addr) // otherwise the client uses port 8500
	for deadline := time.Now().Add(testTimeout); ; time.Sleep(10 * time.Millisecond) {
		if resp, err := http.Get("http://" + addr + "/v1/status/leader"); err == nil {
			resp.Body.Close()
			if resp.StatusCode == http.StatusOK {
				break
			}
		}
		if time.Now().After(deadline) {
			t.Fatal("kvd dev does not serve Consul's clients")
		}
	}

	client, err := api.NewClient(api.DefaultConfig())
	if err != nil {
		t.Fatal(err)
	}
	err = client.Agent().ServiceRegister(&api.AgentServiceRegistration{
		ID:      "test",
		Name:    "test",
		Tags:    []string{"test"},
		Port:    8080,
		Address: "localhost",
		Check:   &api.AgentServiceCheck{DeregisterCriticalServiceAfter: "10s"},
	})
	if err != nil {
		t.Fatal(err)
	}

	services, err := client.Agent().Services()
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range services {
		t.Log(s.ID, s.Service)
	}
	if s := services["test"]; len(services) != 1 || s == nil || s.ID != "test" || s.Service != "test" || s.Port != 8080 {
		t.Errorf("%d services, and test is %+v", len(services), s)
	}
}
