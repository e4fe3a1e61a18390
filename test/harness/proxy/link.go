package proxy

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"
)

const (
	// maxConns bounds the connections of a link. Further ones are reset.
	maxConns = 512
	// dialTimeout is long for a local connection, because a paused process accepts no connections once its backlog is
	// full.
	dialTimeout = 5 * time.Second
	// acceptPause is the pause after a failed accept.
	acceptPause = 10 * time.Millisecond
)

// link forwards connections to one port of a host.
type link struct {
	links      *Links
	toHost     string
	target     string
	sourceHost func(net.Conn) (from string, err error) // returns the host that made a connection
	listener   *net.TCPListener
	stop       context.CancelFunc

	mu    sync.Mutex // guards conns
	conns map[*conn]struct{}
}

// acceptConns accepts connections until the listener is closed, and waits for them.
func (l *link) acceptConns(ctx context.Context) {
	var handlers sync.WaitGroup
	defer handlers.Wait()

	for {
		near, err := l.listener.AcceptTCP()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // this connection has failed, or there are too many open files
			time.Sleep(acceptPause)
			continue
		}

		connCtx, cancel := context.WithCancel(ctx)
		c := &conn{near: near, cancel: cancel}
		if !l.addConn(c) {
			c.reset()
			continue
		}
		handlers.Go(func() {
			defer l.removeConn(c)
			defer context.AfterFunc(connCtx, c.reset)()
			l.serve(connCtx, c)
		})
	}
}

// serve finds out which host made the connection, and forwards it.
func (l *link) serve(ctx context.Context, c *conn) {
	from, err := l.sourceHost(c.near)
	if err != nil {
		c.reset() // the host is unknown
		return
	}
	l.setPaths(c, from)
	c.forward(ctx, l.target)
}

// setPaths sends the data of a connection along the paths between its hosts.
func (l *link) setPaths(c *conn, from string) {
	out, back := l.links.pathsBetween(from, l.toHost)
	l.mu.Lock()
	defer l.mu.Unlock()
	c.fromHost = from
	c.toFar = newStream(out, back)
	c.toNear = newStream(back, out)
}

func (l *link) addConn(c *conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.conns) == maxConns {
		return false
	}
	l.conns[c] = struct{}{}
	return true
}

func (l *link) removeConn(c *conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.conns, c)
	c.cancel()
}

// reset breaks the connections that a host has made.
func (l *link) reset(from string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for c := range l.conns {
		if c.fromHost == from {
			c.cancel()
		}
	}
}
