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
	"slices"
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
	platform  = "--values=test/e2e/deploy/testdata/platform.yaml"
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
	const storePod = "StatefulSet/store.spec.template."
	objects := parseObjects(t, render(t, allValues)+"\n"+render(t, platform))
	for _, c := range []struct{ path, want string }{
		{"StatefulSet/db.spec.replicas", "5"},
		{"StatefulSet/db.spec.volumeClaimTemplates.spec.resources.requests.storage", "100Gi"},
		{"StatefulSet/db.spec.volumeClaimTemplates.spec.storageClassName", "fast"},
		{podSpec + "containers.image", "kvd:custom"},
		{podSpec + "containers.args", "--log-format=json"},
		{"ConfigMap/db-peers.data.KVD_INITIAL_CLUSTER", "db-4=db-4.db.prod.svc:7401"},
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
		{"Job/db-pre-rollback.spec.template.spec.containers.args", "[prepare db.prod.svc 5]"},
		{"Job/store-pre-upgrade.spec.template.spec.serviceAccountName", "<nil>"},
		{"Job/store-post-upgrade.spec.template.spec.containers.args", "finalize"},
		{storePod + "spec.terminationGracePeriodSeconds", "2592000"},
		{storePod + "spec.containers.env", "name:STOP_WAIT_SECONDS value:2591960]"},
		{podSpec + "terminationGracePeriodSeconds", "340"},
		{podSpec + "containers.env", "name:STOP_WAIT_SECONDS value:300]"},
		// kvctl's podAvailableAfter is the sum of these.
		{"StatefulSet/db.spec.minReadySeconds", "30"},
		{podSpec + "containers.readinessProbe", "periodSeconds:5 timeoutSeconds:5]"},
		{storePod + "spec.containers.args", "--tls-dir=/etc/kvd-tls --initial-users=/etc/kvd/users.yaml --await-restore"},
		{storePod + "spec.containers.env", "KVD_AUDIT_LOG"},
		{storePod + "spec.containers.volumeMounts", "/audit"},
		{storePod + "spec.volumes", "kvd.example.com,store-client,store-client.prod,"},
		{storePod + "spec.volumes", "ip-sans:192.0.2.1"},
		{"ConfigMap/store-users.data", "token-file: cart.token"},
		{"Deployment/store-backup.spec.template.spec.serviceAccountName", "store"},
		{"ServiceAccount/store.metadata.annotations.role", "backups"},
		{"Service/store-client.spec.type", "LoadBalancer"},
		{"NetworkPolicy/store.spec.ingress", "cidr:192.0.2.0/24"},
		{"ServiceMonitor/store.spec.endpoints.authorization.credentials.key", "metrics.token"},
		{"PrometheusRule/store.spec.groups.rules", "KvdAllNodesDown"},
	} {
		if got := fmt.Sprint(field(objects, c.path)); !strings.Contains(got, c.want) {
			t.Errorf("%s = %s, want it to contain %q", c.path, got, c.want)
		}
	}
}

// testChartCredentials: only an explicit value opts out of authentication, and the chart generates no Secret that it was given.
func testChartCredentials(t *testing.T) {
	for values, want := range map[string]string{
		"replicas=3":                               "create-secret",
		"auth.enabled=true":                        "create-secret --initial-users",
		"tls.issuerRef.name=ca":                    "create-secret --initial-users",
		"tls.secretName=mine":                      "",
		"auth.enabled=false":                       "create-secret --insecure",
		"tls.enabled=false":                        "--insecure",
		"auth.enabled=false,tls.issuerRef.name=ca": "--insecure",
	} {
		manifest := render(t, "--set="+values)
		got := slices.DeleteFunc([]string{"create-secret", "--initial-users", "--insecure"}, func(s string) bool { return !strings.Contains(manifest, s) })
		if strings.Join(got, " ") != want {
			t.Errorf("%s: the manifest has %q, want %q", values, got, want)
		}
	}
}

// testChartCommonValues: the values for all objects and pods reach each of them.
func testChartCommonValues(t *testing.T) {
	for id, object := range parseObjects(t, render(t, platform)) {
		wanted := map[string]any{"metadata.labels.team": "data", "metadata.annotations.owner": "data"}
		for _, pod := range []string{"spec.template", "spec.jobTemplate.spec.template"} {
			if field(object, pod) == nil {
				continue
			}
			wanted[pod+".metadata.labels.tier"] = "storage"
			wanted[pod+".metadata.annotations.mesh"] = "off"
			wanted[pod+".spec.priorityClassName"] = "high"
			wanted[pod+".spec.securityContext.runAsUser"] = nil
			wanted[pod+".spec.securityContext.fsGroup"] = nil
			wanted[pod+".spec.containers.securityContext.readOnlyRootFilesystem"] = false
		}

		for path, want := range wanted {
			if got := field(object, path); got != want {
				t.Errorf("%s: %s = %v, want %v", id, path, got, want)
			}
		}
	}
}

// testChartScalingKeepsPods: the pod template does not depend on replicas.
func testChartScalingKeepsPods(t *testing.T) {
	template := func(replicas string) string {
		return fmt.Sprint(field(parseObjects(t, render(t, platform, "--set=replicas="+replicas)), "StatefulSet/store.spec.template"))
	}
	if got, want := template("6"), template("3"); got != want {
		t.Errorf("template for 6 replicas = %s, want %s", got, want)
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
		"restore.from=s3://bucket": "require auth.enabled",
		"backup.url=/tmp":          "/backup/url",
		"podLabels.app=shop":       "cannot set app",

		"auth.enabled=true,tls.enabled=false":                  "require tls.enabled",
		"updates.finalize=true,hooks.enabled=false":            "requires hooks.enabled",
		"image.tag=" + release.All[len(release.All)-2].Version: release.Previous.String() + " or later",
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
	environment{}.run(t, kvctl, "cert", "create-key", "--users", filepath.Join(secretDir, "cluster.key"))
	host := startRenderedNodes(t, render(t, allValues, "--set=replicas=3"), secretDir)[0]

	ca := filepath.Join(secretDir, "cluster.crt")
	anonymous := environment{env: []string{"KVCTL_ENDPOINTS=" + host, "KVCTL_CA=" + ca}}
	client := environment{env: append(slices.Clone(anonymous.env), "KVCTL_TOKEN_FILE="+filepath.Join(secretDir, "admin.token"))}
	if got := client.runUntilOK(t, kvctl, "check", "health"); !strings.HasPrefix(got, "healthy: 3 nodes") {
		t.Fatalf("check health = %q, want 3 healthy nodes", got)
	}
	client.runUntilOK(t, kvctl, "put", "greeting", "hello")
	if got := client.runUntilOK(t, kvctl, "get", "greeting"); got != "hello" {
		t.Errorf("get = %q, want hello", got)
	}
	anonymous.checkDenied(t, kvctl, "get", "greeting")

	token := environment{}.run(t, "cat", filepath.Join(secretDir, "metrics.token"))
	for _, c := range []struct{ port, request, want string }{
		{"7402", "GET /version HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer " + token + "\r\n\r\n", `"` + release.Version + `"`},
		{"7402", "GET /v1/keys/greeting HTTP/1.0\r\nHost: localhost\r\n\r\n", "401 Unauthorized"},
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
	peers := dns.Replace(field(objects, "ConfigMap/db-peers.data.KVD_INITIAL_CLUSTER").(string))

	for i, host := range hosts {
		pod := strings.NewReplacer("$(POD)", fmt.Sprintf("db-%d", i), "$(NAMESPACE)", "prod", "=:", "="+host+":", "/etc/kvd", secretDir)
		cmd := exec.CommandContext(t.Context(), cluster.Build(t))
		for _, arg := range field(objects, podSpec+"containers.args").([]any) {
			cmd.Args = append(cmd.Args, dns.Replace(pod.Replace(arg.(string))))
		}

		var log strings.Builder
		cmd.Env = []string{"KVD_DATA_DIR=" + t.TempDir(), "KVD_INITIAL_CLUSTER=" + peers}
		cmd.Stderr = &log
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
