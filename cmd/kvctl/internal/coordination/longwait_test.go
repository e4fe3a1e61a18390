package coordination

import (
	"slices"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/test/harness/check"
)

// TestWaitersKeepTheirPlaces: lock and elect keep their tickets for hours, while nodes restart or hang and the lock's slot moves.
func TestWaitersKeepTheirPlaces(t *testing.T) {
	pause := 40 * time.Minute
	if testing.Short() {
		pause = time.Second
	}
	withHeldLock(t, 3, func(s *scene) {
		locked := s.startLock(0)
		elected := s.start(func(a *cli.App) error {
			return elect(s.ctx, a, s.session, &electFlags{name: "m", ttl: concurrency.DefaultTTL})
		})
		tokens := func() (tokens []uint64) {
			state, err := s.other.LockState(s.ctx, "m")
			s.want(err, nil)
			for _, ticket := range state.Queue {
				tokens = append(tokens, ticket.Token)
			}
			return tokens
		}
		state, err := s.other.LockState(s.ctx, "m")
		s.want(err, nil)
		want := tokens()

		for i, node := range s.cluster.Names() {
			s.cluster.StopNode(node)
			time.Sleep(20 * time.Second)
			s.cluster.StartNode(node)
			s.cluster.WaitReady(time.Minute, node)
			s.cluster.Net.SetPaused(node, true)
			time.Sleep(20 * time.Second)
			s.cluster.Net.SetPaused(node, false)
			time.Sleep(10 * time.Second)

			for _, change := range []client.ShardChange{{Add: 1}, {Remove: []uint32{uint32(i + 1)}}} {
				_, _, err := s.other.Admin().Reshard(s.ctx, change, false /* dryRun */)
				s.want(err, nil)
				s.want(check.AwaitNoMoves(s.ctx, s.other), nil)
			}

			_, err := s.other.RenewLock(s.ctx, "m", s.token, state.Queue[0].Lease)
			s.want(err, nil)
			time.Sleep(pause)
			if got := tokens(); !slices.Equal(got, want) {
				s.Fatalf("after the faults of %s: got the tokens %v, want %v", node, got, want)
			}
		}

		s.want(s.other.ReleaseLock(s.ctx, "m", s.token), nil)
		deadline := time.Now().Add(time.Second)
		s.want(resultBy(deadline, locked), errGranted)
		s.want(resultBy(deadline, elected), errGranted)
	})
}
