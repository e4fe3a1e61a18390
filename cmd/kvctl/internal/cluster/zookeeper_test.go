package cluster

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// A file with logins means the same whichever editor has saved it.
func TestReadLogins(t *testing.T) {
	logins := []string{"a:1", "b:2"}
	for text, want := range map[string][]string{
		"a:1\nb:2\n":                    logins,
		"a:1\r\n\r\nb:2":                logins,
		"a:1\rb:2\r":                    logins,
		"\ufeffa:1\r\nb:2\r\n":          logins,
		"\xff\xfea\x00:\x001\x00\r\x00": {"a:1"},
		" \r\n":                         nil,
	} {
		file := filepath.Join(t.TempDir(), "logins")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}

		got, err := readLogins(file)
		if (err != nil) != (want == nil) {
			t.Errorf("%q: error %v, want logins %q", text, err, want)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}
