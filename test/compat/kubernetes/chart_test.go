package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const repositoryRoot = "../../.."

// releaseRow matches a commit and its version in the release table.
var releaseRow = regexp.MustCompile(`(?m)^\| ([0-9a-f]{7,}) \| ([\d.]+) \|`)

// TestChart: a real API server accepts the chart, and both the chart and the plain manifests update the objects of each
// release in place. There is no kubelet, so no pods run.
//
// KUBE_APISERVER and KVD may name prebuilt binaries.
func TestChart(t *testing.T) {
	kubeconfig := startAPIServer(t)
	t.Run("install", func(t *testing.T) {
		n := newNamespace(t, kubeconfig)
		// ServiceMonitor is not a built-in kind.
		n.installChart("--values=test/e2e/deploy/testdata/values.yaml", "--set=serviceMonitor.enabled=false")
		n.checkStatefulSet("--listen-zookeeper")
		scaleDown := []string{"upgrade", "kvd", "deploy/helm/kvd", "--reset-then-reuse-values", "--set=replicas=1"}
		if out, err := n.command("helm", scaleDown...).CombinedOutput(); err == nil || !strings.Contains(string(out), "decommission") {
			t.Errorf("scaling down with Helm alone: got %v and %q, want advice to decommission nodes", err, out)
		}
		n.run("kubectl", "scale", "statefulset/kvd", "--replicas=1")
		n.run("helm", scaleDown...)
		n.checkStatefulSet("--listen-zookeeper")
	})

	table, err := os.ReadFile(filepath.Join(repositoryRoot, "docs/internals/formats.md"))
	if err != nil {
		t.Fatal(err)
	}
	releases := releaseRow.FindAllStringSubmatch(string(table), -1)
	if len(releases) < 2 {
		t.Fatalf("found %d releases in the release table, want at least 2", len(releases))
	}
	for _, row := range releases[1:] { // the first release has no manifests
		commit, version := row[1], row[2]
		t.Run(version+"/manifests", func(t *testing.T) {
			n := newNamespace(t, kubeconfig)
			n.upgradeFrom(commit, func() { n.run("kubectl", "apply", "--warnings-as-errors", "--filename=deploy/kubernetes") })
		})
		t.Run(version+"/chart", func(t *testing.T) {
			n := newNamespace(t, kubeconfig)
			n.upgradeFrom(commit, func() { n.installChart("--take-ownership", "--server-side=false") })
			n.installChart("--set=replicas=5")
			n.checkStatefulSet("kvd-4=")
		})
	}
}

// startAPIServer starts a kube-apiserver backed by kvd, and returns the path of a kubeconfig for it.
func startAPIServer(t *testing.T) string {
	o := options{servers: 1, tls: true, dir: t.TempDir(), apiserver: os.Getenv("KUBE_APISERVER"), kvd: os.Getenv("KVD")}
	if err := build(t.Context(), &o); err != nil {
		t.Fatal(err)
	}
	nodes, err := startCluster(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(nodes.close)
	all, err := startServers(t.Context(), o, nodes)
	t.Cleanup(all.close)
	if err != nil {
		t.Fatal(err)
	}
	config := fmt.Appendf(nil, `apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: %q, tls-server-name: kubernetes, certificate-authority: %q}}]
users: [{name: test, user: {token: %q}}]
`, all[0].url, filepath.Join(o.dir, all[0].name, "apiserver.crt"), checkerToken)
	path := filepath.Join(o.dir, "kubeconfig")
	if err := os.WriteFile(path, config, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// testNamespace runs helm and kubectl in a Kubernetes namespace that belongs to one test.
type testNamespace struct {
	t                *testing.T
	name, kubeconfig string
}

func newNamespace(t *testing.T, kubeconfig string) testNamespace {
	n := testNamespace{t, strings.NewReplacer("/", "-", ".", "-").Replace(strings.ToLower(t.Name())), kubeconfig}
	n.run("kubectl", "create", "namespace", n.name)
	return n
}

func (n testNamespace) command(tool string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(n.t.Context(), ".tools/"+tool, append(args, "--kubeconfig="+n.kubeconfig, "--namespace="+n.name)...)
	cmd.Dir = repositoryRoot
	// Inherit nothing: variables such as HELM_KUBEAPISERVER override the kubeconfig.
	cmd.Env = []string{"HOME=" + filepath.Dir(n.kubeconfig)}
	return cmd
}

func (n testNamespace) run(tool string, args ...string) string {
	n.t.Helper()
	cmd := n.command(tool, args...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		n.t.Fatalf("%s: %v\n%s", cmd, err, out)
	}
	return string(out)
}

func (n testNamespace) installChart(flags ...string) {
	n.t.Helper()
	args := []string{"upgrade", "--install", "kvd", "deploy/helm/kvd", "--set=image.repository=kvd,backup.enabled=true,mirror.enabled=true"}
	n.run("helm", append(args, flags...)...)
}

func (n testNamespace) checkStatefulSet(wantArg string) {
	n.t.Helper()
	got := n.run("kubectl", "get", "statefulset/kvd", "--output=jsonpath={.spec.template.spec.containers[0].args}")
	if !strings.Contains(got, wantArg) {
		n.t.Errorf("args = %s, want them to contain %s", got, wantArg)
	}
}

// upgradeFrom applies the manifests of a commit, calls upgrade, and checks that it did not replace any object.
func (n testNamespace) upgradeFrom(commit string, upgrade func()) {
	n.t.Helper()
	dir := n.t.TempDir()
	const extract = `git -C "$0" archive "$1:deploy/kubernetes" | tar -xC "$2"`
	if _, err := commandOutput(n.t.Context(), "sh", "-c", extract, repositoryRoot, commit, dir); err != nil {
		n.t.Fatal(err)
	}
	const uids = "--output=jsonpath={.items[*].metadata.uid}"
	before := n.run("kubectl", "apply", "--filename="+dir, uids)
	upgrade()
	if after := n.run("kubectl", "get", "--filename="+dir, uids); after == "" || after != before {
		n.t.Errorf("UIDs after the upgrade = %q, want %q", after, before)
	}
	n.checkStatefulSet("--listen-etcd")
}
