package sim

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// TestMirrorReportsTargetCertificate: the source also learns about problems with the mirror's certificates for the standby.
func TestMirrorReportsTargetCertificate(t *testing.T) {
	cfg := Config{Nodes: 1, Shards: 1}
	withSettledCluster(t, cfg, func(t *testing.T, _ *Cluster, from *client.Client, _ *client.Map) {
		cfg.ClusterKeyFile = gatewayClusterKey(t)
		west, _, _ := startWithClient(t, cfg)
		defer west.Close()

		authority, err := ca.LoadClusterKey(cfg.ClusterKeyFile)
		noError(t, err)
		dir := t.TempDir()
		noError(t, os.WriteFile(filepath.Join(dir, secure.CAFile), authority.TrustedPEM(), 0o600))

		m := startMirror(t, from, west.Connect("mirror", client.Config{TLSDir: dir}), mirror.Options{})
		defer m.stop()
		m.awaitCopied(put(t, from, "key", "x"))
		noError(t, os.Truncate(filepath.Join(dir, secure.CAFile), 100))
		time.Sleep(25 * time.Second)

		reports, err := from.Admin().Archives(t.Context())
		if len(reports) != 1 {
			t.Fatalf("got reports %v (%v), want one", reports, err)
		}
		if got := reports[0].Warning; !strings.Contains(got, dir) {
			t.Errorf("got warning %q, want one about %s", got, dir)
		}
	})
}
