// Package apis has workloads for the HTTP, etcd, Consul and ZooKeeper APIs, for client/concurrency and for client.Cache.
//
// A workload runs in rounds. Each round uses fresh names, is their only writer, checks every response as it arrives, and
// deletes what it created. The APIs share two models, one of keys (keys.go) and one of sessions and locks (sessions.go).
//
// This package is not a stable API; see docs/internals/formats.md.
package apis

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/etcdclient"
	"github.com/kvd-io/kvd/test/harness/history"
)

// API is a protocol that nodes serve.
type API string

// The APIs.
const (
	Native    API = "native"
	HTTP      API = "http"
	Etcd      API = "etcd"
	Consul    API = "consul"
	ZooKeeper API = "zookeeper"
)

// Kind is a kind of workload.
type Kind struct {
	Name string
	API  API

	play func(context.Context, *round) error
}

// Kinds has all workloads.
var Kinds = []Kind{
	{"http-keys", HTTP, playHTTPKeys},
	{"http-locks", HTTP, playHTTPLocks},
	{"etcd-keys", Etcd, playEtcdKeys},
	{"etcd-locks", Etcd, playEtcdLocks},
	{"consul-keys", Consul, playConsulKeys},
	{"consul-locks", Consul, playConsulLocks},
	{"consul-catalog", Consul, playConsulCatalog},
	{"consul-health", Consul, playConsulHealth},
	{"zookeeper-keys", ZooKeeper, playZooKeeperKeys},
	{"zookeeper-locks", ZooKeeper, playZooKeeperLocks},
	{"zookeeper-modes", ZooKeeper, playZooKeeperModes},
	{"cache", Native, playCache},
	{"shared-locks", Native, playSharedLocks},
	{"once", Native, playOnce},
	{"election", Native, playElection},
	{"barrier", Native, playBarrier},
	{"double-barrier", Native, playDoubleBarrier},
	{"priority-queue", Native, playPriorityQueue},
	{"jobs", Native, playNativeJobs},
	{"http-jobs", HTTP, playHTTPJobs},
}

// Config describes how a workload reaches its cluster.
type Config struct {
	Seed  uint64
	Pause time.Duration  // maximum pause between two steps
	Wake  *notify.Signal // ends pauses early; may be nil
	// Timeout limits each request. It is raised to requestTimeout.
	Timeout time.Duration
	// OnRequest, if not nil, is called after each request that the workload has not interrupted. outage is nil if it was served.
	OnRequest func(label string, outage error)
	// Disturbed decides which errors are permitted.
	Disturbed history.Resources
	// HadWrongClocks, if not nil, reports whether the cluster's time was wrong between two times, which can shorten a delay.
	HadWrongClocks func(from, to time.Time) bool

	// Clients are used by native workloads.
	Clients [2]*client.Client
	// LargeMessages lets one round fill a queue with more than fits into a response.
	LargeMessages bool

	// Addrs has each node's address for the API. Dial must connect from an IP address, by which Consul identifies the host.
	Addrs       []string
	Dial        func(ctx context.Context, addr string) (net.Conn, error)
	TLS         *tls.Config // nil: plaintext
	User, Token string      // empty: unauthenticated
}

const (
	dialTimeout = 2 * time.Second
	// recoverySteps is the length of the round that Finish plays.
	recoverySteps = 3
)

// Workload is a running workload.
type Workload struct {
	Config
	kind Kind
	rng  *rand.Rand // safe for concurrent use
	http *http.Client
	etcd []*etcdclient.Conn

	stopping atomic.Bool
	cancel   context.CancelFunc
	done     chan struct{}
	err      error // set before done is closed

	sessionIDs                        map[string]bool // all that were ever issued
	lastSequential                    string          // path of the last sequential znode
	rounds, served, rejected, unknown atomic.Int64
}

// Start starts a workload, which runs until Finish, a violation or the end of ctx.
func Start(ctx context.Context, kind Kind, cfg Config) *Workload {
	w := &Workload{
		Config:     cfg,
		kind:       kind,
		rng:        rand.New(&lockedSource{source: rand.NewPCG(cfg.Seed, 0)}),
		done:       make(chan struct{}),
		sessionIDs: make(map[string]bool),
	}
	w.http = &http.Client{Transport: &http.Transport{
		DialContext:     func(ctx context.Context, _, addr string) (net.Conn, error) { return w.dial(ctx, addr) },
		TLSClientConfig: cfg.TLS,
		// The transport detaches a handshake from its request.
		TLSHandshakeTimeout: requestTimeout,
	}}

	ctx, w.cancel = context.WithCancel(ctx)
	go func() {
		defer close(w.done)
		defer w.http.CloseIdleConnections()
		defer w.closeEtcd()
		w.err = w.run(ctx)
	}()
	return w
}

func (w *Workload) run(ctx context.Context) error {
	if err := w.connectEtcd(); err != nil {
		return err
	}

	for {
		r := &round{
			Workload:        w,
			name:            fmt.Sprintf("%s-%x-%d", w.kind.Name, uint32(w.Seed), w.rounds.Add(1)),
			isLast:          w.stopping.Load(),
			disconnectOneIn: 2 + 4*w.rng.IntN(3),
		}
		err := w.kind.play(ctx, r)
		switch {
		case ctx.Err() != nil:
			return fmt.Errorf("%s %w: %w\n%s", r.name, ErrNotRecovered, errors.Join(ctx.Err(), err), strings.Join(r.trace, "\n"))
		case err != nil && !isFault(err):
			return fmt.Errorf("API violation in %s: %w\n%s", r.name, err, strings.Join(r.trace, "\n"))
		case err == nil && r.isLast && r.wrote.Load():
			return nil
		}
		r.pause(ctx, w.Pause)
	}
}

// Stop tells the workload that the faults have ended. It completes its round, and then a short one with a successful write.
func (w *Workload) Stop() { w.stopping.Store(true) }

// Finish calls Stop and waits for the workload. It returns the violation, or an error if ctx is done first.
func (w *Workload) Finish(ctx context.Context) error {
	w.Stop()
	defer w.cancel()
	defer context.AfterFunc(ctx, w.cancel)()
	<-w.done
	return w.err
}

func (w *Workload) String() string {
	return fmt.Sprintf("%s: %d rounds; %d requests served, %d rejected, %d unknown",
		w.kind.Name, w.rounds.Load(), w.served.Load(), w.rejected.Load(), w.unknown.Load())
}

func (w *Workload) dial(ctx context.Context, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := w.Dial(ctx, addr)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errRejected, err)
	}
	return conn, nil
}

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}
