//go:build deploy

package chart

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

const (
	repositoryRoot = "../../.."
	chartDir       = "deploy/helm/kvd"

	// oldCommit is the first release with a chart, which cannot be upgraded one pod at a time.
	oldCommit = "db11bf89"

	// Images with these tags have the binaries of oldCommit and of the latest release.
	oldTag      = "old"
	releasedTag = "released"

	// workDirEnv is set only inside the namespaces.
	workDirEnv     = "CHART_TEST_DIR"
	binEnv         = "KVD_BIN"
	oldBinEnv      = "KVD_OLD_BIN"
	releasedBinEnv = "KVD_RELEASED_BIN"
)

func TestMain(m *testing.M) { os.Exit(cluster.Run(m)) }

// TestChart runs each phase in a Kubernetes namespace of its own.
func TestChart(t *testing.T) {
	if os.Getenv(workDirEnv) == "" || os.Getpid() != 1 {
		rerunInNamespaces(t)
		return
	}

	plane := startControlPlane(t, os.Getenv(workDirEnv))
	for name, phase := range map[string]func(*namespace){
		"objects":   testObjects,
		"scale":     testScale,
		"single":    testSingleNode,
		"update":    testUpdateWithPodDown,
		"upgrade":   testUpgradeFromChart,
		"open":      testUpgradeOpenCluster,
		"old":       testUpgradeFromOldChart,
		"manifests": testManifests,
		"adopt":     testUpgradeFromManifests,
		"restore":   testInstallAndRestore,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			phase(plane.newNamespace(t))
		})
	}
}

// rerunInNamespaces builds the binaries, which may need the network, and runs the test again as PID 1. When that process
// exits, the kernel removes its children, mounts and interfaces.
func rerunInNamespaces(t *testing.T) {
	var bins []string
	for name, build := range map[string]func() string{
		binEnv:         func() string { return cluster.Build(t) },
		oldBinEnv:      func() string { return cluster.BuildAsReleased(t, oldCommit) },
		releasedBinEnv: func() string { return cluster.BuildAsReleased(t, release.Previous.Commit) },
	} {
		bin := os.Getenv(name)
		if bin == "" {
			bin = filepath.Dir(build())
			noError(t, os.Chmod(bin, 0o755))
		}
		bins = append(bins, name+"="+bin)
	}

	cmd := exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child", os.Args[0])
	for _, name := range []string{"test.run", "test.v", "test.timeout", "test.parallel"} {
		cmd.Args = append(cmd.Args, "-"+name+"="+flag.Lookup(name).Value.String())
	}

	// Inherit nothing else: variables such as HELM_KUBEAPISERVER override the kubeconfig.
	dir := t.TempDir()
	cmd.Env = append(bins, "PATH="+os.Getenv("PATH"), "HOME="+dir, workDirEnv+"="+dir)
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	if err := cmd.Run(); err != nil {
		t.Fatalf("the test failed in its namespaces: %v", err)
	}
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
