package main

import (
	"io"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// TestHelpGroups: the top-level help groups the commands, and starts with get and put.
func TestHelpGroups(t *testing.T) {
	_, help, _ := kvctl(t, "--help")
	got := regexp.MustCompile(`(?m)^.*Commands:$`).FindAllString(help, -1)
	want := []string{"Key-Value Commands:", "Coordination Commands:", "Cluster Commands:", "Security Commands:", "Backup Commands:", "Other Commands:"}
	if !slices.Equal(got, want) {
		t.Errorf("got groups %q, want %q", got, want)
	}
	if !regexp.MustCompile(`Key-Value Commands:\n  get .*\n  put `).MatchString(help) {
		t.Errorf("got help that does not start with get and put:\n%s", help)
	}
}

// TestHelpFitsTerminal: in every command's help, only lines that users copy may exceed the terminal width.
func TestHelpFitsTerminal(t *testing.T) {
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		var help strings.Builder
		program.Run(t.Context(), append(strings.Fields(cmd.CommandPath())[1:], "--help"), nil, &help, io.Discard, []string{"COLUMNS=80"})
		if !strings.Contains(help.String(), "Usage:") {
			t.Errorf("%s: got %q, want help", cmd.CommandPath(), &help)
		}
		for line := range strings.SplitSeq(help.String(), "\n") {
			isCommand := strings.HasPrefix(line, "  kvctl ") || strings.Contains(cmd.Example, line)
			if len(line) > 80 && !isCommand {
				t.Errorf("%s: got %d columns, want at most 80: %s", cmd.CommandPath(), len(line), line)
			}
		}
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	check(program.Root())
}

// TestAliases: commands with unusual names are also available under the conventional ones.
func TestAliases(t *testing.T) {
	root := program.Root()
	for alias, want := range map[string]string{
		"auth enable":       "auth on",
		"auth disable":      "auth off",
		"backup test":       "backup drill",
		"backup continuous": "backup follow",
		"dashboard":         "ui",
		"mirror replicate":  "mirror follow",
		"node decommission": "node remove",
		"node recommission": "node keep",
		"node uncordon":     "node keep",
		"token create":      "token add",
		"upgrade finalize":  "upgrade finish",
	} {
		cmd, _, err := root.Find(strings.Fields(alias))
		if err != nil {
			t.Fatal(err)
		}
		if got := cmd.CommandPath(); got != "kvctl "+want {
			t.Errorf("kvctl %s: got %s, want kvctl %s", alias, got, want)
		}
	}
}
