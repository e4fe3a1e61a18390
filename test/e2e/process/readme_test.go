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

// TestReadmeExample pastes the examples of the README and of the guide that follows it into a shell, and checks what they say
// about them. The README's Go code is tested in examples/quickstart.
func TestReadmeExample(t *testing.T) {
	t.Parallel()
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

	for _, step := range []struct{ script, want string }{
		{shellExample(t, "README.md"), `^\d+\nhello\n?\d+\n\d+\n$`},
		{"bin/kvctl get stock/tea", `^1\n?$`},
		{"PATH=$PWD/bin:$PATH\n" + shellExample(t, "docs/using/getting-started.md"), `(?s)^\d+\nsucceeded.*\n30\n?$`},
	} {
		if got := shell(step.script); !regexp.MustCompile(step.want).MatchString(got) {
			t.Errorf("%s\nprinted\n%s\nwant a match for %s", step.script, got, step.want)
		}
	}

	traces := shell("bin/kvctl get alice --trace && bin/kvctl get bob --trace")
	if shards := regexp.MustCompile(`on shard \d+`).FindAllString(traces, -1); len(shards) != 2 || shards[0] == shards[1] {
		t.Errorf("the keys are not on two different shards:\n%s", traces)
	}
}

// shellExample returns the first code block of a page that is marked as sh.
func shellExample(t *testing.T, page string) string {
	t.Helper()
	text, err := os.ReadFile("../../../" + page)
	if err != nil {
		t.Fatal(err)
	}
	example := regexp.MustCompile("(?s)```sh\n(.*?)```").FindSubmatch(text)
	if example == nil {
		t.Fatalf("%s has no shell example", page)
	}
	return string(example[1])
}
