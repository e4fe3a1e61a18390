package etcd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// compareRecorded compares responses with etcd's, which are recorded in a file in testdata, line by line.
func compareRecorded(t *testing.T, name, got string) {
	t.Helper()
	want, err := os.ReadFile(filepath.Join("testdata", name))
	if err != nil {
		t.Fatal(err)
	}
	compareLines(t, strings.TrimSpace(string(want)), strings.TrimSpace(got))
}

// compareLines reports the first lines that differ. want has etcd's responses.
func compareLines(t *testing.T, want, got string) {
	t.Helper()
	const maxLines = 10
	wants, gots := strings.Split(want, "\n"), strings.Split(got, "\n")
	if len(wants) != len(gots) {
		t.Errorf("%d lines, want %d", len(gots), len(wants))
	}

	mismatches := 0
	for i := range min(len(wants), len(gots)) {
		if wants[i] == gots[i] {
			continue
		}
		mismatches++
		if mismatches <= maxLines {
			t.Errorf("line %d:\ngot  %s\nwant %s", i+1, gots[i], wants[i])
		}
	}
	if mismatches > maxLines {
		t.Errorf("%d lines differ", mismatches)
	}
}
