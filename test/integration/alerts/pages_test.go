package alerts

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// alertNames returns the names of all alerts in the rules.
func alertNames(t *testing.T) (names []string) {
	t.Helper()
	rules, err := os.ReadFile(rulesFile)
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range regexp.MustCompile(`- alert: (\w+)`).FindAllStringSubmatch(string(rules), -1) {
		names = append(names, m[1])
	}
	if len(names) == 0 {
		t.Fatal("no alerts found")
	}
	return names
}

// TestLinksToDocs: docs/operations/alerts.md explains each alert, and the rule of the alert links there.
func TestLinksToDocs(t *testing.T) {
	page, err := os.ReadFile("../../../docs/operations/alerts.md")
	if err != nil {
		t.Fatal(err)
	}
	rules, err := os.ReadFile(rulesFile)
	if err != nil {
		t.Fatal(err)
	}

	names := alertNames(t)
	for _, name := range names {
		if !strings.Contains(string(page), "\n### "+name+"\n") {
			t.Errorf("ALERTS has no heading %s", name)
		}
		_, rule, _ := strings.Cut(string(rules), "- alert: "+name+"\n")
		rule, _, _ = strings.Cut(rule, "- alert: ")
		if link := "/docs/operations/alerts.md#" + strings.ToLower(name) + "\n"; !strings.Contains(rule, link) {
			t.Errorf("the rule %s does not link to its heading in ALERTS", name)
		}
	}

	for _, m := range regexp.MustCompile(`(?m)^### (Kvd\w+)$`).FindAllStringSubmatch(string(page), -1) {
		if !slices.Contains(names, m[1]) {
			t.Errorf("ALERTS explains %s, which does not exist", m[1])
		}
	}
}

// TestCommandsInAlerts: operators can paste the commands in alerts. So a command must not contain a label of the alert: the
// label may be empty, or mean something else on the operator's machine.
func TestCommandsInAlerts(t *testing.T) {
	rules, err := os.ReadFile(rulesFile)
	if err != nil {
		t.Fatal(err)
	}
	for _, command := range regexp.MustCompile("`[^`\n]*`").FindAllString(string(rules), -1) {
		if strings.Contains(command, "{{") {
			t.Errorf("%s contains a label", command)
		}
	}
}
