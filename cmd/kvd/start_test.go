package main

import (
	"io"
	"strings"
	"testing"
)

// TestStartHelp: the help of kvd start lists its flags in groups, and fits the terminal.
func TestStartHelp(t *testing.T) {
	t.Setenv("COLUMNS", "80")
	logs := newLogWriter(io.Discard)
	defer logs.Close()

	var help strings.Builder
	root := newRoot(logs)
	root.SetOut(&help)
	root.SetArgs([]string{"start", "--help"})
	if err := root.Execute(); err != nil {
		t.Fatal(err)
	}

	words := strings.Join(strings.Fields(help.String()), " ")
	for first, title := range settingGroups {
		if want := title + " Flags: --" + first + " "; !strings.Contains(words, want) {
			t.Errorf("help does not contain %q:\n%s", want, &help)
		}
	}
	for line := range strings.SplitSeq(help.String(), "\n") {
		if len(line) > 80 {
			t.Errorf("line has %d columns, want at most 80: %q", len(line), line)
		}
	}
}
