package main

import (
	"io"
	"testing"

	"github.com/kvd-io/kvd/test/harness/refpage"
)

// TestReferenceSettings: the manual lists the current settings.
func TestReferenceSettings(t *testing.T) {
	var page refpage.Page
	for _, s := range settings {
		if group := settingGroups[s.name]; group != "" {
			page.Section(group)
		}
		flag := "--" + s.name
		if s.kind != boolKind {
			flag += " " + s.kind
		}
		text := "**`" + flag + "`**: " + s.usage + "."
		if s.defaultText != "" {
			text += " Default: " + s.defaultText + "."
		}
		page.Item(0, text)
	}
	page.Check(t, "../../docs/reference/settings.md")
}

// TestReferenceCommands: the manual has the current help of every command.
func TestReferenceCommands(t *testing.T) {
	logs := newLogWriter(io.Discard)
	defer logs.Close()
	var page refpage.Page
	page.Commands(newRoot(logs))
	page.Check(t, "../../docs/reference/kvd.md")
}
