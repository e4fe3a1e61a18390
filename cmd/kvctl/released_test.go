package main

import (
	"testing"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/test/harness/manual"
)

// TestReleasedManual: the commands, flags and command lines in the manual of 1.5 still parse.
func TestReleasedManual(t *testing.T) {
	rewrite := func(root *cobra.Command, args []string) []string {
		for _, g := range program.Groups {
			if g.RewriteArgs != nil {
				args = g.RewriteArgs(root, args)
			}
		}
		return args
	}
	manual.Open(t).CheckCommands(manual.Program{Reference: "docs/reference/commands.md", NewRoot: program.Root, RewriteArgs: rewrite})
}
