package shell_test

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/shell"
)

// hostileNames are names that would run a command, or become another argument.
var hostileNames = []string{
	"", " ", "a b", "$(touch made)", "`touch made`", "$(touch${IFS}made)/a", ";touch made;", "a'b", "';touch made;'", `\';touch made;'`, `\\';touch made #`,
	`"$(touch made)"`, "a\ntouch made\n", "a\rtouch made", "\x1b[2Ktouch made", "\xff", "a\u202eb", "&touch made&", "|touch made", ">made", "<made",
	"--endpoints=elsewhere", "-x", "=ls", "~", "*", "[a-z]*", "{a,b}", "#", "!!", "a,b", "\u00e9t\u00e9", "%1", "$HOME", "\\",
}

// TestPastedCommandsRunNothingElse: a real shell runs nothing but the command, with the names as they are. That is so
// for the command alone, for one that was copied with its backquotes, and for a flag's value.
func TestPastedCommandsRunNothingElse(t *testing.T) {
	sh, err := exec.LookPath("sh")
	if err != nil {
		t.Skip(err) // Windows
	}

	dir := t.TempDir()
	paste := func(line string) string {
		cmd := exec.Command(sh, "-c", `show() { for word; do printf '%s|' "$word"; done; }`+"\n"+line)
		cmd.Dir = dir
		out, _ := cmd.Output() // a syntax error is fine, too
		if made, err := os.ReadDir(dir); err != nil || len(made) > 0 {
			t.Fatalf("%s: has made %v, %v", line, made, err)
		}
		return string(out)
	}

	for _, name := range hostileNames {
		command := shell.Command("show role", "x", name)
		want := "role|x|" + name + "|"
		switch {
		case strings.Contains(command, "(unprintable)"):
			want = ""
		case strings.HasPrefix(name, "-"):
			want = "role|--|x|" + name + "|"
		}

		if got := paste(command); got != want {
			t.Errorf("%s: the shell sees %q, want %q", command, got, want)
		}
		paste("`" + command + "`")
		if got := paste("show --of=" + shell.Quote(name)); want != "" && got != "--of="+name+"|" {
			t.Errorf("as the value of a flag, the shell sees %q, want %q", got, name)
		}
	}
}

// TestQuote: usual names stay as they are.
func TestQuote(t *testing.T) {
	for _, name := range []string{"shop/", "n1", "10.0.0.1:7400", "alice@example.com", "a=b"} {
		if got := shell.Quote(name); got != name {
			t.Errorf("%s became %s", name, got)
		}
	}
	if i := slices.IndexFunc(hostileNames, func(name string) bool { return strings.Contains(shell.Quote(name), "`") }); i >= 0 {
		t.Errorf("%q has a backquote, which ends a command in a message", hostileNames[i])
	}
}
