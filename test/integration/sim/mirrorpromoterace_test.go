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

// promotionSide is a source or target. Its slow client has a host of its own, for network faults.
type promotionSide struct {
	*Cluster
	admin, slow *client.Client
}

func (s promotionSide) wantReadOnly(t *testing.T) {
	t.Helper()
	me, err := s.admin.Admin().WhoAmI(t.Context())
	noError(t, err)
	if !me.ReadOnly {
		t.Error("both clusters accept writes")
	}
}

func withPromotionSides(t *testing.T, test func(t *testing.T, source, target promotionSide, m *runningMirror)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		east, west := startTwoClusters(t, 1)
		defer west.Close()
		defer east.Close()
		connect := func(c *Cluster) promotionSide {
			token := c.enableAuthentication(t.Context())
			return promotionSide{c, c.clients["admin"], c.Connect("slow", client.Config{Token: token})}
		}
		source, target := connect(east), connect(west)

		m := startMirror(t, source.admin, target.admin, mirror.Options{})
		defer func() { m.stop() }()
		m.awaitCopied(put(t, source.admin, "a", "1"))
		test(t, source, target, m)
	})
}

// A promotion that times out leaves the source read-only if another one succeeds, before or during its undo.
func TestPromoteTimesOutDuringAnother(t *testing.T) {
	for _, unreachable := range []string{"source", "target"} {
		t.Run(unreachable, func(t *testing.T) {
			withPromotionSides(t, func(t *testing.T, source, target promotionSide, m *runningMirror) {
				m.stop()
				put(t, source.admin, "last", "1")
				var first sync.WaitGroup
				first.Go(func() {
					_, err := mirror.Promote(timeoutContext(t, 2*time.Second), target.slow, mirror.PromoteOptions{Source: source.slow})
					if !errors.Is(err, mirror.ErrStalled) {
						t.Errorf("first promotion: got %v, want ErrStalled", err)
					}
				})

				time.Sleep(time.Second)
				partitioned := target
				if unreachable == "source" {
					partitioned = source
				}
				partitioned.Net.Partition([]string{"slow"}, partitioned.Names())
				if unreachable == "source" {
					time.Sleep(2 * time.Second) // the undo has begun
				}

				_, err := mirror.Promote(t.Context(), target.admin, mirror.PromoteOptions{})
				noError(t, err)
				time.Sleep(2 * time.Second)
				source.wantReadOnly(t)

				partitioned.Net.Heal()
				first.Wait()
				source.wantReadOnly(t)
			})
		})
	}
}

// The target stays read-only if the demotion is undone just before the promotion commits.
func TestPromoteAfterLateUndo(t *testing.T) {
	withPromotionSides(t, func(t *testing.T, source, target promotionSide, _ *runningMirror) {
		const latency = 50 * time.Millisecond
		target.Net.SetLatency("slow", "n1", latency)
		ctx := timeoutContext(t, time.Minute)
		source.JumpClock("n1", time.Minute)
		time.Sleep(5 * time.Second)
		last := put(t, source.admin, "b", "1")
		var promotion sync.WaitGroup
		promotion.Go(func() {
			_, err := mirror.Promote(ctx, target.slow, mirror.PromoteOptions{Source: source.slow})
			if !errors.Is(err, mirror.ErrPromoted) {
				t.Errorf("got %v, want ErrPromoted", err)
			}
		})

		// The promotion advances the target's revision past the source's, checks the source, and commits several round trips later.
		for advanced := false; !advanced; time.Sleep(latency) {
			revision, err := target.admin.Internal().CurrentRevision(ctx)
			noError(t, err)
			advanced = revision > last
		}
		_, err := source.admin.Admin().SetReadOnly(ctx, false)
		noError(t, err)

		promotion.Wait()
		target.wantReadOnly(t)
	})
}
