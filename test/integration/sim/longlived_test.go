package sim

import (
	"fmt"
	"slices"
	"testing"

	"github.com/kvd-io/kvd/client"
)

// Nightly backups into dated directories stay monitored, and do not displace a continuous backup that has stalled.
func TestDatedBackups(t *testing.T) {
	withSettledCluster(t, Config{}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		want := []string{"/continuous"}
		noError(t, cl.Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: want[0], Revision: put(t, cl, "k", ""), Follows: true}))
		for night := range 70 {
			name := fmt.Sprintf("/night-%02d", night)
			noError(t, cl.Admin().ReportArchive(t.Context(), client.ArchiveReport{Archive: name, Revision: put(t, cl, "k", "")}))
			if night >= 7 {
				want = append(want, name)
			}
		}

		reports, err := cl.Admin().Archives(t.Context())
		noError(t, err)
		if !slices.EqualFunc(reports, want, func(r client.ArchiveReport, name string) bool { return r.Archive == name }) {
			t.Errorf("the cluster monitors %v, want %v", reports, want)
		}
	})
}
