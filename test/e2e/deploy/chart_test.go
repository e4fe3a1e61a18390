//go:build deploy

package deploy

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

const (
	helm      = ".tools/helm"
	chart     = "deploy/helm/kvd"
	allValues = "--values=test/e2e/deploy/testdata/values.yaml"
	podSpec   = "StatefulSet/db.spec.template.spec."
)

// helmArgs adds the required values, and an empty kubeconfig so that Helm never contacts the developer's cluster.
func helmArgs(command string, args ...string) []string {
	return append([]string{command, "--kubeconfig=" + os.DevNull, "--namespace=prod", "--set=image.repository=kvd"}, args...)
}

// render returns the manifest of a release named db.
func render(t *testing.T, flags ...string) string {
	t.Helper()
	return environment{}.run(t, helm, append(helmArgs("template", "db", chart), flags...)...)
}

// testChartValues: values end up in the right fields.
func testChartValues(t *testing.T) {
	objects := parseObjects(t, render(t, allValues))
	for _, c := range []struct{ path, want string }{
		{"StatefulSet/db.spec.replicas", "5"},
		{"StatefulSet/db.spec.volumeClaimTemplates.spec.resources.requests.storage", "100Gi"},
		{"StatefulSet/db.spec.volumeClaimTemplates.spec.storageClassName", "fast"},
		{podSpec + "containers.image", "kvd:custom"},
		{podSpec + "containers.args", "db-4=db-4.db.$(NAMESPACE).svc:7401 --log-format=json"},
		{podSpec + "containers.resources.limits.memory", "8Gi"},
		{podSpec + "containers.env", "spec.nodeName"},
		{podSpec + "affinity", "<nil>"},
		{podSpec + "topologySpreadConstraints", "zone whenUnsatisfiable:DoNotSchedule"},
		{podSpec + "volumes.projected.sources.secret.name", "my-key"},
		{"Service/db.spec.ports", "name:consul port:18500"},
		{"NetworkPolicy/db.spec.ingress", "port:zookeeper"},
		{"NetworkPolicy/db.spec.ingress", "name:monitoring"},
		{"Deployment/db-backup.spec.template.spec.containers.envFrom.secretRef.name", "my-bucket"},
		{"Deployment/db-mirror.spec.template.spec.containers.args", "follow north"},
		{"CronJob/db-backup-check.spec.schedule", "@daily"},
		{"ServiceMonitor/db.metadata.labels.release", "prometheus"},
		{"ServiceMonitor/db.spec.endpoints.tlsConfig.serverName", "db.prod.svc"},
		{"ServiceMonitor/db.spec.endpoints.tlsConfig.ca.configMap.name", "my-ca"},
		{"ServiceMonitor/db.spec.endpoints.authorization.credentials.name", "my-token"},
	} {
		if got := fmt.Sprint(field(objects, c.path)); !strings.Contains(got, c.want) {
			t.Errorf("%s = %s, want it to contain %q", c.path, got, c.want)
		}
	}
}

// testChartRejectsBadValues: the error names the offending value.
func testChartRejectsBadValues(t *testing.T) {
	for value, want := range map[string]string{
		"replicas=0":               "/replicas",
		"replicaCount=3":           "replicaCount",
		"storage.size=20GB":        "/storage/size",
		"zones.failureDomain=rack": "/zones/failureDomain",
		"image.repository=":        "set image.repository",
		"gateways.etcd.port=7401":  "7401 is already the peer port",
	} {
		out, err := environment{}.tryRun(t, helm, helmArgs("template", "db", chart, "--set="+value)...)
		if err == nil || !strings.Contains(out, want) {
			t.Errorf("--set %s: got %v and %.300q, want an error containing %q", value, err, out, want)
		}
	}
}

// testChartCluster: nodes started with the rendered arguments form a cluster and serve every gateway over TLS.
func testChartCluster(t *testing.T) {
	secretDir := t.TempDir()
	kvctl := filepath.Join(filepath.Dir(cluster.Build(t)), "kvctl")
	environment{}.run(t, kvctl, "cert", "create-key", filepath.Join(secretDir, "cluster.key"))
	host := startRenderedNodes(t, render(t, allValues, "--set=replicas=3"), secretDir)[0]

	ca := filepath.Join(secretDir, "cluster.crt")
	client := environment{env: []string{"KVCTL_ENDPOINTS=" + host, "KVCTL_CA=" + ca}}
	if got := client.runUntilOK(t, kvctl, "check", "health"); !strings.HasPrefix(got, "healthy: 3 nodes") {
		t.Fatalf("check health = %q, want 3 healthy nodes", got)
	}
	client.runUntilOK(t, kvctl, "put", "greeting", "hello")
	if got := client.runUntilOK(t, kvctl, "get", "greeting"); got != "hello" {
		t.Errorf("get = %q, want hello", got)
	}
	for _, c := range []struct{ port, request, want string }{
		{"7402", "GET /version HTTP/1.0\r\nHost: localhost\r\n\r\n", `"` + release.Version + `"`},
		{"12379", "GET /version HTTP/1.0\r\nHost: localhost\r\n\r\n", "etcdserver"},
		{"18500", "GET /v1/status/leader HTTP/1.0\r\nHost: localhost\r\n\r\n", "200 OK"},
		{"12181", "ruok", "imok"},
	} {
		if got, err := exchangeTLS(net.JoinHostPort(host, c.port), ca, c.request); !strings.Contains(got, c.want) {
			t.Errorf("port %s: got %q and error %v, want %q", c.port, got, err, c.want)
		}
	}
}

// startRenderedNodes runs each pod of the StatefulSet as a process. It returns the loopback addresses that stand in for
// the pods' DNS names.
func startRenderedNodes(t *testing.T, manifest, secretDir string) (hosts []string) {
	t.Helper()
	objects := parseObjects(t, manifest)
	var names []string
	for i := range field(objects, "StatefulSet/db.spec.replicas").(int) {
		hosts = append(hosts, loopback.Host(t))
		names = append(names, fmt.Sprintf("db-%d.db.prod.svc", i), hosts[i])
	}
	dns := strings.NewReplacer(names...)
	for i, host := range hosts {
		pod := strings.NewReplacer("$(POD)", fmt.Sprintf("db-%d", i), "$(NAMESPACE)", "prod", "=:", "="+host+":", "/etc/kvd", secretDir)
		cmd := exec.CommandContext(t.Context(), cluster.Build(t))
		for _, arg := range field(objects, podSpec+"containers.args").([]any) {
			cmd.Args = append(cmd.Args, dns.Replace(pod.Replace(arg.(string))))
		}
		var log strings.Builder
		cmd.Env, cmd.Stderr = []string{"KVD_DATA_DIR=" + t.TempDir()}, &log
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			cmd.Wait()
			if t.Failed() {
				t.Logf("%s\n%s", cmd, &log)
			}
		})
	}
	return hosts
}

// exchangeTLS sends a request and reads until EOF. The certificate must be valid for the name in tls.extraHosts.
func exchangeTLS(addr, caFile, request string) (string, error) {
	ca, err := os.ReadFile(caFile)
	if err != nil {
		return "", err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "kvd.example.com"}
	config.RootCAs.AppendCertsFromPEM(ca)
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: readyTimeout}, "tcp", addr, config)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(readyTimeout))
	if _, err := io.WriteString(conn, request); err != nil {
		return "", err
	}
	response, err := io.ReadAll(conn)
	return string(response), err
}
