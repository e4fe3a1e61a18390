package main

import (
	"io"
	"testing"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/test/harness/manual"
)

// TestReleasedManual: the commands, settings and command lines in the manual of 1.5 still parse.
func TestReleasedManual(t *testing.T) {
	logs := newLogWriter(io.Discard)
	defer logs.Close()
	manual.Open(t).CheckCommands(manual.Program{Reference: "docs/reference/kvd.md", NewRoot: func() *cobra.Command { return newRoot(logs) }})
}
