//go:build deploy

package deploy

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// threeHosts defines a function that runs a command on one of the hosts 10.0.0.1 to 10.0.0.3, each with a network namespace and a
// working directory of its own. The script's own namespace is the operator's workstation.
const threeHosts = `
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add lan up type bridge
ip addr add 10.0.0.100/24 dev lan
for i in 1 2 3; do
	mkdir host$i
	ip netns add host$i
	ip link add host$i up master lan type veth peer eth0 netns host$i
	ip -n host$i addr add 10.0.0.$i/24 dev eth0
	ip -n host$i link set eth0 up
	ip -n host$i link set lo up
done
on() { (cd host$1; shift; exec ip netns exec "${PWD##*/}" "$@"); }
`

var codeBlock = regexp.MustCompile("(?s)```\n(.*?)```")

// manualCommands returns the code blocks of a section of the manual.
func manualCommands(t *testing.T, page, heading string) (blocks []string) {
	t.Helper()
	_, section, _ := strings.Cut(environment{}.run(t, "cat", "docs/operations/"+page), "\n## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, match := range codeBlock.FindAllStringSubmatch(section, -1) {
		blocks = append(blocks, strings.TrimSpace(match[1]))
	}
	return blocks
}

// runOnThreeHosts runs a script after threeHosts, and returns its output. All of its processes end with it.
func runOnThreeHosts(t *testing.T, script string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child",
		"timeout", "5m", "bash", "-ec", threeHosts+script)
	cmd.Dir = t.TempDir()
	cmd.Env = []string{"PATH=" + filepath.Dir(cluster.Build(t)) + ":" + os.Getenv("PATH"), "HOME=" + cmd.Dir}
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v:\n%s\n%s", err, script, out)
	}
	return string(out)
}

// TestManual: the manual's procedure gives a secure cluster on three hosts. It has the same commands as that of an open cluster
// in release 1.4: one for the key, a copy and a start for each host, and a check. Without the key, all nodes exit with status 2,
// unless they have --insecure.
func TestManual(t *testing.T) {
	steps := manualCommands(t, "cluster.md", "Bootstrap a cluster")
	if len(steps) != 3 || strings.Contains(steps[0]+steps[2], "\n") {
		t.Fatalf("the procedure has the commands %q, want one each to generate, start and check", steps)
	}
	generate, check := steps[0], steps[2]
	start := "on $i " + strings.NewReplacer("--name n1", "--name n$i", " 10.0.0.1:", " 10.0.0.$i:", "/var/lib/kvd", "data").Replace(steps[1])
	const keyFlag = "--cluster-key-file secrets/cluster.key"

	t.Run("Secure", func(t *testing.T) {
		out := runOnThreeHosts(t, generate+`
			for i in 1 2 3; do cp -r secrets host$i; `+start+` & done
			`+check+`
			kvctl --endpoints 10.0.0.2 --ca secrets/cluster.crt put shop/a b || true
			kvctl --endpoints 10.0.0.2 put shop/a b || true
			`+manualCommands(t, "security.md", "Add a user")[0]+`
			kvctl --token-file cart.token put shop/a 'written by cart'
			kvctl get shop/a`)
		for _, want := range []string{"healthy: 3 nodes", deniedText, "requires TLS", "written by cart"} {
			if !strings.Contains(out, want) {
				t.Errorf("the output lacks %q:\n%s", want, out)
			}
		}
	})

	t.Run("Open", func(t *testing.T) {
		out := runOnThreeHosts(t, `
			for i in 1 2 3; do `+strings.Replace(start, keyFlag, "", 1)+` || echo "exit status $?" & done
			wait
			for i in 1 2 3; do `+strings.Replace(start, keyFlag, "--insecure", 1)+` & done
			kvctl --endpoints 10.0.0.1 check health --wait`)
		if got := strings.Count(out, "exit status 2"); got != 3 {
			t.Errorf("%d nodes have exited with status 2, want 3:\n%s", got, out)
		}
		for _, want := range []string{"kvctl cert create-key --users", "healthy: 3 nodes"} {
			if !strings.Contains(out, want) {
				t.Errorf("the output lacks %q:\n%s", want, out)
			}
		}
	})
}
