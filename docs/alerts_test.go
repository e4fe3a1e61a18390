package docs

import (
	"strings"
	"testing"
)

// TestAlerts: a reader of the dashboard gets whole paragraphs, without marks of the manual's format but for code.
func TestAlerts(t *testing.T) {
	alerts := Alerts()
	if len(alerts) < 20 || !alerts[0].Critical || alerts[len(alerts)-1].Critical {
		t.Fatalf("there are %d alerts: %+v", len(alerts), alerts)
	}
	for _, a := range alerts {
		if len(a.Text) == 0 || !strings.HasPrefix(a.Name, "Kvd") {
			t.Errorf("%s has the text %q", a.Name, a.Text)
		}
		for _, line := range a.Text {
			if strings.ContainsAny(line, "[]\n") || strings.Contains(line, "**") || strings.Count(line, "`")%2 != 0 {
				t.Errorf("%s says %q", a.Name, line)
			}
		}
	}
	if first := alerts[0]; first.Name != "KvdNoSpare" || len(first.Text) != 3 || len(first.Commands) != 1 || first.Commands[0] != "kvctl node list" {
		t.Errorf("the first alert is %+v", first)
	}
}
