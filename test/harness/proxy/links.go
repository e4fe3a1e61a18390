package proxy

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"
)

// Links are the links between the hosts of a test. A host is only a name. The methods are safe for concurrent use.
type Links struct {
	work sync.WaitGroup // goroutines of the links

	mu    sync.Mutex // guards links, paths
	links []*link
	paths map[direction]*path
}

type direction struct{ from, to string }

// New returns an empty network. It must be closed.
func New() *Links {
	return &Links{paths: map[direction]*path{}}
}

// Open opens a link from one host to a port of another, whose address is target. It returns the address to dial
// instead. The target may start to listen later. Open a link for each direction in which hosts dial each other.
func (l *Links) Open(ctx context.Context, from, to, target string) (addr string, err error) {
	addr, err = l.open(ctx, to, target, func(net.Conn) (string, error) { return from, nil })
	if err != nil {
		return "", fmt.Errorf("open link from %s to %s: %w", from, to, err)
	}
	return addr, nil
}

// OpenShared opens one link for all hosts, for a port that must have the same address for all. sourceHost returns the
// host that made a connection, and is called concurrently. If it returns an error, the connection is reset.
func (l *Links) OpenShared(ctx context.Context, to, target string, sourceHost func(net.Conn) (from string, err error)) (addr string, err error) {
	addr, err = l.open(ctx, to, target, sourceHost)
	if err != nil {
		return "", fmt.Errorf("open link to %s: %w", to, err)
	}
	return addr, nil
}

func (l *Links) open(ctx context.Context, to, target string, sourceHost func(net.Conn) (string, error)) (string, error) {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}

	running, stop := context.WithCancel(context.Background())
	k := &link{
		links:      l,
		toHost:     to,
		target:     target,
		sourceHost: sourceHost,
		listener:   listener.(*net.TCPListener),
		stop:       stop,
		conns:      map[*conn]struct{}{},
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.links = append(l.links, k)
	l.work.Go(func() { k.acceptConns(running) })
	return listener.Addr().String(), nil
}

// pathsBetween returns the path from one host to another, and the path back.
func (l *Links) pathsBetween(from, to string) (out, back *path) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.path(from, to), l.path(to, from)
}

// path returns the path from one host to another. All their connections share it, no matter which host has dialled. The
// caller holds l.mu.
func (l *Links) path(from, to string) *path {
	d := direction{from, to}
	if l.paths[d] == nil {
		l.paths[d] = newPath()
	}
	return l.paths[d]
}

func (l *Links) changePath(from, to string, f func(*path)) {
	l.mu.Lock()
	p := l.path(from, to)
	l.mu.Unlock()
	p.change(f)
}

// Block holds back all data from one host to another, until Unblock.
func (l *Links) Block(from, to string) { l.changePath(from, to, func(p *path) { p.blocked = true }) }

// Unblock delivers the data that Block has held back, and all later data.
func (l *Links) Unblock(from, to string) { l.changePath(from, to, func(p *path) { p.blocked = false }) }

// Delay delays all data from one host to another.
func (l *Links) Delay(from, to string, delay time.Duration) {
	l.changePath(from, to, func(p *path) { p.delay = delay })
}

// SetLoss delays random chunks from one host to another, one out of `oneIn`, as if TCP had lost them and sent them again.
// Later data of the same connection waits, too. If `oneIn` is 0, there are no more delays.
func (l *Links) SetLoss(from, to string, oneIn int, delay time.Duration) {
	l.changePath(from, to, func(p *path) { p.lossOneIn, p.lossDelay = oneIn, delay })
}

// Traffic counts the bytes from one host to another.
type Traffic struct {
	Sent      int64 // read from the sender
	Delivered int64 // written to the receiver
}

// Traffic returns how much has gone from one host to another, over all connections.
func (l *Links) Traffic(from, to string) Traffic {
	p, _ := l.pathsBetween(from, to)
	return Traffic{Sent: p.sent.Load(), Delivered: p.delivered.Load()}
}

// Reset breaks all connections between two hosts at both ends, no matter which host has dialled.
func (l *Links) Reset(a, b string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, k := range l.links {
		switch k.toHost {
		case a:
			k.reset(b)
		case b:
			k.reset(a)
		}
	}
}

// Close resets all connections, closes all links, and waits for their goroutines.
func (l *Links) Close() {
	l.mu.Lock()
	for _, k := range l.links {
		k.stop()
		_ = k.listener.Close() // an error does not matter
	}
	l.mu.Unlock()
	l.work.Wait()
}
