package cli

import (
	"bufio"
	"bytes"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// TestChangesNameStaleNodes: the result of a change lists the nodes that still apply the old permissions, in text and
// JSON. A new token is the only output on stdout.
func TestChangesNameStaleNodes(t *testing.T) {
	changed := client.AccessChanged{
		Nodes: []string{"n1", "n2"}, Notes: []string{"2 locks end in 10 s"},
		Late: []client.LaggingNode{{Node: "n3", Why: "it is unreachable"}, {Node: "n4", Why: "it is unreachable", Shards: []uint32{3, 5}}},
	}
	printed := func(output string, changed client.AccessChanged) (stdout, stderr string) {
		t.Helper()
		var out, failure bytes.Buffer
		a := &App{Stdout: bufio.NewWriter(&out), Stderr: &failure, Output: output}
		if err := a.printChanged(AccessChange{User: "cart"}, "cart is disabled", changed); err != nil {
			t.Fatal(err)
		}
		a.Stdout.Flush()
		return out.String(), failure.String()
	}

	stdout, stderr := printed(OutputText, changed)
	if stdout != "cart is disabled: applied on n1 and n2\n" {
		t.Errorf("stdout is %q", stdout)
	}
	for _, want := range []string{
		"n3 is still using the old permissions (it is unreachable): it is not serving any shards\n",
		"n4 is still using the old permissions (it is unreachable): until it reconnects, it may serve reads and writes for shards 3, 5 with the old permissions\n",
		"2 locks end in 10 s\n",
	} {
		if !strings.Contains(stderr, "kvctl: "+want) {
			t.Errorf("stderr %q does not say %q", stderr, want)
		}
	}

	const asJSON = `{"user":"cart","late":[{"node":"n3","why":"it is unreachable","shards":[]},` +
		`{"node":"n4","why":"it is unreachable","shards":[3,5]}],"notes":["2 locks end in 10 s"]}` + "\n"
	if stdout, stderr := printed(OutputJSON, changed); stdout != asJSON || stderr != "" {
		t.Errorf("JSON is %q, and stderr %q", stdout, stderr)
	}

	changed = client.AccessChanged{Token: "kvd_x", Nodes: []string{"n1"}}
	if stdout, stderr := printed(OutputText, changed); stdout != "kvd_x\n" || stderr != "" {
		t.Errorf("a new token: %q, and stderr %q", stdout, stderr)
	}
	if stdout, _ := printed(OutputJSON, changed); stdout != `{"user":"cart","token":"kvd_x"}`+"\n" {
		t.Errorf("a new token as JSON: %q", stdout)
	}
}

// TestTokenInReadableFile: kvctl warns if a new token is written to a file that other users can read.
func TestTokenInReadableFile(t *testing.T) {
	for mode, warns := range map[os.FileMode]bool{0o600: false, 0o644: runtime.GOOS != "windows"} {
		file, err := os.OpenFile(filepath.Join(t.TempDir(), "token"), os.O_CREATE|os.O_WRONLY, 0o600)
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		if err := file.Chmod(mode); err != nil {
			t.Fatal(err)
		}

		var stderr bytes.Buffer
		a := &App{Stdout: bufio.NewWriter(file), RawStdout: file, Stderr: &stderr, Output: OutputText}
		if err := a.printChanged(AccessChange{}, "", client.AccessChanged{Token: "kvd_x"}); err != nil {
			t.Fatal(err)
		}
		if got := strings.Contains(stderr.String(), "readable by other users"); got != warns {
			t.Errorf("mode %v: stderr %q", mode, stderr.String())
		}
	}
}
