// Package memnet is a network in memory for tests. It has hosts that listen and dial, connections with buffers and
// deadlines, and links between hosts that can be blocked, delayed and reset.
//
// It works in a testing/synctest bubble if New is called in the bubble, because it waits only on channels and uses only the
// clock of package time. As with TCP, bytes are never lost or reordered. A blocked link delivers them once it is unblocked.
//
// This package is not a stable API; see docs/internals/formats.md.
package memnet

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// backlog is how many connections can wait for Accept.
const backlog = 1024

// firstPort is the first port that the network chooses for port 0.
const firstPort = 40000

// Network is a set of hosts. It is safe for concurrent use.
type Network struct {
	// Traffic records all writes. It may be nil, and must be set before the network is used.
	Traffic *Traffic

	mu             sync.Mutex // guards the fields below
	listeners      map[string]*listener
	links          map[[2]string]*link
	defaultLatency time.Duration
	paused         map[string]bool // hosts that SetPaused has paused
	nextPort       int
	linksChanged   chan struct{} // closed when a link is blocked or unblocked
}

// New returns a network on which all hosts can reach each other, without latency.
func New() *Network {
	return &Network{
		listeners:    make(map[string]*listener),
		links:        make(map[[2]string]*link),
		paused:       make(map[string]bool),
		nextPort:     firstPort,
		linksChanged: make(chan struct{}),
	}
}

// link carries the bytes from one host to another.
type link struct {
	sentBytes atomic.Int64
	traffic   *Traffic

	mu        sync.Mutex // guards the fields below
	blocked   bool
	paused    bool // one of its hosts is paused
	latency   time.Duration
	lossDelay time.Duration          // how much later lost messages arrive
	lossOneIn int                    // one in this many messages is lost; 0: none
	halves    map[*halfConn]struct{} // open connections, to be woken when the link changes
}

// link returns the link from one host to another. The caller holds n.mu.
func (n *Network) link(from, to string) *link {
	key := [2]string{from, to}
	l, ok := n.links[key]
	if !ok {
		l = &link{traffic: n.Traffic, latency: n.defaultLatency, paused: n.paused[from] || n.paused[to], halves: make(map[*halfConn]struct{})}
		n.links[key] = l
	}
	return l
}

// state reports whether the link is blocked, and returns its latency.
func (l *link) state() (blocked bool, latency time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.blocked || l.paused, l.latency
}

// delay returns how long the next message takes.
func (l *link) delay() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lossOneIn > 0 && rand.IntN(l.lossOneIn) == 0 {
		return l.latency + l.lossDelay
	}
	return l.latency
}

// SentBytes returns how many bytes a host has sent to others.
func (n *Network) SentBytes(host string) (sent int64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for hosts, l := range n.links {
		if hosts[0] == host && hosts[1] != host {
			sent += l.sentBytes.Load()
		}
	}
	return sent
}

// Host is a node's view of the network.
type Host struct {
	net  *Network
	name string
}

// Host returns the host of that name, which is also its address.
func (n *Network) Host(name string) *Host { return &Host{net: n, name: name} }

// Listen listens on a port of the host. addr is "host:port" or ":port", and port 0 chooses a free port.
func (h *Host) Listen(_ string, addr string) (net.Listener, error) {
	host, portText, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: networkName, Err: err}
	}
	if host != "" && host != h.name {
		return nil, &net.OpError{Op: "listen", Net: networkName, Err: fmt.Errorf("%s is not %s: %w", host, h.name, syscall.EADDRNOTAVAIL)}
	}
	port, err := strconv.Atoi(portText)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: networkName, Err: err}
	}

	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if port == 0 {
		n.nextPort++
		port = n.nextPort
	}
	a := Addr{h.name, port}
	if _, ok := n.listeners[a.String()]; ok {
		return nil, &net.OpError{Op: "listen", Net: networkName, Addr: a, Err: syscall.EADDRINUSE}
	}

	l := &listener{net: n, addr: a, queue: make(chan *Conn, backlog), done: make(chan struct{})}
	n.listeners[a.String()] = l
	return l, nil
}

// Dial connects to "host:port". It waits while either direction is blocked, until ctx is done. If there is no listener, it
// fails immediately.
func (h *Host) Dial(ctx context.Context, addr string) (net.Conn, error) {
	fail := func(err error) (net.Conn, error) {
		return nil, &net.OpError{Op: "dial", Net: networkName, Addr: textAddr(addr), Err: err}
	}
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return fail(err)
	}

	n := h.net
	forward, reverse, err := n.awaitRoute(ctx, h.name, host)
	if err != nil {
		return fail(err)
	}

	_, out := forward.state()
	_, in := reverse.state()
	if out+in > 0 {
		select {
		case <-time.After(out + in):
		case <-ctx.Done():
			return fail(ctx.Err())
		}
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	l, ok := n.listeners[addr]
	if !ok {
		return fail(syscall.ECONNREFUSED)
	}

	n.nextPort++
	local, remote := newConnPair(Addr{h.name, n.nextPort}, l.addr, forward, reverse)
	select {
	case l.queue <- remote:
		return local, nil
	default:
		local.reset(syscall.ECONNREFUSED)
		return fail(syscall.ECONNREFUSED)
	}
}

// awaitRoute returns the links in both directions as soon as neither is blocked.
func (n *Network) awaitRoute(ctx context.Context, from, to string) (forward, reverse *link, err error) {
	for {
		n.mu.Lock()
		forward, reverse = n.link(from, to), n.link(to, from)
		changed := n.linksChanged
		n.mu.Unlock()

		forwardBlocked, _ := forward.state()
		reverseBlocked, _ := reverse.state()
		if !forwardBlocked && !reverseBlocked {
			return forward, reverse, ctx.Err()
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, nil, ctx.Err()
		}
	}
}

// Block holds back all bytes from one host to another. The opposite direction stays open.
func (n *Network) Block(from, to string) { n.setBlocked(from, to, true) }

// Unblock ends Block and delivers what was held back.
func (n *Network) Unblock(from, to string) { n.setBlocked(from, to, false) }

// SetPaused holds back all bytes to and from a host, even those to itself, as if its programs were suspended. Heal
// does not end it.
func (n *Network) SetPaused(host string, paused bool) {
	n.mu.Lock()
	n.paused[host] = paused
	for key, l := range n.links {
		if key[0] == host || key[1] == host {
			l.update(func() { l.paused = n.paused[key[0]] || n.paused[key[1]] })
		}
	}
	n.wakeDialers()
	n.mu.Unlock()
}

// Partition blocks both directions between each host in a and each host in b.
func (n *Network) Partition(a, b []string) {
	for _, x := range a {
		for _, y := range b {
			n.Block(x, y)
			n.Block(y, x)
		}
	}
}

// Heal unblocks all links and ends SetLoss.
func (n *Network) Heal() {
	n.mu.Lock()
	links := make([]*link, 0, len(n.links))
	for _, l := range n.links {
		links = append(links, l)
	}
	n.mu.Unlock()
	for _, l := range links {
		l.update(func() { l.blocked, l.lossOneIn = false, 0 })
	}
	n.mu.Lock()
	n.wakeDialers()
	n.mu.Unlock()
}

func (n *Network) setBlocked(from, to string, blocked bool) {
	n.mu.Lock()
	l := n.link(from, to)
	n.mu.Unlock()
	l.update(func() { l.blocked = blocked })
	n.mu.Lock()
	n.wakeDialers()
	n.mu.Unlock()
}

// wakeDialers makes waiting calls of Dial check their links again. The caller holds n.mu.
func (n *Network) wakeDialers() {
	close(n.linksChanged)
	n.linksChanged = make(chan struct{})
}

// SetLatency sets how long bytes take from one host to another.
func (n *Network) SetLatency(from, to string, d time.Duration) {
	n.mu.Lock()
	l := n.link(from, to)
	n.mu.Unlock()
	l.update(func() { l.latency = d })
}

// SetLoss delays random messages from one host to another, one out of `oneIn`, as if TCP had lost them and sent them
// again. Later messages of the same connection wait, too.
func (n *Network) SetLoss(from, to string, oneIn int, later time.Duration) {
	n.mu.Lock()
	l := n.link(from, to)
	n.mu.Unlock()
	l.update(func() { l.lossOneIn, l.lossDelay = oneIn, later })
}

// SetDefaultLatency sets the latency of all links, including those between new hosts.
func (n *Network) SetDefaultLatency(d time.Duration) {
	n.mu.Lock()
	n.defaultLatency = d
	links := make([]*link, 0, len(n.links))
	for _, l := range n.links {
		links = append(links, l)
	}
	n.mu.Unlock()
	for _, l := range links {
		l.update(func() { l.latency = d })
	}
}

// update changes the link, and wakes the connections that wait for it.
func (l *link) update(f func()) {
	l.mu.Lock()
	f()
	halves := make([]*halfConn, 0, len(l.halves))
	for h := range l.halves {
		halves = append(halves, h)
	}
	l.mu.Unlock()
	for _, h := range halves {
		h.readable.set()
		h.writable.set()
	}
}

// ResetConns resets all connections between two hosts.
func (n *Network) ResetConns(a, b string) {
	n.mu.Lock()
	links := []*link{n.link(a, b), n.link(b, a)}
	n.mu.Unlock()
	for _, l := range links {
		l.reset()
	}
}

// Crash resets all connections of a host and closes its listeners. It does not stop the programs on the host.
func (n *Network) Crash(host string) {
	n.mu.Lock()
	var links []*link
	for key, l := range n.links {
		if key[0] == host || key[1] == host {
			links = append(links, l)
		}
	}
	var listeners []*listener
	for _, l := range n.listeners {
		if l.addr.Host == host {
			listeners = append(listeners, l)
		}
	}
	n.mu.Unlock()

	for _, l := range links {
		l.reset()
	}
	for _, l := range listeners {
		_ = l.Close() // always nil
	}
}

func (l *link) reset() {
	l.mu.Lock()
	halves := make([]*halfConn, 0, len(l.halves))
	for h := range l.halves {
		halves = append(halves, h)
	}
	l.mu.Unlock()
	for _, h := range halves {
		h.reset(syscall.ECONNRESET)
	}
}

// listener implements net.Listener.
type listener struct {
	net   *Network
	addr  Addr
	queue chan *Conn
	once  sync.Once
	done  chan struct{}
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case <-l.done:
	default:
		select {
		case c := <-l.queue:
			return c, nil
		case <-l.done:
		}
	}
	return nil, &net.OpError{Op: "accept", Net: networkName, Addr: l.addr, Err: net.ErrClosed}
}

func (l *listener) Addr() net.Addr { return l.addr }

// Close stops listening, and resets connections that were not accepted.
func (l *listener) Close() error {
	l.once.Do(func() {
		l.net.mu.Lock()
		delete(l.net.listeners, l.addr.String())
		l.net.mu.Unlock()
		close(l.done)
		for {
			select {
			case c := <-l.queue:
				c.reset(syscall.ECONNRESET)
			default:
				return
			}
		}
	})
	return nil
}

// networkName is the name of the network in addresses. Like net.Pipe, it is in memory.
const networkName = "pipe"

// Addr is a port of a host.
type Addr struct {
	Host string
	Port int
}

// Network implements net.Addr.
func (Addr) Network() string { return networkName }

// String implements net.Addr.
func (a Addr) String() string { return net.JoinHostPort(a.Host, strconv.Itoa(a.Port)) }

type textAddr string

func (textAddr) Network() string  { return networkName }
func (a textAddr) String() string { return string(a) }
