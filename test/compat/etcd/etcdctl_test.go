package etcd

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// TestEtcdctl: etcdctl prints the same for kvd as for etcd.
func TestEtcdctl(t *testing.T) {
	t.Parallel()
	compareRecorded(t, "etcdctl.txt", etcdctlOutput(t, start(t).EtcdEndpoints()))
}

// shell is the start of the script. Its function lines prints the first lines of a command that does not end by itself.
const shell = `
lines() {
	local n=$1 line; shift
	exec 3< <(exec "$@" 2>&1)
	local pid=$!
	for ((; n > 0; n--)); do read -r line <&3 && echo "$line"; done
	kill $pid; wait $pid
	exec 3<&-
} 2>/dev/null
`

// etcdctlOutput runs the commands of testdata/etcdctl.txt in one shell, and returns them with their output.
func etcdctlOutput(t *testing.T, endpoints []string) string {
	t.Helper()
	recorded, err := os.ReadFile(filepath.Join("testdata", "etcdctl.txt"))
	if err != nil {
		t.Fatal(err)
	}

	var wanted []string // commands and headings
	script := bytes.NewBufferString(shell)
	const end = "--- end of command ---"
	for line := range strings.Lines(string(recorded)) {
		line = strings.TrimSpace(line)
		command, ok := strings.CutPrefix(line, "$ ")
		switch {
		case ok:
			wanted = append(wanted, line)
			fmt.Fprintf(script, "%s\necho '%s'\n", command, end)
		case strings.HasPrefix(line, "# "):
			wanted = append(wanted, line)
		}
	}

	ctx, cancel := context.WithTimeout(t.Context(), 2*testTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-c", script.String())
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "ETCDCTL_ENDPOINTS="+strings.Join(endpoints, ","), "ETCDCTL_COMMAND_TIMEOUT="+testTimeout.String(),
		"PATH="+buildEtcdctl(t)+":"+os.Getenv("PATH"))
	cmd.WaitDelay = time.Second // a command that is still running would keep the pipe open
	output, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, output)
	}

	outputs := strings.Split(string(output), end+"\n")
	var text []string
	for _, line := range wanted {
		if strings.HasPrefix(line, "# ") {
			text = append(text, "", line)
			continue
		}
		text = append(text, line)
		text = append(text, normalize(outputs[0])...)
		outputs = outputs[1:]
	}
	return strings.TrimSpace(strings.Join(replaceRevisions(text), "\n"))
}

// replacements replace everything that differs between clusters and runs. Revisions are changed into the form that
// replaceRevisions finds.
var replacements = []struct {
	pattern     *regexp.Regexp
	replacement string
}{
	{regexp.MustCompile(`(?m)^\{"level":.*\n`), ""}, // the log of the client
	{regexp.MustCompile(`"(ClusterID|MemberID|RaftTerm|Revision)" : \d+`), `"$1" : N`},
	{regexp.MustCompile(`"(\w+Revision)" : (\d+)`), `"$1" : <$2>`},
	{regexp.MustCompile(`compacted revision \d+`), "compacted revision N"},
	{regexp.MustCompile(`(?m)(^|[^<0-9a-f])[0-9a-f]{12,16}\b`), "${1}ID"}, // not revisions, which are in <...>
	{regexp.MustCompile(`remaining\(\d+s\)`), "remaining(N)"},
	{regexp.MustCompile(`took = \S+`), "took = N"},
}

func normalize(output string) (lines []string) {
	for _, n := range replacements {
		output = n.pattern.ReplaceAllString(output, n.replacement)
	}
	for line := range strings.Lines(output) {
		lines = append(lines, strings.TrimRight(line, " \n"))
	}
	return lines
}
