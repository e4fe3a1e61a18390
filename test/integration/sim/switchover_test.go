package sim

import (
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/mirror"
)

// withThreeSites runs a test with administrators of three clusters that have authentication enabled.
func withThreeSites(t *testing.T, test func(t *testing.T, east, west, north *client.Client)) {
	synctest.Test(t, func(t *testing.T) {
		var admins [3]*client.Client
		for i := range admins {
			c := Start(t, Config{Nodes: 1, Shards: 1})
			defer c.Close()
			c.WaitReady(recoverTimeout, c.Names()...)
			admins[i] = c.EnableAccessControl(t.Context())
		}
		test(t, admins[0], admins[1], admins[2])
	})
}

// startSyncedMirror starts a mirror of the keys, and waits until it has caught up.
func startSyncedMirror(t *testing.T, source, target *client.Client) *runningMirror {
	m := startMirror(t, source, target, mirror.Options{Access: new(false)})
	m.awaitCopied(put(t, source, "synced", "1"))
	return m
}

func switchOver(t *testing.T, source, target *client.Client, timeout time.Duration) error {
	_, err := mirror.Promote(timeoutContext(t, timeout), target, mirror.PromoteOptions{Source: source})
	return err
}

func isWritable(t *testing.T, c *client.Client) bool {
	t.Helper()
	me, err := c.Admin().WhoAmI(t.Context())
	noError(t, err)
	return !me.ReadOnly
}

func wantOnlyWritable(t *testing.T, want *client.Client, others ...*client.Client) {
	t.Helper()
	if !isWritable(t, want) {
		t.Error("the promoted cluster is read-only")
	}
	for _, c := range others {
		if isWritable(t, c) {
			t.Error("two clusters accept writes")
		}
	}
}

// Of two standbys that are promoted concurrently, exactly one takes over. The other cannot later either, with or without its
// mirror.
func TestPromoteTwoStandbys(t *testing.T) {
	withThreeSites(t, func(t *testing.T, east, west, north *client.Client) {
		standbys := []*client.Client{west, north}
		mirrors := []*runningMirror{startSyncedMirror(t, east, west), startSyncedMirror(t, east, north)}
		var errs [2]error
		var promotions sync.WaitGroup
		for i, standby := range standbys {
			defer mirrors[i].stop()
			promotions.Go(func() { errs[i] = switchOver(t, east, standby, time.Minute) })
		}
		promotions.Wait()

		winner, loser := 0, 1
		if errs[0] != nil {
			winner, loser = 1, 0
		}
		if errs[winner] != nil || !errors.Is(errs[loser], mirror.ErrConflict) {
			t.Fatalf("the promotions ended with %v, want one success and ErrConflict", errs)
		}

		mirrors[loser].stop()
		if err := switchOver(t, east, standbys[loser], time.Minute); !errors.Is(err, mirror.ErrConflict) {
			t.Errorf("a later promotion: got %v, want ErrConflict", err)
		}
		wantOnlyWritable(t, standbys[winner], east, standbys[loser])
	})
}

// Whenever one promotion of a standby gives up, a concurrent one either fails or leaves the source closed throughout.
func TestPromotionGivesUpDuringAnother(t *testing.T) {
	succeeded := 0
	for timeout := 100 * time.Millisecond; timeout < 4*time.Second; timeout += 300 * time.Millisecond {
		withPromotionSides(t, func(t *testing.T, source, target promotionSide, _ *runningMirror) {
			// The slow promotion's undo reaches the source long after it has checked the target.
			source.Net.SetLatency("slow", "n1", 200*time.Millisecond)
			var slowErr error
			var slow sync.WaitGroup
			slow.Go(func() { slowErr = switchOver(t, source.slow, target.slow, timeout) })
			defer slow.Wait()

			time.Sleep(max(timeout-300*time.Millisecond, 0))
			if err := switchOver(t, source.admin, target.admin, time.Minute); err != nil {
				slow.Wait()
				if slowErr != nil && isWritable(t, target.admin) {
					t.Errorf("the target accepts writes after %v and %v", err, slowErr)
				}
				return
			}

			succeeded++
			for range 500 {
				if isWritable(t, source.admin) {
					t.Fatalf("with a timeout of %v, two clusters accept writes", timeout)
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	if succeeded == 0 {
		t.Error("no promotion succeeded")
	}
}

// Rerunning an old promotion does not reopen a cluster from which another one has since taken over.
func TestPromoteAgainAfterSuccessor(t *testing.T) {
	withThreeSites(t, func(t *testing.T, east, west, north *client.Client) {
		defer startSyncedMirror(t, east, west).stop()
		noError(t, switchOver(t, east, west, time.Minute))
		defer startSyncedMirror(t, west, north).stop()
		noError(t, switchOver(t, west, north, time.Minute))

		if err := switchOver(t, east, west, time.Minute); !errors.Is(err, mirror.ErrConflict) {
			t.Errorf("got %v, want ErrConflict", err)
		}
		wantOnlyWritable(t, north, east, west)
	})
}

// A promotion warns if the source was demoted by hand, as after the failover to another standby.
func TestPromoteFromDemotedSource(t *testing.T) {
	withPromotionSides(t, func(t *testing.T, source, target promotionSide, _ *runningMirror) {
		_, err := source.admin.Admin().Demote(t.Context())
		noError(t, err)
		promotion, err := mirror.Promote(t.Context(), target.admin, mirror.PromoteOptions{Source: source.admin})
		noError(t, err)
		if promotion.Warning == "" {
			t.Error("got no warning, want one about other writable clusters")
		}
	})
}

// A mirror that closes its standby just after a promotion does not leave it read-only.
func TestStandbyClosesDuringPromotion(t *testing.T) {
	const latency = 500 * time.Millisecond
	withReopenedStandby := func(test func(t *testing.T, target *client.Client)) {
		synctest.Test(t, func(t *testing.T) {
			east, west := startTwoClusters(t, 1)
			defer west.Close()
			defer east.Close()
			target := west.Connect("admin", client.Config{})
			defer startSyncedMirror(t, east.Connect("app", client.Config{}), west.Connect("slow", client.Config{})).stop()

			west.Net.SetLatency("slow", "n1", latency)
			noError(t, errorOf(target.Admin().SetReadOnly(t.Context(), false)))
			test(t, target)
		})
	}

	// The promotion must fall between the mirror's last check and its change, so find out when that is.
	var closesAfter time.Duration
	withReopenedStandby(func(t *testing.T, target *client.Client) {
		for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(latency / 10) {
			me, err := target.Admin().WhoAmI(t.Context())
			noError(t, err)
			if me.ReadOnly {
				closesAfter = time.Since(start)
				return
			}
		}
		t.Fatal("the mirror has not closed its standby")
	})

	for delay := closesAfter - 4*latency; delay <= closesAfter+latency; delay += latency / 2 {
		withReopenedStandby(func(t *testing.T, target *client.Client) {
			time.Sleep(delay)
			noError(t, errorOf(mirror.Promote(t.Context(), target, mirror.PromoteOptions{AllowInconsistent: true})))

			time.Sleep(time.Minute)
			wantOnlyWritable(t, target)
		})
	}
}

// A failed promotion does not reopen a source that was read-only before.
func TestFailedPromotionKeepsMode(t *testing.T) {
	withPromotionSides(t, func(t *testing.T, source, target promotionSide, m *runningMirror) {
		m.stop()
		put(t, source.admin, "last", "1")
		_, err := source.admin.Admin().SetReadOnly(t.Context(), true)
		noError(t, err)

		if err := switchOver(t, source.admin, target.admin, time.Minute); !errors.Is(err, mirror.ErrStalled) {
			t.Errorf("got %v, want ErrStalled", err)
		}
		source.wantReadOnly(t)
		put(t, source.admin, "administrators", "can write again")
	})
}
