package process

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestReadmeExample pastes the README's example into a shell, and checks what the README says about it.
func TestReadmeExample(t *testing.T) {
	t.Parallel()
	readme, err := os.ReadFile("../../../README.md")
	if err != nil {
		t.Fatal(err)
	}
	example := regexp.MustCompile("(?s)```sh\n(.*?)```").FindSubmatch(readme)
	if example == nil {
		t.Fatal("the README has no shell example")
	}

	dir, port := t.TempDir(), fmt.Sprint(cluster.FreeBase(t))
	if err := os.Symlink(filepath.Dir(cluster.Build(t)), filepath.Join(dir, "bin")); err != nil {
		t.Fatal(err)
	}
	defer startDev(t, dir, "--port", port, "--etcd-port", "0", "--consul-port", "0", "--zookeeper-port", "0").stop(t)
	shell := func(script string) string {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), kvctlTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, "sh", "-c", script)
		cmd.Dir = dir
		cmd.Env = append(cmd.Environ(), "KVCTL_ENDPOINTS=127.0.0.1:"+port)
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%v:\n%s", err, out)
		}
		return string(out)
	}

	want := regexp.MustCompile(`(?s)^\d+\n[^\n]*fenced off[^\n]*\nsucceeded.*\n30\n?$`)
	if got := shell(string(example[1])); !want.MatchString(got) {
		t.Errorf("the example printed\n%s\nwant a match for %s", got, want)
	}

	traces := shell("bin/kvctl get alice --trace && bin/kvctl get bob --trace")
	if shards := regexp.MustCompile(`on shard \d+`).FindAllString(traces, -1); len(shards) != 2 || shards[0] == shards[1] {
		t.Errorf("the keys are not on two different shards:\n%s", traces)
	}
}
