package coordination

import (
	"bufio"
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// scene is a cluster in which another client holds the lock "m".
type scene struct {
	*testing.T
	cluster *sim.Cluster
	other   *client.Client
	token   uint64

	ctx      context.Context
	session  *concurrency.Session // with kvctl's settings
	commands sync.WaitGroup
}

func withHeldLock(t *testing.T, nodes int, test func(*scene)) {
	synctest.Test(t, func(t *testing.T) {
		c := sim.Start(t, sim.Config{Nodes: nodes, Shards: 1})
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		s := &scene{T: t, cluster: c, other: c.Connect("other", client.Config{})}
		grant, err := s.other.AcquireLock(t.Context(), "m", client.LockRequest{TTL: time.Hour})
		s.want(err, nil)
		s.token = grant.Token

		s.session, err = concurrency.NewSession(c.Connect("kvctl", client.Config{Timeout: cli.DefaultTimeout}))
		s.want(err, nil)
		defer s.session.Close(t.Context())
		defer s.commands.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		s.ctx = ctx
		test(s)
	})
}

func (s *scene) want(got, want error) {
	s.Helper()
	if !errors.Is(got, want) {
		s.Fatalf("got %v, want %v", got, want)
	}
}

// closedOutput ends a command as soon as it prints its token.
type closedOutput struct{}

var errGranted = errors.New("granted")

func (closedOutput) Write([]byte) (int, error) { return 0, errGranted }

// start runs a command in the background, and gives it time to begin its wait.
func (s *scene) start(command func(*cli.App) error) <-chan error {
	done := make(chan error, 1)
	s.commands.Go(func() { done <- command(&cli.App{Stdout: bufio.NewWriter(closedOutput{}), Stderr: io.Discard}) })
	time.Sleep(time.Second)
	return done
}

func (s *scene) startLock(wait time.Duration) <-chan error {
	return s.start(func(a *cli.App) error {
		return lock(s.ctx, a, s.session, &lockFlags{name: "m", ttl: concurrency.DefaultTTL, wait: wait})
	})
}

func resultBy(deadline time.Time, done <-chan error) error {
	select {
	case err := <-done:
		return err
	case <-time.After(time.Until(deadline)):
		return errors.New("still waiting")
	}
}

// TestWaiterSurvivesOutage: lock and elect keep waiting while the cluster is down or hangs, and --wait keeps its deadline.
func TestWaiterSurvivesOutage(t *testing.T) {
	for _, outage := range []time.Duration{7 * time.Second, 40 * time.Second} {
		for _, hangs := range []bool{false, true} {
			withHeldLock(t, 1, func(s *scene) {
				deadline := time.Now().Add(61 * time.Second)
				bounded, locked := s.startLock(time.Minute), s.startLock(0)
				elected := s.start(func(a *cli.App) error {
					return elect(s.ctx, a, s.session, &electFlags{name: "m", ttl: concurrency.DefaultTTL})
				})

				node := s.cluster.Names()[0]
				if hangs {
					s.cluster.Net.SetPaused(node, true)
					time.Sleep(outage)
					s.cluster.Net.SetPaused(node, false)
				} else {
					s.cluster.StopNode(node)
					time.Sleep(outage)
					s.cluster.StartNode(node)
				}

				s.want(resultBy(deadline, bounded), client.ErrLockHeld)
				s.want(s.other.ReleaseLock(s.ctx, "m", s.token), nil)
				deadline = time.Now().Add(concurrency.DefaultTTL)
				s.want(resultBy(deadline, locked), errGranted)
				s.want(resultBy(deadline, elected), errGranted)
			})
		}
	}
}

// TestWaitsLeaveHungNode: a lock, a pop and a watch have their results within 10 s after any node hangs, including the leader.
func TestWaitsLeaveHungNode(t *testing.T) {
	for node := range 3 {
		withHeldLock(t, 3, func(s *scene) {
			locked := s.startLock(time.Hour)
			popped := s.start(func(*cli.App) error {
				_, err := popMessage(s.ctx, s.session.Queue("jobs"), time.Hour)
				return err
			})
			watched := s.start(func(*cli.App) error {
				for update, err := range s.session.Client().Watch(s.ctx, client.Prefix("config")) {
					if err != nil || len(update.Events) > 0 {
						return err
					}
				}
				return io.EOF
			})
			producer, err := concurrency.NewSession(s.other)
			s.want(err, nil)
			defer producer.Close(s.ctx)

			s.cluster.Net.SetPaused(s.cluster.Names()[node], true)
			defer s.cluster.Net.SetPaused(s.cluster.Names()[node], false)
			ctx, cancel := context.WithTimeout(s.ctx, 10*time.Second)
			defer cancel()
			s.want(s.other.ReleaseLock(ctx, "m", s.token), nil)
			s.want(producer.Queue("jobs").Push(ctx, nil), nil)
			_, err = s.other.Put(ctx, "config", nil)
			s.want(err, nil)

			deadline, _ := ctx.Deadline()
			s.want(resultBy(deadline, locked), errGranted)
			s.want(resultBy(deadline, popped), nil)
			s.want(resultBy(deadline, watched), nil)
		})
	}
}
