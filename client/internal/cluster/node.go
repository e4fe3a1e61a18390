package cluster

import (
	"cmp"
	"fmt"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/proto/wire"
)

// gRPC connection settings.
const (
	maxReceiveBytes   = 32 << 20
	maxSendBytes      = 16 << 20
	streamWindowBytes = 1 << 20
	connWindowBytes   = 4 << 20
	ioBufferBytes     = 64 << 10
	minReconnectDelay = 20 * time.Millisecond
	maxReconnectDelay = time.Second
	// connectTimeout is how long a connection may take to open. Operations use other nodes meanwhile.
	connectTimeout = 10 * time.Second
)

// Node is a client's connection to a node at one address, with the calls that are queued and in flight there.
type Node struct {
	cluster      *Cluster
	id           string // empty for a configured endpoint
	addr         string
	resolvedAddr string // IP:PORT to dial if addr is a DNS name in Config.Endpoints; else empty
	adminSocket  string // path of an administrator socket; else empty
	mapAddr      string // address in the cluster map; addr may be the same with an IPv6 zone, such as %eth0

	avoidUntil    atomic.Int64 // see avoid; in nanoseconds since Cluster.started, or 0
	activeRPCs    atomic.Int32 // RPCs in flight on all links, excluding Batch streams
	relayFailures atomic.Int32 // consecutive requests without a response, when this node was to relay for another

	// Each of these is independent of the others, and safe for concurrent use without mu.
	mapRequests nodeMapRequests
	latency     nodeLatency
	asEndpoint  endpointState
	path        nodePath
	reads       nodeReads

	mu                sync.Mutex // guards the fields below
	closed            bool
	currentLink       *link // nil until needed
	formerLink        *link // the previous link, whose streams may still be draining
	hasSpareLink      bool  // currentLink comes from an endpoint, and has not been used since
	rpcs              map[*rpcAttempt]struct{}
	runningProbe      *nodeProbe           // nil if there is none
	leaderCheckedTick uint32               // tick of the last probe
	idleFor           time.Duration        // since the last use; it advances with each idle check
	senders           map[*Cluster]*sender // by owner; the root always has one
}

func (c *Cluster) newNode(id, addr string) *Node {
	n := &Node{
		cluster:     c.root,
		id:          id,
		addr:        addr,
		adminSocket: adminSocketPath(addr),
		rpcs:        make(map[*rpcAttempt]struct{}),
		senders:     make(map[*Cluster]*sender),
	}
	n.senderFor(c.root)
	return n
}

func (n *Node) String() string {
	switch {
	case n.id != "":
		return n.id + " (" + n.addr + ")"
	case n.resolvedAddr != "":
		return n.addr + " (" + n.resolvedAddr + ")"
	}
	return n.addr
}

// isEndpoint reports whether the node stands for an address in Config.Endpoints, rather than a member in the cluster map.
func (n *Node) isEndpoint() bool { return n.id == "" }

// dialAddr returns the address to connect to.
func (n *Node) dialAddr() string { return cmp.Or(n.resolvedAddr, n.addr) }

// newLink returns a link that connects when it is first used.
func (n *Node) newLink() (*link, error) {
	l := new(link)
	l.owner.Store(n)
	var err error
	l.conn, err = grpc.NewClient("passthrough:///"+url.PathEscape(n.addr), // escape the % of an IPv6 zone
		grpc.WithTransportCredentials(l.credentials()),
		grpc.WithContextDialer(l.dial),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(), // handled by Retry
		grpc.WithDisableServiceConfig(),
		grpc.WithIdleTimeout(0), // handled by closeIfIdle
		grpc.WithChainUnaryInterceptor(l.grantUnary, l.countUnary, l.loginUnary),
		grpc.WithChainStreamInterceptor(l.countStream, l.loginStream),
		grpc.WithInitialWindowSize(streamWindowBytes),
		grpc.WithInitialConnWindowSize(connWindowBytes),
		grpc.WithReadBufferSize(ioBufferBytes),
		grpc.WithWriteBufferSize(ioBufferBytes),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  minReconnectDelay,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   maxReconnectDelay,
			},
			MinConnectTimeout: connectTimeout,
		}),
		grpc.WithDefaultCallOptions(
			grpc.ForceCodecV2(codec{}),
			grpc.MaxCallRecvMsgSize(maxReceiveBytes),
			grpc.MaxCallSendMsgSize(maxSendBytes),
		))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", n, err)
	}
	return l, nil
}

// avoid steers attempts to other nodes for one Config.AttemptTimeout.
func (n *Node) avoid() {
	until := time.Since(n.cluster.started) + n.cluster.cfg.AttemptTimeout
	n.avoidUntil.Store(int64(until))
}

// avoided reports whether attempts should use other nodes.
func (n *Node) avoided() bool {
	until := n.avoidUntil.Load()
	if until == 0 {
		return false
	}
	if int64(time.Since(n.cluster.started)) < until {
		return true
	}
	n.avoidUntil.CompareAndSwap(until, 0)
	return false
}

// resetConnection closes the connection to an unresponsive node. The node may be alive behind a dead connection, which TCP
// would notice only after minutes.
func (n *Node) resetConnection() {
	n.mu.Lock()
	current, former := n.currentLink, n.formerLink
	n.currentLink, n.formerLink = nil, nil
	for _, s := range n.senders {
		s.cancelStream()
	}
	n.mu.Unlock()

	current.close()
	former.close()
}

// close fails the queued calls and ends the node's goroutines.
func (n *Node) close() {
	n.mu.Lock()
	n.closed = true
	for _, s := range n.senders {
		s.stop()
	}
	n.mu.Unlock()
	n.resetConnection()
}

// newReplica returns the node's replica of a shard.
func (n *Node) newReplica(sh *Shard) *Replica { return &Replica{Node: n, shard: sh} }

// Go runs f in a goroutine that Cluster.Close waits for. It returns false, without running f, if the node is closed.
func (n *Node) Go(f func()) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.closed {
		n.cluster.running.Go(f)
	}
	return !n.closed
}

// codec extends wire.Codec to pass an encodedMessage through unchanged.
type codec struct{ wire.Codec }

// encodedMessage is a message that has already been marshaled.
type encodedMessage struct{ data mem.BufferSlice }

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if e, ok := v.(encodedMessage); ok {
		return e.data, nil
	}
	return c.Codec.Marshal(v)
}
