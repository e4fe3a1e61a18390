package gateway

import (
	"container/list"
	"context"
	"net"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
)

// A gateway translates another API, such as etcd's, into requests of kvd's own client. It needs one client per Login (a
// caller's credentials and host), so that the nodes authorize and audit each request as that caller's. Once the pool has
// maxSeparateHosts clients, further hosts with the same credentials share one. A pooled client is in one of two states:
//
//   - Active, from Acquire until its last caller releases it. It is closed only if the pool closes or the node leaves its
//     cluster.
//   - Idle, until the next Acquire for its login. It is also closed after idleTimeout, or when the pool needs space,
//     least recently used first.
//
// If the last caller reports that the login was rejected, the client is closed instead of becoming idle. Invalid tokens
// therefore do not accumulate in the pool.

const (
	// maxClients bounds the pool. Each client keeps up to two of the 16,384 streams of a connection open.
	maxClients = 4096
	// maxIdleClients bounds the clients without requests, whose streams still use memory on the nodes.
	maxIdleClients = 128
	// maxSeparateHosts is the pool size up to which callers with the same credentials get a client for each host. In a larger
	// pool further hosts share one, and the audit log shows "localhost" instead of their address.
	maxSeparateHosts = 128
	// clientBytes is the cost of a client. The nodes charge its streams.
	clientBytes = 8 << 10
	// maxTokenBytes keeps a caller from exceeding the header limit of a connection that others share.
	maxTokenBytes = 4 << 10
	// idleTimeout is how long an unused client stays open.
	idleTimeout = 5 * time.Minute
	// checkInterval is how often the pool looks for such clients, and checks the node's membership.
	checkInterval = time.Second
)

// ClientPool holds a cluster client for each login in use. The clients share one routing table and one connection to each
// node. It is safe for concurrent use.
type ClientPool struct {
	node       Node // if nil, all callers use the credentials in cfg
	cfg        client.Config
	memory     *memory.Consumer
	private    bool          // see OrNew
	closing    chan struct{} // closed by Close
	background sync.WaitGroup

	mu         sync.Mutex // guards the fields below, and the fields of each pooledClient
	closed     bool
	proxy      *client.Proxy // nil while there are no clients
	clients    map[Login]*pooledClient
	hostCounts map[Login]int // number of clients, by login without its host
	idle       list.List     // holds *pooledClient values, least recently used first
}

type pooledClient struct {
	client      *client.Client
	login       Login
	reservation memory.Reservation
	activeCalls int
	idleSince   time.Time     // end of the last call
	idleElement *list.Element // nil while there are calls
}

// NewClientPool returns a pool whose clients connect with cfg, and through node unless that is nil. budget may be nil.
func NewClientPool(node Node, cfg client.Config, budget *memory.Budget) *ClientPool {
	if node != nil {
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			return node.DialClient(ctx, addr, true /* asNode */)
		}
	}
	if budget == nil {
		budget = memory.NewBudget(defaultBudgetBytes)
	}

	p := &ClientPool{
		node:       node,
		cfg:        cfg,
		memory:     budget.Consumer("gateway_logins", memory.State),
		closing:    make(chan struct{}),
		clients:    make(map[Login]*pooledClient),
		hostCounts: make(map[Login]int),
	}
	p.background.Go(p.checkLoop)
	return p
}

// OrNew returns p, or if that is nil, a pool for a single gateway. The gateway calls Detach when it closes.
func (p *ClientPool) OrNew(node Node, cfg client.Config, budget *memory.Budget) *ClientPool {
	if p != nil {
		return p
	}
	pool := NewClientPool(node, cfg, budget)
	pool.private = true
	return pool
}

// Detach closes the pool if OrNew has created it.
func (p *ClientPool) Detach() {
	if p.private {
		p.Close()
	}
}

// Acquire returns the client for a login. The caller tells release whether the cluster rejected the login, in which case
// the client is closed immediately. Errors: ErrStopping, ErrNotMember, ErrTooManyClients, ErrInvalidToken.
func (p *ClientPool) Acquire(login Login) (c *client.Client, release func(rejected bool), err error) {
	if err := CheckMember(p.node); err != nil {
		return nil, nil, err
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, nil, ErrStopping
	}

	host := login.Host
	pooled := p.clients[login]
	crowded := len(p.clients) >= maxSeparateHosts
	if pooled == nil && crowded && p.hostCounts[login.WithoutHost()] > 0 {
		login = login.WithoutHost()
		pooled = p.clients[login]
	}
	if pooled == nil {
		pooled, err = p.add(login, host)
		if err != nil {
			return nil, nil, err
		}
	}

	p.unmarkIdle(pooled)
	pooled.activeCalls++
	return pooled.client, func(rejected bool) { p.release(pooled, rejected) }, nil
}

// add opens a client, and charges it to a host. It evicts idle clients if necessary. mu is held.
func (p *ClientPool) add(login Login, host string) (*pooledClient, error) {
	if len(login.Token) > maxTokenBytes {
		return nil, ErrInvalidToken
	}

	pooled := &pooledClient{login: login, reservation: p.memory.For(host)}
	for len(p.clients) >= maxClients || !pooled.reservation.TryResize(clientBytes) {
		if p.idle.Len() == 0 {
			return nil, ErrTooManyClients
		}
		p.remove(p.oldestIdle())
	}

	var err error
	pooled.client, err = p.newClient(login)
	if err != nil {
		pooled.reservation.Release()
		p.closeUnusedProxy()
		return nil, ErrInvalidToken
	}
	p.clients[login] = pooled
	p.hostCounts[login.WithoutHost()]++
	return pooled, nil
}

// newClient returns a client for a login. mu is held.
func (p *ClientPool) newClient(l Login) (_ *client.Client, err error) {
	if p.node == nil {
		return client.New(p.cfg)
	}
	if p.proxy == nil {
		p.proxy, err = client.NewProxy(p.node, p.cfg)
		if err != nil {
			return nil, err
		}
	}
	return p.proxy.Client(l.User, l.Host, l.Token, l.MaintainsStandby)
}

func (p *ClientPool) release(pooled *pooledClient, rejected bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	pooled.activeCalls--
	if pooled.activeCalls > 0 || p.clients[pooled.login] != pooled {
		return
	}
	if rejected {
		p.remove(pooled)
		return
	}

	pooled.idleSince = time.Now()
	pooled.idleElement = p.idle.PushBack(pooled)
	if p.idle.Len() > maxIdleClients {
		p.remove(p.oldestIdle())
	}
}

// oldestIdle returns the least recently used client. The idle list must not be empty. mu is held.
func (p *ClientPool) oldestIdle() *pooledClient { return p.idle.Front().Value.(*pooledClient) }

// unmarkIdle takes a client off the idle list, if it is there. mu is held.
func (p *ClientPool) unmarkIdle(pooled *pooledClient) {
	if pooled.idleElement != nil {
		p.idle.Remove(pooled.idleElement)
		pooled.idleElement = nil
	}
}

// remove closes a client in the background, because that waits for its operations. mu is held.
func (p *ClientPool) remove(pooled *pooledClient) {
	p.unmarkIdle(pooled)
	delete(p.clients, pooled.login)
	credentials := pooled.login.WithoutHost()
	p.hostCounts[credentials]--
	if p.hostCounts[credentials] == 0 {
		delete(p.hostCounts, credentials)
	}

	pooled.reservation.Release()
	p.background.Go(func() { _ = pooled.client.Close() }) // its error is always nil
	p.closeUnusedProxy()
}

// closeUnusedProxy closes the connections if no client is left. mu is held.
func (p *ClientPool) closeUnusedProxy() {
	if p.proxy != nil && len(p.clients) == 0 {
		p.background.Go(p.proxy.Close)
		p.proxy = nil
	}
}

// removeAll closes all clients, which ends their watches. mu is held.
func (p *ClientPool) removeAll() {
	for _, pooled := range p.clients {
		p.remove(pooled)
	}
}

// checkLoop closes idle clients until Close. After the node has left its cluster, requests in progress get one more
// checkInterval to start their operations, and then all clients are closed.
func (p *ClientPool) checkLoop() {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()

	draining := false
	for {
		select {
		case <-ticker.C:
		case <-p.closing:
			return
		}

		p.mu.Lock()
		if draining {
			p.removeAll()
		}
		for p.idle.Len() > 0 && time.Since(p.oldestIdle().idleSince) >= idleTimeout {
			p.remove(p.oldestIdle())
		}
		draining = len(p.clients) > 0 && CheckMember(p.node) != nil
		p.mu.Unlock()
	}
}

// Close closes all clients. Calls in progress fail.
func (p *ClientPool) Close() {
	p.mu.Lock()
	if !p.closed {
		p.closed = true
		close(p.closing)
		p.removeAll()
	}
	p.mu.Unlock()
	p.background.Wait()
}
