//go:build deploy

package deploy

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"
)

// pods simulates the StatefulSet of deploy/kubernetes/kvd.yaml with plain containers, because a test machine is too
// small for Kubernetes. The containers have the same arguments and DNS names as the pods.
type pods struct {
	environment
	args         []string
	containerEnv []variable
}

// variable is a setting in the environment of a container.
type variable struct{ Name, Value string }

const (
	podNetwork = "kvd-deploy-test-pods"
	podSecret  = podNetwork + "-secret" // the volume with the credentials
)

// serviceEnv has the variables that Kubernetes sets in all pods because of the service kvd. kvd must not take them for
// settings.
var serviceEnv = []string{
	"KVD_SERVICE_HOST=192.0.2.1", "KVD_SERVICE_PORT=7400", "KVD_SERVICE_PORT_CLIENT=7400",
	"KVD_PORT=tcp://192.0.2.1:7400", "KVD_PORT_7400_TCP=tcp://192.0.2.1:7400",
	"KVD_PORT_7400_TCP_PROTO=tcp", "KVD_PORT_7400_TCP_PORT=7400", "KVD_PORT_7400_TCP_ADDR=192.0.2.1",
}

func newPods(t *testing.T) *pods {
	t.Helper()
	p := &pods{environment: podmanEnvironment(t)}
	file, err := os.Open(filepath.Join(moduleDir(t), "deploy/kubernetes/kvd.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	for decoder := yaml.NewDecoder(file); p.args == nil; {
		var object struct {
			Kind string
			Spec struct {
				Template struct {
					Spec struct {
						Containers []struct {
							Args []string
							Env  []variable
						}
					}
				}
			}
		}
		if err := decoder.Decode(&object); err != nil {
			t.Fatalf("find the StatefulSet: %v", err)
		}
		if object.Kind == "StatefulSet" {
			p.args, p.containerEnv = object.Spec.Template.Spec.Containers[0].Args, object.Spec.Template.Spec.Containers[0].Env
		}
	}

	p.remove(t)
	p.run(t, "podman", "network", "create", "--internal", podNetwork)
	t.Cleanup(func() { p.remove(t) })
	p.run(t, "podman", "run", "--rm", "--network", "none", "--volume", podSecret+":/etc/kvd", "--entrypoint", "kvctl", image,
		"cert", "create-key", "--users", "/etc/kvd/cluster.key")
	return p
}

// remove removes the containers, volumes and the network of all pods.
func (p *pods) remove(t *testing.T) {
	t.Helper()
	for n := range 5 {
		p.run(t, "podman", "rm", "--force", "--ignore", "--time", "0", podContainer(n))
		p.run(t, "podman", "volume", "rm", "--force", podContainer(n))
	}
	p.run(t, "podman", "volume", "rm", "--force", podSecret)
	p.run(t, "podman", "network", "rm", "--force", podNetwork)
}

func podContainer(n int) string { return fmt.Sprintf("%s-%d", podNetwork, n) }

// start starts pods, with their volumes from earlier starts.
func (p *pods) start(t *testing.T, numbers ...int) {
	t.Helper()
	for _, n := range numbers {
		name := fmt.Sprintf("kvd-%d", n)
		args := []string{"run", "--detach", "--name", podContainer(n), "--hostname", name,
			"--network", podNetwork, "--network-alias", name + ".kvd.default.svc",
			"--read-only", "--cap-drop", "all", "--security-opt", "no-new-privileges", "--volume", podContainer(n) + ":/var/lib/kvd",
			"--volume", podSecret + ":/etc/kvd:ro"}
		for _, v := range p.containerEnv {
			args = append(args, "--env", v.Name+"="+v.Value) // the value is empty if it refers to a field of the pod
		}
		for _, env := range serviceEnv {
			args = append(args, "--env", env)
		}

		args = append(args, image)
		for _, arg := range p.args {
			args = append(args, strings.NewReplacer("$(POD)", name, "$(NAMESPACE)", "default").Replace(arg))
		}
		p.run(t, "podman", args...)
	}
}

// stop stops pods as Kubernetes does, and keeps their volumes.
func (p *pods) stop(t *testing.T, numbers ...int) {
	t.Helper()
	for _, n := range numbers {
		p.run(t, "podman", "stop", "--time", "40", podContainer(n))
		p.run(t, "podman", "rm", podContainer(n))
	}
}

// kvctl calls kvctl as the administrator in the first pod until it succeeds.
func (p *pods) kvctl(t *testing.T, args ...string) string {
	t.Helper()
	return p.runUntilOK(t, "podman", append([]string{"exec", podContainer(0), "kvctl", "--token-file=/etc/kvd/admin.token"}, args...)...)
}

// awaitNodes waits until the cluster has the given number of nodes, and all are ready.
func (p *pods) awaitNodes(t *testing.T, want int) {
	t.Helper()
	prefix := fmt.Sprintf("healthy: %d nodes", want)
	for began := time.Now(); ; time.Sleep(time.Second) {
		got := p.kvctl(t, "check", "health")
		if strings.HasPrefix(got, prefix) {
			return
		}
		if time.Since(began) > readyTimeout {
			t.Fatalf("after %[2]v, check health prints %[1]q, want %[3]s", got, readyTimeout, prefix)
		}
	}
}

// TestScalePods: the first pod waits until the others have names in DNS. Then the cluster grows to five pods and
// shrinks to three again, with the steps in docs/operations/kubernetes.md, and keeps its data.
func TestScalePods(t *testing.T) {
	buildImage(t)
	p := newPods(t)
	p.start(t, 0)
	p.runUntilOK(t, "sh", "-c", "podman logs "+podContainer(0)+" 2>&1 | grep 'bootstrapping a cluster requires all.*kvd-1.*no such host'")
	p.start(t, 1, 2)
	p.awaitNodes(t, 3)
	p.kvctl(t, "put", "greeting", "hello")
	p.checkDenied(t, "podman", "exec", "--env=KVCTL_TOKEN_FILE=", podContainer(0), "kvctl", "get", "greeting")

	p.start(t, 3, 4)
	p.awaitNodes(t, 5)

	p.kvctl(t, "node", "remove", "kvd-3", "kvd-4", "--wait", "--timeout", readyTimeout.String())
	p.stop(t, 3, 4)
	p.run(t, "podman", "volume", "rm", podContainer(3), podContainer(4))
	p.awaitNodes(t, 3)
	if got := p.kvctl(t, "get", "greeting"); got != "hello" {
		t.Errorf("after shrinking to three pods, the greeting is %q", got)
	}

	p.start(t, 3)
	p.awaitNodes(t, 4)
}
