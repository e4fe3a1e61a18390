package process

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/test/harness/cluster"
)

// TestBinariesReportSourceVersion: a build that sets no version at link time, such as "go install", reports the one in
// the source.
func TestBinariesReportSourceVersion(t *testing.T) {
	t.Parallel()
	for _, binary := range []string{"kvd", "kvctl"} {
		out, err := exec.CommandContext(t.Context(), filepath.Join(filepath.Dir(cluster.Build(t)), binary), "version").Output()
		if want := binary + " " + release.Version + " "; err != nil || !strings.HasPrefix(string(out), want) {
			t.Errorf("%s version: got %q and error %v, want prefix %q", binary, out, err, want)
		}
	}
}
