package arch

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
)

// TestVersionsAgree: the chart, the manifests, the image, the packages and the manual have the version in the source.
func TestVersionsAgree(t *testing.T) {
	const image = `/kvd:([^"\s]+)`
	for file, pattern := range map[string]string{
		"deploy/helm/kvd/Chart.yaml":    `(?m)^(?:version|appVersion): (.*)`,
		"deploy/kubernetes/kvd.yaml":    image,
		"deploy/kubernetes/backup.yaml": image,
		"deploy/kubernetes/mirror.yaml": image,
		"deploy/Containerfile":          `ARG VERSION=(.*)`,
		"docs/operations/deployment.md": `kvd[_:](\d[\d.]+)`,
		"docs/operations/kubernetes.md": `kvd:(\d[\d.]+)`,
		"docs/internals/formats.md":     `\| current \| (\S+) \|`,
	} {
		text, err := os.ReadFile("../../" + file)
		if err != nil {
			t.Fatal(err)
		}

		matches := regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1)
		if len(matches) == 0 {
			t.Errorf("%s has no version that matches %s", file, pattern)
		}
		for _, m := range matches {
			if m[1] != release.Version {
				t.Errorf("%s has version %s, want %s", file, m[1], release.Version)
			}
		}
	}

	out, err := exec.CommandContext(t.Context(), "env", "-u", "VERSION", "-u", "MAKEFLAGS", "make", "-C", "../..", "-n", "dist").CombinedOutput()
	if want := "VERSION=" + release.Version + " "; err != nil || !strings.Contains(string(out), want) {
		t.Errorf("make -n dist: got %q and error %v, want %q", out, err, want)
	}
}
