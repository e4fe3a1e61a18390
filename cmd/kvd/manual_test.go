package main

import (
	"os"
	"strings"
	"testing"
)

// settingsPage is the page of the manual with all settings.
const settingsPage = "../../docs/reference/settings.md"

// settingsText returns the generated part of the page, from the first heading on.
func settingsText() string {
	var b strings.Builder
	for _, s := range settings {
		if group := settingGroups[s.name]; group != "" {
			b.WriteString("\n## " + group + "\n\n")
		}
		flag := "--" + s.name
		if s.kind != boolKind {
			flag += " " + s.kind
		}
		text := "**`" + flag + "`**: " + s.usage + "."
		if s.defaultText != "" {
			text += " Default: " + s.defaultText + "."
		}
		b.WriteString("- " + strings.Join(wrap(text, 118), "\n  ") + "\n")
	}
	return b.String()
}

// wrap splits a text into lines of at most width characters.
func wrap(text string, width int) (lines []string) {
	line := ""
	for _, word := range strings.Fields(text) {
		if line != "" && len(line)+1+len(word) > width {
			lines, line = append(lines, line), ""
		}
		line = strings.TrimSpace(line + " " + word)
	}
	return append(lines, line)
}

// TestSettingsPage: the manual lists the current settings. MANUAL=write updates it.
func TestSettingsPage(t *testing.T) {
	page, err := os.ReadFile(settingsPage)
	if err != nil {
		t.Fatal(err)
	}
	intro, list, _ := strings.Cut(string(page), "\n## ")
	switch want := settingsText(); {
	case "\n## "+list == want:
	case os.Getenv("MANUAL") == "write":
		if err := os.WriteFile(settingsPage, []byte(strings.TrimRight(intro, "\n")+"\n"+want), 0o600); err != nil {
			t.Fatal(err)
		}
	default:
		t.Error("docs/reference/settings.md differs from the settings of 'kvd start': run MANUAL=write go test ./cmd/kvd -run SettingsPage")
	}
}
