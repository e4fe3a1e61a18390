package release

import (
	"runtime/debug"
	"testing"
)

// TestCommitOf: a build without linker flags reports the commit whenever the go command knows it.
func TestCommitOf(t *testing.T) {
	vcs := func(modified string) []debug.BuildSetting {
		return []debug.BuildSetting{{Key: "vcs.revision", Value: "abc"}, {Key: "vcs.modified", Value: modified}}
	}
	for _, c := range []struct {
		version  string
		settings []debug.BuildSetting
		want     string
	}{
		{"v1.2.0", vcs("false"), "abc"},
		{"v1.2.0+dirty", vcs("true"), "abc-dirty"},
		{"v0.0.0-20260102030405-0123456789ab", nil, "0123456789ab"},
		{"v1.2.1-0.20260102030405-0123456789ab", nil, "0123456789ab"},
		{"v1.2.0", nil, ""},
		{"(devel)", nil, ""},
	} {
		if got := commitOf(&debug.BuildInfo{Main: debug.Module{Version: c.version}, Settings: c.settings}); got != c.want {
			t.Errorf("%s %v: got %q, want %q", c.version, c.settings, got, c.want)
		}
	}
}
