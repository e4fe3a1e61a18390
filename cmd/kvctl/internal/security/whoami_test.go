package security

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
)

// TestExposedToken: kvctl warns only about the token file that it uses.
func TestExposedToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		file := func(name, text string) string {
			path := filepath.Join(dir, name)
			if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
			return path
		}

		root, app := file("root.token", "kvd_root"), file("app.token", "kvd_app")
		config := file("config.yaml", "current: c\ncontexts:\n  c:\n    endpoints: 127.0.0.1:1\n    token-file: "+root+"\n")
		if err := os.Chmod(config, 0o600); err != nil {
			t.Fatal(err)
		}

		for _, c := range []struct {
			args      []string
			want, not string
		}{{nil, root, app}, {[]string{"--token-file", app}, app, root}} {
			var errs strings.Builder
			program.Run(t.Context(), append([]string{"whoami", "--timeout", "1ms"}, c.args...), nil, &strings.Builder{}, &errs, []string{"KVCTL_CONFIG=" + config})
			if !strings.Contains(errs.String(), c.want+" is readable by other users") || strings.Contains(errs.String(), c.not+" is readable by other users") {
				t.Errorf("%q: %q, want a warning of %s alone", c.args, errs.String(), c.want)
			}
		}
	})
}
