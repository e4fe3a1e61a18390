//go:build deploy

package deploy

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/release"
)

const (
	composeFile = "deploy/compose.yaml"
	project     = "kvd-deploy-test"
)

// composeCluster has the three nodes of deploy/compose.yaml.
type composeCluster struct {
	environment
	file        string
	healthCheck []string // command of the health check
}

func newComposeCluster(t *testing.T) *composeCluster {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(moduleDir(t), composeFile))
	if err != nil {
		t.Fatal(err)
	}

	var file struct {
		Services map[string]struct {
			Healthcheck struct{ Test []string }
		}
	}
	if err := yaml.Unmarshal(text, &file); err != nil {
		t.Fatal(err)
	}
	test := file.Services["kvd-1"].Healthcheck.Test
	if len(test) < 2 || test[0] != "CMD" {
		t.Fatalf("the health check is %q, want a CMD, because the image has no shell", test)
	}

	c := &composeCluster{environment: podmanEnvironment(t), file: composeFile, healthCheck: test[1:]}
	c.env = append(c.env, "KVD_IMAGE="+image)
	return c
}

// up starts the nodes that do not run.
func (c *composeCluster) up(t *testing.T) {
	t.Helper()
	c.run(t, "podman-compose", "-p", project, "-f", c.file, "up", "--detach", "--no-build")
}

// down stops and removes the containers, and with "--volumes" their data.
func (c *composeCluster) down(t *testing.T, flags ...string) {
	t.Helper()
	c.run(t, "podman-compose", append([]string{"-p", project, "-f", c.file, "down"}, flags...)...)
	c.run(t, "podman", "network", "rm", "--force", project+"_kvd") // podman-compose does not remove it
}

func containerName(service string) string { return project + "_" + service + "_1" }

// kvctl calls kvctl in the container of a node until it succeeds.
func (c *composeCluster) kvctl(t *testing.T, service string, args ...string) string {
	t.Helper()
	return c.runUntilOK(t, "podman", append([]string{"exec", containerName(service), "kvctl"}, args...)...)
}

// awaitHealthy waits until the health check of a node succeeds.
func (c *composeCluster) awaitHealthy(t *testing.T, service string) {
	t.Helper()
	c.runUntilOK(t, "podman", append([]string{"exec", containerName(service)}, c.healthCheck...)...)
}

// TestCompose: one command starts three nodes that require a token. They serve while one of them is dead, accept it again,
// and keep their data when all containers are replaced.
func TestCompose(t *testing.T) {
	buildImage(t)
	c := newComposeCluster(t)
	c.down(t, "--volumes") // remove what an interrupted run may have left
	c.up(t)
	t.Cleanup(func() { c.down(t, "--volumes") })

	services := []string{"kvd-1", "kvd-2", "kvd-3"}
	for _, s := range services {
		c.awaitHealthy(t, s)
	}
	c.kvctl(t, "kvd-1", "put", "greeting", "hello")
	c.checkDenied(t, "podman", "exec", "--env=KVCTL_TOKEN_FILE=", containerName("kvd-1"), "kvctl", "get", "greeting")
	if log := c.run(t, "podman", "logs", containerName("key")); !strings.Contains(log, "/etc/kvd/admin.token") {
		t.Errorf("the key service logs %q, want the path of the token", log)
	}
	c.checkConfined(t, "kvd-1")

	c.run(t, "podman", "kill", containerName("kvd-1"))
	if got := c.kvctl(t, "kvd-2", "get", "greeting"); got != "hello" {
		t.Errorf("without kvd-1 the greeting is %q", got)
	}
	c.kvctl(t, "kvd-2", "put", "greeting", "still here")
	c.awaitHealthy(t, "kvd-2")
	c.run(t, "podman", "start", containerName("kvd-1"))
	c.kvctl(t, "kvd-1", "check", "health")

	c.run(t, "podman", "stop", "--time", "40", containerName("kvd-3"))
	if status := c.run(t, "podman", "inspect", "--format", "{{.State.ExitCode}}", containerName("kvd-3")); status != "0" {
		t.Errorf("a stopped node ends with exit status %s", status)
	}
	c.down(t)
	c.up(t)
	if got := c.kvctl(t, "kvd-3", "get", "greeting"); got != "still here" {
		t.Errorf("in new containers the greeting is %q", got)
	}
}

// TestComposeUpgrade: the cluster of the previous release's file and image keeps its data and its users, and can rebuild a node.
func TestComposeUpgrade(t *testing.T) {
	buildImage(t)
	c := newComposeCluster(t)
	released := *c
	released.env = append(slices.Clone(c.env), "KVD_IMAGE="+buildReleasedImage(t))
	released.file = filepath.Join(t.TempDir(), "compose.yaml")
	if err := os.WriteFile(released.file, []byte(c.run(t, "git", "show", release.Previous.Commit+":"+composeFile)), 0o600); err != nil {
		t.Fatal(err)
	}
	c.down(t, "--volumes")
	t.Cleanup(func() { c.down(t, "--volumes") })

	released.up(t)
	released.kvctl(t, "kvd-1", "put", "greeting", "hello")
	released.kvctl(t, "kvd-1", "check", "health")
	released.down(t)

	c.run(t, "podman", "volume", "rm", project+"_kvd-1")
	c.up(t)
	for _, s := range []string{"kvd-1", "kvd-2", "kvd-3"} {
		c.awaitHealthy(t, s)
	}
	if got := c.kvctl(t, "kvd-1", "get", "greeting"); got != "hello" {
		t.Errorf("after the upgrade, the greeting is %q", got)
	}
	c.checkDenied(t, "podman", "exec", "--env=KVCTL_TOKEN_FILE=", containerName("kvd-1"), "kvctl", "get", "greeting")
}

// checkConfined checks that a node has no privileges that it does not need.
func (c *composeCluster) checkConfined(t *testing.T, service string) {
	t.Helper()
	proc := "/proc/" + c.run(t, "podman", "inspect", "--format", "{{.State.Pid}}", containerName(service))
	status, err := os.ReadFile(proc + "/status")
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"Uid:\t65532\t65532", "Gid:\t65532\t65532", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1"} {
		if !strings.Contains(string(status), want) {
			t.Errorf("the node's process lacks %q:\n%s", want, status)
		}
	}

	mounts, err := os.ReadFile(proc + "/mounts")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(mounts)) {
		if f := strings.Fields(line); f[1] == "/" && !strings.HasPrefix(f[3], "ro") {
			t.Errorf("the node can write to its root: %s", line)
		}
	}
}
