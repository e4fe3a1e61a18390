//go:build deploy

package chart

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// namespace is a Kubernetes namespace that belongs to one test, with at most one release, named kvd.
type namespace struct {
	t     *testing.T
	plane *controlPlane
	name  string
	dir   string // has the files of the Secret
}

func (c *controlPlane) newNamespace(t *testing.T) *namespace {
	n := &namespace{t, c, strings.NewReplacer("testchart/", "", "/", "-", ".", "-").Replace(strings.ToLower(t.Name())), t.TempDir()}
	n.run("kubectl", "create", "namespace", n.name)
	n.run("kubectl", "label", "namespace", n.name, "pod-security.kubernetes.io/enforce=restricted")

	t.Cleanup(func() {
		for _, p := range c.podsIn(n.name) {
			if t.Failed() {
				t.Logf("%s:\n%s", filepath.Base(p.log.Name()), tail(p.log.Name()))
			}
		}
		n.run("kubectl", "delete", "service,statefulset,deployment,job", "--all", "--wait=false")
	})
	return n
}

func (n *namespace) endpoint() string { return "kvd." + n.name + ".svc:7400" }

// try runs helm, kubectl or kvctl, and returns its stdout. The error includes stderr.
func (n *namespace) try(tool string, args ...string) (string, error) {
	cmd := exec.Command(".tools/"+tool, append(slices.Clone(args), "--namespace="+n.name)...)
	cmd.Dir = repositoryRoot
	if tool == "kvctl" {
		cmd = exec.Command(os.Getenv(binEnv)+"/kvctl", args...)
		cmd.Dir = n.dir
		cmd.Env = []string{"KVCTL_ENDPOINTS=" + n.endpoint(), "KVCTL_CA=cluster.crt", "KVCTL_TOKEN_FILE=admin.token"}
		cmd.Env = append(cmd.Env, "AWS_ENDPOINT_URL=http://"+s3Addr, "AWS_REGION=test", "AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test",
			"AWS_EC2_METADATA_DISABLED=true")
	}

	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s%s", cmd, err, out, &stderr)
	}
	return string(out), nil
}

func (n *namespace) run(tool string, args ...string) string {
	n.t.Helper()
	out, err := n.try(tool, args...)
	noError(n.t, err)
	return out
}

func (n *namespace) writeFile(name, text string) {
	noError(n.t, os.WriteFile(filepath.Join(n.dir, name), []byte(text), 0o600))
}

// readSecret waits for the generated Secret, and fetches the administrator's files with the commands in a text.
func (n *namespace) readSecret(instructions string) {
	n.t.Helper()
	n.run("kubectl", "wait", "secret/kvd", "--for=create", "--timeout="+stepTimeout.String())
	commands := regexp.MustCompile(`kubectl .*get secret.*`).FindAllString(instructions, -1)
	if len(commands) != 2 {
		n.t.Fatalf("got the instructions %q, want commands for the token and the CA certificate", instructions)
	}
	kubectl, err := filepath.Abs(repositoryRoot + "/.tools/kubectl")
	noError(n.t, err)
	noError(n.t, shell(`cd "$1"; binary=$2 namespace=$3; kubectl() { "$binary" --namespace "$namespace" "$@"; }; `+strings.Join(commands, "; "),
		n.dir, kubectl, n.name))
}

// createSecret creates the Secret with a cluster key, S3 credentials and a token for each user.
func (n *namespace) createSecret(users ...string) {
	n.run("kvctl", "cert", "create-key", "cluster.key")
	n.writeFile("aws-credentials", "[default]\naws_access_key_id=test\naws_secret_access_key=test\n")
	for _, user := range users {
		n.writeFile(user+".token", n.run("kvctl", "token", "generate"))
	}
	n.run("kubectl", "create", "secret", "generic", "kvd", "--from-file="+n.dir)
}

// extract returns a copy of a directory of a released commit.
func (n *namespace) extract(commit, path string) string {
	dir := n.t.TempDir()
	noError(n.t, shell(`git -c safe.directory='*' -C "$1" archive "$2" | tar -xC "$3"`, repositoryRoot, commit+":"+path, dir))
	return dir
}

func deployArgs(flags ...string) []string {
	args := []string{"upgrade", "--install", "kvd", chartDir, "--reset-then-reuse-values", "--set=image.repository=kvd"}
	return slices.Concat(args, []string{"--timeout=" + stepTimeout.String()}, flags)
}

// deploy installs the release, or changes its values. It returns Helm's output, which includes the chart's notes.
func (n *namespace) deploy(flags ...string) string {
	n.t.Helper()
	n.t.Log("deploy", flags)
	return n.run("helm", deployArgs(flags...)...)
}

// connect returns a client that authenticates as a user, if that user has a token file.
func (n *namespace) connect(user string) *client.Client {
	c, err := client.New(client.Config{
		Endpoints:         []string{n.endpoint()},
		TLSDir:            n.dir + "/cluster.crt",
		TokenFile:         n.dir + "/" + user + ".token",
		TokenFileOptional: true,
	})
	noError(n.t, err)
	n.t.Cleanup(func() { c.Close() })
	return c
}

// awaitNodes waits until the StatefulSet has rolled out, and its pods form a healthy cluster with no moves in progress.
func (n *namespace) awaitNodes(want int) {
	n.t.Helper()
	n.run("kubectl", "rollout", "status", "statefulset/kvd", "--timeout="+stepTimeout.String())

	c := n.connect("admin")
	defer c.Close()
	eventually(n.t, func() error {
		health, err := c.Admin().Health(n.t.Context())
		if err != nil {
			return err
		}
		members, err := c.Admin().Members(n.t.Context())
		if err != nil {
			return err
		}
		unused := slices.ContainsFunc(members.Nodes, func(m client.Member) bool { return m.State != "in" || m.Replicas == m.MetaReplicas })
		if pods := len(n.runningNodes()); pods != want || len(members.Nodes) != want || !health.Healthy || len(members.Open) > 0 || unused {
			return fmt.Errorf("%d pods, problems %q and members %+v, want %d settled nodes", pods, health.Problems, members, want)
		}
		return nil
	})
}

var nodePodName = regexp.MustCompile(`^kvd-\d+$`)

func (n *namespace) runningNodes() map[string]*pod {
	nodes := map[string]*pod{}
	for _, p := range n.plane.podsIn(n.name) {
		if p.running.Load() && nodePodName.MatchString(p.Metadata.Name) {
			nodes[p.Metadata.Name] = p
		}
	}
	return nodes
}

// checkNotRestarted fails unless the pods still run their first process.
func (n *namespace) checkNotRestarted(pods map[string]*pod) {
	n.t.Helper()
	for name, p := range pods {
		if !p.running.Load() || p.starts.Load() != 1 {
			n.t.Fatalf("%s was stopped, want it to keep running", name)
		}
	}
}

// allNodes stands for the names of all pods of a StatefulSet.
const allNodes = "*"

// hold sets whether new pods of a name stay pending.
func (n *namespace) hold(pod string, held bool) {
	n.plane.mu.Lock()
	defer n.plane.mu.Unlock()
	n.plane.held[n.name+"/"+pod] = held
}

// awaitLog waits until a pod whose name has a prefix has logged a text.
func (n *namespace) awaitLog(prefix, want string) {
	n.t.Helper()
	eventually(n.t, func() error {
		for _, p := range n.plane.podsIn(n.name) {
			if text, _ := os.ReadFile(p.log.Name()); strings.HasPrefix(p.Metadata.Name, prefix) && strings.Contains(string(text), want) {
				return nil
			}
		}
		return fmt.Errorf("%s has not logged %q", prefix, want)
	})
}
