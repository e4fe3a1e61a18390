package cli

import (
	"bufio"
	"errors"
	"strings"
	"testing"
)

// TestColor: states are colored only on a terminal that allows it. Color does not affect alignment, and user text can
// neither pass for a state nor inject escape sequences.
func TestColor(t *testing.T) {
	const plain = "NODE   STATE        ZONE\n" +
		"ready  active       a\n" +
		"né     unreachable  b\n" +
		`warning: \x1b[2J` + "\n"
	colored := strings.NewReplacer(
		"active", "\x1b[32mactive\x1b[0m", "unreachable", "\x1b[31munreachable\x1b[0m", "warning", "\x1b[33mwarning\x1b[0m",
	).Replace(plain)

	for name, c := range map[string]struct {
		terminal bool
		env      map[string]string
		want     string
	}{
		"terminal":       {true, nil, colored},
		"empty NO_COLOR": {true, map[string]string{"NO_COLOR": ""}, colored},
		"NO_COLOR":       {true, map[string]string{"NO_COLOR": "1"}, plain},
		"dumb terminal":  {true, map[string]string{"TERM": "dumb"}, plain},
		"pipe":           {false, nil, plain},
	} {
		var out strings.Builder
		a := &App{Stdout: bufio.NewWriter(&escapingWriter{w: &out}), RawStdout: &out, Terminal: c.terminal, Env: c.env}
		table := a.NewTable("NODE", "STATE", "ZONE")
		table.AddRow("ready", StateOf("in"), "a")
		table.AddRow("né", StateOf("silent"), "b")
		err := table.Flush()
		a.PrintState("warning: \x1b[2J")
		if err := errors.Join(err, a.Stdout.Flush()); err != nil {
			t.Fatal(err)
		}

		if got := out.String(); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
