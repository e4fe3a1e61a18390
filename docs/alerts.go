// Package docs embeds what the product shows of the manual.
//
// This package is not a stable API; see docs/internals/formats.md.
package docs

import (
	_ "embed"
	"regexp"
	"slices"
	"strings"
)

//go:embed operations/alerts.md
var alerts string

const alertsURL = "https://github.com/kvd-io/kvd/blob/main/docs/operations/alerts.md"

// Alert is what the manual says of an alert.
type Alert struct {
	Name     string
	Critical bool
	// Runbook is the URL of the alert's section in the manual.
	Runbook string
	// Text has the paragraphs and the items of lists, without links. What stands between backticks is code.
	Text []string
	// Commands of kvctl that the text names.
	Commands []string
}

var (
	links    = regexp.MustCompile(`\[([^\]]*)\]\([^)]*\)`)
	commands = regexp.MustCompile("`(kvctl [^`]+)`")
)

// Alerts returns all alerts, the critical ones first.
func Alerts() (parsed []Alert) {
	critical, warnings, _ := strings.Cut(alerts, "\n## Warnings\n")
	for i, part := range []string{critical, warnings} {
		for _, section := range strings.Split(part, "\n### ")[1:] {
			name, text, _ := strings.Cut(section, "\n")
			a := Alert{Name: name, Critical: i == 0, Runbook: alertsURL + "#" + strings.ToLower(name)}

			text = links.ReplaceAllString(strings.ReplaceAll(text, "**", ""), "$1")
			for block := range strings.SplitSeq(strings.ReplaceAll(text, "\n- ", "\n\n"), "\n\n") {
				if line := strings.Join(strings.Fields(block), " "); line != "" {
					a.Text = append(a.Text, line)
				}
			}

			for _, c := range commands.FindAllStringSubmatch(strings.Join(a.Text, "\n"), -1) {
				if !slices.Contains(a.Commands, c[1]) {
					a.Commands = append(a.Commands, c[1])
				}
			}
			parsed = append(parsed, a)
		}
	}
	return parsed
}
