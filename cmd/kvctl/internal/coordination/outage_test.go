package coordination

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/test/integration/sim"
)

// lines collects what a logger prints.
type lines struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *lines) take() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.text.Reset()
	return l.text.String()
}

var unlimitedWaits = map[string]func(*scene, *cli.App, *concurrency.Session) error{
	"pop": func(s *scene, _ *cli.App, session *concurrency.Session) error {
		_, err := popMessage(s.ctx, session.Queue("jobs"), time.Hour)
		return err
	},
	"lock": func(s *scene, a *cli.App, session *concurrency.Session) error {
		return lock(s.ctx, a, session, &lockFlags{name: "m", ttl: concurrency.DefaultTTL})
	},
	"elect": func(s *scene, a *cli.App, session *concurrency.Session) error {
		return elect(s.ctx, a, session, &electFlags{name: "m", ttl: concurrency.DefaultTTL})
	},
	"watch": func(s *scene, _ *cli.App, session *concurrency.Session) (err error) {
		for _, err = range session.Client().Watch(s.ctx, client.Key("config")) {
			continue
		}
		return err
	},
}

// TestWaitsReportOutages: each kind of unlimited wait reports that it reaches no node, then each new cause, and then the end of
// the outage, and nothing else.
func TestWaitsReportOutages(t *testing.T) {
	for name, wait := range unlimitedWaits {
		for _, hangs := range []bool{false, true} {
			withHeldLock(t, 1, func(s *scene) {
				var log lines
				var untrusted atomic.Bool
				dial := func(ctx context.Context, addr string) (net.Conn, error) {
					if untrusted.Load() {
						return nil, errors.New("unknown authority")
					}
					return s.cluster.Net.Host("waiter").Dial(ctx, addr)
				}
				c, err := client.New(client.Config{
					Endpoints: []string{net.JoinHostPort(s.cluster.Names()[0], sim.ClientPort)},
					Dial:      dial,
					Timeout:   cli.DefaultTimeout,
					Logger:    cli.ClientLogger(&log),
				})
				s.want(err, nil)
				defer c.Close()
				session, err := concurrency.NewSession(c)
				s.want(err, nil)
				defer session.Close(s.ctx)
				s.start(func(a *cli.App) error { return wait(s, a, session) })

				wantLog := func(maxLines int, want string) {
					s.Helper()
					time.Sleep(2 * time.Minute)
					if got := log.take(); !strings.Contains(got, want) || strings.Count(got, "\n") > maxLines {
						s.Errorf("%s, hangs=%v: got %q, want at most %d lines with %q", name, hangs, got, maxLines, want)
					}
				}
				node := s.cluster.Names()[0]
				if hangs {
					s.cluster.Net.SetPaused(node, true)
					wantLog(3, "kvctl: warning: no node is reachable; retrying: ")
					s.cluster.Net.SetPaused(node, false)
				} else {
					s.cluster.StopNode(node)
					wantLog(1, "kvctl: warning: no node is reachable; retrying: ")
					untrusted.Store(true)
					wantLog(1, "unknown authority")
					untrusted.Store(false)
					s.cluster.StartNode(node)
				}
				wantLog(2, "kvctl: reconnected to the cluster\n")
			})
		}
	}
}

// TestWaitsReportLostQuorum: a wait that reaches a node, but no leader, says so once.
func TestWaitsReportLostQuorum(t *testing.T) {
	for name, wait := range unlimitedWaits {
		withHeldLock(t, 3, func(s *scene) {
			var log lines
			c := s.cluster.Connect("waiter", client.Config{Timeout: cli.DefaultTimeout, Logger: cli.ClientLogger(&log)})
			session, err := concurrency.NewSession(c)
			s.want(err, nil)
			defer session.Close(s.ctx)
			s.start(func(a *cli.App) error { return wait(s, a, session) })

			for _, node := range s.cluster.Names()[1:] {
				s.cluster.Crash(node)
				defer s.cluster.StartNode(node)
			}
			time.Sleep(2 * time.Minute)
			if got := log.take(); strings.Count(got, "has no reachable leader") != 1 {
				s.Errorf("%s: got %q, want one report of the lost quorum", name, got)
			}
		})
	}
}
