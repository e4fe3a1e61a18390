package etcd

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// leaderCheckInterval is how often the server checks that the keyspace has a leader, while clients require one.
	leaderCheckInterval = time.Second
	// leaderTimeout is the time after which a leader that does not respond counts as missing.
	leaderTimeout = 3 * time.Second
)

// requiresLeader reports whether the client wants its request to fail when there is no leader, so that it can fail over to
// another node.
func requiresLeader(ctx context.Context) bool {
	md, _ := metadata.FromIncomingContext(ctx)
	values := md.Get("hasleader")
	return len(values) > 0 && values[0] == "true"
}

// leaderProbe detects the loss of the leader and cancels the streams that require one. It polls the keyspace's revision on
// behalf of all those streams.
type leaderProbe struct {
	mu      sync.Mutex                // guards streams
	streams map[*watchStream]struct{} // non-nil while the run goroutine is active
}

// addStream registers a stream to be canceled on leader loss. The caller must call leave when the stream ends.
func (p *leaderProbe) addStream(s *watchStream) (leave func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.streams == nil {
		p.streams = make(map[*watchStream]struct{})
		server := s.Server
		s.background.Go(func() { p.run(server) })
	}

	p.streams[s] = struct{}{}
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.streams, s)
	}
}

// run checks for a leader until no stream is left, or the server stops.
func (p *leaderProbe) run(s *Server) {
	for {
		c := p.anyClient()
		if c == nil {
			return
		}
		if s.lacksLeader(c) {
			p.cancelStreams()
			continue
		}
		if err := notify.Pause(s.streamsCtx, leaderCheckInterval); err != nil {
			return
		}
	}
}

// anyClient returns the client of an arbitrary stream. If there is none, it returns nil, and run must return.
func (p *leaderProbe) anyClient() *client.Client {
	p.mu.Lock()
	defer p.mu.Unlock()
	for stream := range p.streams {
		return stream.client
	}
	p.streams = nil
	return nil
}

func (p *leaderProbe) cancelStreams() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for stream := range p.streams {
		stream.cancel(errNoLeader)
	}
	clear(p.streams)
}

// lacksLeader reports whether the keyspace has no leader that responds. It uses c only if the node has no identity of its own,
// because one user's backlog should not end the streams of others.
func (s *Server) lacksLeader(c *client.Client) bool {
	if s.node != nil {
		if user, ok := s.node.InternalUser(); ok {
			internalClient, release, err := s.clients.Acquire(gateway.Login{User: user})
			if err == nil {
				defer release(false /* rejected */)
				c = internalClient
			}
		}
	}

	err := callLeader(s.streamsCtx, func(ctx context.Context) error {
		_, err := s.currentRevision(ctx, c)
		if errors.Is(err, errStopped) {
			return nil // c was closed
		}
		return err
	})
	return errors.Is(err, errNoLeader) && s.streamsCtx.Err() == nil
}

// callLeader makes a call that requires a leader. It returns errNoLeader if none responds.
func callLeader(ctx context.Context, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	err := call(ctx)
	if code := status.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
		return errNoLeader
	}
	return err
}
