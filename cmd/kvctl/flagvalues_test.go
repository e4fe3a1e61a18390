package main

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
)

// emptyFlagsWithMeaning lists the flags for which an empty value is a prefix or bound that selects all keys for a read, or the token of
// the first page.
var emptyFlagsWithMeaning = []string{
	"range --prefix", "range --start", "range --end", "range --token", "watch --prefix", "watch --start", "watch --end",
	"queue list --prefix", "queue list --token", "queue dead list --token", "lease list --token",
}

// TestEmptyAndMistypedFlags: each flag of flagCases rejects an unset variable, and a word in place of another type, before it connects.
func TestEmptyAndMistypedFlags(t *testing.T) {
	t.Parallel()
	endpoint := "--endpoints=" + clitest.Unreachable
	placeholders := strings.NewReplacer("@", "name", "$1", "900000000000001", "$2", "900000000000002", " &", "")
	for _, c := range flagCases {
		before, after, hasCommand := strings.Cut(placeholders.Replace(c.command), " -- ")
		cmd, _, err := program.Root().Find(strings.Fields(before))
		if err != nil {
			t.Fatal(err)
		}

		for _, flag := range c.flags {
			name, _, _ := strings.Cut(strings.Fields(flag)[0], "=")
			var values []string
			if !slices.Contains(emptyFlagsWithMeaning, strings.TrimPrefix(cmd.CommandPath(), "kvctl ")+" "+name) {
				values = append(values, "")
			}
			if cmd.Flag(strings.TrimPrefix(name, "--")).Value.Type() != "string" {
				values = append(values, "undefined")
			}

			for _, value := range values {
				args := append(strings.Fields(before), endpoint, "--timeout=100ms", name+"="+value)
				if hasCommand {
					args = append(args, "--", after)
				}
				var stderr strings.Builder
				status := offline.Run(t.Context(), args, strings.NewReader(""), io.Discard, &stderr, nil)
				if status != cli.ExitUsage || !strings.Contains(stderr.String(), strings.TrimPrefix(name, "--")) {
					t.Errorf("kvctl %s: got status %d and %q, want a usage error that names %s", args, status, stderr.String(), name)
				}
			}
		}
	}
}
