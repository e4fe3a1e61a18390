//go:build deploy

package deploy

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/release"
)

// TestManifests checks the Helm chart and the plain manifests generated from it.
func TestManifests(t *testing.T) {
	t.Run("Current", func(t *testing.T) { environment{}.run(t, "scripts/manifests.sh", "--check") })
	t.Run("Lint", func(t *testing.T) { environment{}.run(t, helm, helmArgs("lint", chart, "--strict", allValues)...) })
	t.Run("Valid", testManifestsAreValid)
	t.Run("Upgrade", testManifestsMatchReleases)
	t.Run("Values", testChartValues)
	t.Run("Credentials", testChartCredentials)
	t.Run("CommonValues", testChartCommonValues)
	t.Run("Scaling", testChartScalingKeepsPods)
	t.Run("BadValues", testChartRejectsBadValues)
	t.Run("IncompleteSecret", testChartRejectsIncompleteSecret)
	t.Run("Cluster", testChartCluster)
}

// testManifestsAreValid: the manifests have only fields that Kubernetes supports, and their pods satisfy its strictest
// security standard.
func testManifestsAreValid(t *testing.T) {
	const allKinds = "NetworkPolicy PodDisruptionBudget ConfigMap Service Deployment Deployment StatefulSet CronJob Job Job"
	validator := filepath.Join(t.TempDir(), "manifests")
	environment{}.run(t, "go", "build", "-C", "test/e2e/deploy/testdata/manifests", "-ldflags=-s -w", "-o", validator)
	for _, c := range []struct{ name, text, want string }{
		{"kvd.yaml", readManifest(t, "kvd.yaml"), "Service NetworkPolicy PodDisruptionBudget StatefulSet"},
		{"secret.yaml", readManifest(t, "secret.yaml"), "ServiceAccount Role RoleBinding Job"},
		{"backup.yaml", readManifest(t, "backup.yaml"), "Deployment CronJob"},
		{"mirror.yaml", readManifest(t, "mirror.yaml"), "Deployment"},
		// The validator knows only built-in kinds.
		{"all values", render(t, allValues, "--set=serviceMonitor.enabled=false"), allKinds},
		{"no TLS", render(t, "--set=tls.enabled=false,backup.enabled=true,mirror.enabled=true"), allKinds},
		{"platform", render(t, platform, "--set=serviceMonitor.enabled=false,prometheusRule.enabled=false"),
			"NetworkPolicy PodDisruptionBudget ServiceAccount ServiceAccount ConfigMap ConfigMap Role RoleBinding Service Service " +
				"Deployment Deployment StatefulSet Job Job CronJob Job Job Job"},
	} {
		out := environment{}.run(t, "sh", "-c", `printf %s "$1" | "$0"`, validator, c.text)
		if got := strings.ReplaceAll(out, "\n", " "); got != c.want {
			t.Errorf("%s has %q, want %q", c.name, got, c.want)
		}
	}
}

// testManifestsMatchReleases: every released object keeps its name, selectors, volume claims and other immutable fields.
func testManifestsMatchReleases(t *testing.T) {
	for _, r := range release.All[1:] { // the first release has no manifests
		commit := r.Commit
		for file := range strings.FieldsSeq(environment{}.run(t, "git", "ls-tree", "--name-only", commit+":deploy/kubernetes")) {
			current := parseObjects(t, readManifest(t, file))
			for id, released := range parseObjects(t, environment{}.run(t, "git", "show", commit+":deploy/kubernetes/"+file)) {
				if current[id] == nil {
					t.Errorf("%s lacks %s of release %s", file, id, commit)
				}
				for _, name := range []string{"selector", "podSelector", "clusterIP", "serviceName", "podManagementPolicy", "volumeClaimTemplates"} {
					if got, want := field(current[id], "spec."+name), field(released, "spec."+name); !reflect.DeepEqual(got, want) {
						t.Errorf("%s: %s = %v, want %v as in release %s", id, name, got, want, commit)
					}
				}
			}
		}
	}
}

func readManifest(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(moduleDir(t), "deploy/kubernetes", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// parseObjects returns the objects of a manifest by KIND/NAME.
func parseObjects(t *testing.T, text string) map[string]any {
	t.Helper()
	objects := map[string]any{}
	for decoder := yaml.NewDecoder(strings.NewReader(text)); ; {
		var object any
		err := decoder.Decode(&object)
		if errors.Is(err, io.EOF) {
			return objects
		}
		if err != nil {
			t.Fatal(err)
		}
		objects[field(object, "kind").(string)+"/"+field(object, "metadata.name").(string)] = object
	}
}

// field returns the value at a dotted path, or nil. The path descends into the first element of a list.
func field(value any, path string) any {
	for name := range strings.SplitSeq(path, ".") {
		if list, _ := value.([]any); len(list) > 0 {
			value = list[0]
		}
		fields, _ := value.(map[string]any)
		value = fields[name]
	}
	return value
}
