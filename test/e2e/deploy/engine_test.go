//go:build deploy

package deploy

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// engineConfig limits files and processes of containers, because on some machines not even root may raise the limits.
const engineConfig = `[containers]
default_ulimits = ["nofile=16384:16384", "nproc=16384:16384"]
`

// podmanEnvironment returns an environment for podman and podman-compose.
func podmanEnvironment(t *testing.T) environment {
	t.Helper()
	config := filepath.Join(t.TempDir(), "containers.conf")
	if err := os.WriteFile(config, []byte(engineConfig), 0o600); err != nil {
		t.Fatal(err)
	}
	return environment{env: []string{
		"CONTAINERS_CONF=" + config,
		"AARDVARK_NO_PROXY=1", // do not forward DNS queries of containers to other servers
	}}
}

const (
	// image is built from deploy/Containerfile.
	image = "localhost/kvd-deploy-test"
	// goImage replaces the official image of Go.
	goImage = "localhost/kvd-deploy-test-go"
)

var buildOnce sync.Once

// buildImage builds the image once, as a user does, but without a registry: instead of the official image of Go, it uses an
// empty one with the programs, modules and build cache of this machine as mounts.
func buildImage(t *testing.T) {
	t.Helper()
	buildOnce.Do(func() {
		p := podmanEnvironment(t)
		goEnv := strings.Fields(p.run(t, "go", "env", "GOROOT", "GOMODCACHE", "GOCACHE"))
		goRoot := goEnv[0]
		modules := goEnv[1]
		cache := goEnv[2]
		p.run(t, "go", "mod", "download")

		base := filepath.Join(t.TempDir(), "Containerfile")
		lines := "FROM scratch\nENV PATH=" + goRoot + "/bin:/usr/bin HOME=/ TMPDIR=/ GOPROXY=off GOMODCACHE=" + modules + " GOCACHE=" + cache + "\n"
		if err := os.WriteFile(base, []byte(lines), 0o600); err != nil {
			t.Fatal(err)
		}
		p.run(t, "podman", "build", "-f", base, "-t", goImage, filepath.Dir(base))

		args := []string{
			"build", "--layers=false", "--network", "none", "--build-arg", "GO_IMAGE=" + goImage, "--build-arg", "VERSION=test",
			"-v", cache + ":" + cache,
		}
		for _, mount := range []string{
			"/usr:/usr", "/usr/bin:/bin", "/usr/lib:/lib", "/usr/lib64:/lib64", "/etc/ssl:/etc/ssl", goRoot + ":" + goRoot,
			modules + ":" + modules,
		} {
			args = append(args, "-v", mount+":ro")
		}
		p.run(t, "podman", append(args, "-f", "deploy/Containerfile", "-t", image, ".")...)
	})
}

// buildReleasedImage returns an image with the binaries of the latest release.
func buildReleasedImage(t *testing.T) string {
	t.Helper()
	const name = image + "-released"
	file := filepath.Join(t.TempDir(), "Containerfile")
	if err := os.WriteFile(file, []byte("FROM "+image+"\nCOPY kvd kvctl /usr/local/bin/\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	p := podmanEnvironment(t)
	p.run(t, "podman", "build", "--layers=false", "-f", file, "-t", name, filepath.Dir(cluster.BuildAsReleased(t, release.Previous.Commit)))
	t.Cleanup(func() { p.run(t, "podman", "rmi", "--force", name) })
	return name
}

func TestMain(m *testing.M) {
	status := cluster.Run(m)

	// TestManifests can run alone, on a host without podman.
	out, err := exec.Command("podman", "rmi", "--force", image, goImage).CombinedOutput()
	if err != nil && !errors.Is(err, exec.ErrNotFound) {
		fmt.Fprintf(os.Stderr, "remove images: %v\n%s", err, out)
		status = max(status, 1)
	}
	os.Exit(status)
}
