package sim

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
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

// The lease of reentrant locks lasts exactly as long as one of them is held or awaited, however the acquisitions end.
func TestReentrantLeasesEnd(t *testing.T) {
	withSettledCluster(t, Config{Latency: time.Millisecond}, func(t *testing.T, _ *Cluster, cl *client.Client, _ *client.Map) {
		ctx, reentrant := t.Context(), concurrency.Reentrant("")
		s, err := concurrency.NewSession(cl)
		noError(t, err)
		defer s.Close(ctx)

		outer, err := s.Mutex("order-0", reentrant).Lock(ctx)
		noError(t, err)
		for i := range 500 {
			held, err := s.Mutex(fmt.Sprint("order-", i), reentrant).Lock(ctx)
			noError(t, err)
			noError(t, held.Unlock(ctx))
		}
		time.Sleep(time.Second)
		wantLeaseCount(t, cl, 1)

		// Give up during the grant, the request and the wait.
		blocker, err := s.Mutex("busy").Lock(ctx)
		noError(t, err)
		busy := s.Mutex("busy", reentrant)
		for timeout := time.Millisecond; timeout < 30*time.Millisecond; timeout += time.Millisecond {
			if _, err := busy.Lock(timeoutContext(t, timeout)); err == nil {
				t.Fatal("acquired a lock that is held")
			}
			time.Sleep(time.Second)
		}
		if _, err := busy.TryLock(ctx); !errors.Is(err, client.ErrLockHeld) {
			t.Errorf("got %v, want ErrLockHeld", err)
		}

		noError(t, blocker.Unlock(ctx))
		noError(t, outer.Unlock(ctx))
		time.Sleep(time.Second)
		wantLeaseCount(t, cl, 0)
		noError(t, s.Err())
	})
}
