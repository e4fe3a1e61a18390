package transport

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"time"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/socket"
	"github.com/kvd-io/kvd/proto/peerpb"
)

// Every connection begins with a handshake of one round trip, after the TLS handshake if there is one:
//
//  1. The dialer sends a Hello with its identity, the name of the node that it expects, and the connection's class.
//  2. The acceptor checks the Hello (checkHello), and responds with its own identity and any reason for a rejection.
//  3. The dialer checks the acceptor in turn. To reject it, it closes the connection.
//
// Both sides run checkPeer. It keeps out nodes that must not take part in Raft: those of an incompatible release or another
// cluster, those that have missed a recovery from quorum loss (checkGeneration), those that Config.Verify rejects, and
// second processes of a running node (duplicate.go). Connections of classJoin carry no Raft messages and may come from
// non-members, so they skip the generation check and Config.Verify.

// Versions of the protocol: the format of the frames, and the meaning of the messages. A node supports the versions
// from Config.OldestVersion to newestVersion. Two nodes use the higher one of their oldest versions. A cluster raises
// Config.OldestVersion to exclude old binaries.
const (
	firstVersion  = 1
	newestVersion = 2 // introduced by feature level 1
)

// OldestVersion returns the lowest version that a cluster of the feature level allows.
func OldestVersion(level uint32) uint32 { return min(firstVersion+level, newestVersion) }

// offerHandshake does the handshake on a connection that this node has dialed. It returns the peer, or an error if either
// side rejects the other.
func (t *Transport) offerHandshake(nc net.Conn, r *bufio.Reader, to string, class connClass) (Peer, error) {
	peer, err := t.exchangeHellos(nc, r, to, class)
	if err != nil {
		return peer, err
	}
	if rejection := t.checkPeer(peer, class); rejection != nil {
		t.reportRejected(peer, class, rejection)
		return peer, rejection
	}
	t.reportConnected(peer, class)
	return peer, nc.SetDeadline(time.Time{})
}

// reportConnected and reportRejected report the result of a handshake. They ignore classJoin connections, whose peer is
// unverified.
func (t *Transport) reportConnected(peer Peer, class connClass) {
	if class != classJoin {
		t.cfg.OnConnected(peer)
	}
}

func (t *Transport) reportRejected(peer Peer, class connClass, err *RejectedError) {
	if class != classJoin {
		t.cfg.OnRejected(peer, err)
	}
}

// exchangeHellos sends this node's hello, and returns the node that responds.
func (t *Transport) exchangeHellos(nc net.Conn, r *bufio.Reader, to string, class connClass) (Peer, error) {
	if err := nc.SetDeadline(time.Now().Add(handshakeTimeout)); err != nil {
		return Peer{}, err
	}

	hello := &peerpb.Hello{
		Version:     t.cfg.OldestVersion(),
		MaxVersion:  newestVersion,
		Generation:  t.cfg.Generation(),
		ClusterId:   t.cfg.ClusterID(),
		Node:        t.cfg.Node,
		To:          to,
		Incarnation: t.cfg.Incarnation,
		ConnClass:   uint32(class),
		Process:     t.processNonce,
		UptimeMs:    t.uptime(),
		Address:     t.cfg.Address,
	}

	// If the write fails, the read returns a better error: the peer may have rejected the certificate.
	_ = writeHello(nc, hello)
	first, err := r.Peek(1)
	if err != nil {
		return Peer{}, fmt.Errorf("read handshake: %w", err)
	}
	if secure.CheckTLSRequired(first) != nil {
		return Peer{}, wantsTLSError{}
	}

	var reply peerpb.HelloReply
	err = readHello(r, reply.UnmarshalVTUnsafe)
	if errors.Is(err, ErrCorruptFrame) {
		return Peer{}, fmt.Errorf("this is not the peer port of a kvd node: %w", err)
	}
	if err != nil {
		return Peer{}, err
	}

	holder := secure.PeerOf(nc).Node // empty on a plaintext connection
	bothSupportTLS := reply.Tls && t.cfg.Certificates != nil
	switch {
	case holder != "" && holder != reply.Node:
		return Peer{}, fmt.Errorf("a node with the certificate of %s claims to be %q", holder, reply.Node)
	case holder == "" && bothSupportTLS:
		return Peer{}, errPeerSupportsTLS
	}

	peer := Peer{
		Node:          reply.Node,
		ClusterID:     reply.ClusterId,
		Incarnation:   reply.Incarnation,
		Generation:    reply.Generation,
		oldestVersion: reply.Version,
		newestVersion: max(reply.MaxVersion, reply.Version),
		processNonce:  reply.Process,
		began:         processStart(reply.UptimeMs),
	}
	if reply.Rejection != peerpb.Refusal_REFUSAL_NONE {
		rejection := &RejectedError{By: reply.Node, Reason: reply.Rejection, Message: reply.Message}
		if versionErr := t.checkVersion(peer); versionErr != nil {
			rejection = versionErr // its message tells the operator what to do
		}
		t.reportRejected(peer, class, rejection)
		return peer, rejection
	}
	if reply.Node != to {
		message := fmt.Sprintf("reached node %q at the address of %q", reply.Node, to)
		return peer, t.rejection(peerpb.Refusal_REFUSAL_WRONG_NODE, message)
	}
	return peer, nil
}

func (t *Transport) uptime() uint64 { return uint64(time.Since(t.began).Milliseconds()) }

// processStart returns the start time of a process from its uptime.
func processStart(uptimeMs uint64) time.Time {
	const maxUptimeMs = math.MaxInt32 * 1000 // keeps the Duration from overflowing
	uptime := time.Duration(min(uptimeMs, maxUptimeMs)) * time.Millisecond
	return time.Now().Add(-uptime)
}

// acceptHandshake does the handshake on a connection that another node has dialed. If it rejects the peer, it also sends
// the reason.
func (t *Transport) acceptHandshake(nc net.Conn, r *bufio.Reader) (Peer, connClass, error) {
	if err := nc.SetDeadline(time.Now().Add(handshakeTimeout)); err != nil {
		return Peer{}, 0, err
	}
	var hello peerpb.Hello
	if err := readHello(r, hello.UnmarshalVTUnsafe); err != nil {
		return Peer{}, 0, err
	}

	peer := Peer{
		Node:          hello.Node,
		ClusterID:     hello.ClusterId,
		Incarnation:   hello.Incarnation,
		Generation:    hello.Generation,
		Address:       hello.Address,
		oldestVersion: hello.Version,
		newestVersion: max(hello.MaxVersion, hello.Version),
		processNonce:  hello.Process,
		began:         processStart(hello.UptimeMs),
	}
	rejection := t.checkHello(&hello, peer, secure.PeerOf(nc).Node)

	reply := &peerpb.HelloReply{
		Version:    max(t.cfg.OldestVersion(), min(peer.oldestVersion, newestVersion)),
		MaxVersion: newestVersion,
		Generation: t.cfg.Generation(),
		ClusterId:  t.cfg.ClusterID(),
		Node:       t.cfg.Node,
		Process:    t.processNonce,
		UptimeMs:   t.uptime(),
		Tls:        t.cfg.Certificates != nil,
	}
	if rejection != nil {
		reply.Rejection, reply.Message = rejection.Reason, rejection.Message
	} else {
		// Rejected peers do not get the incarnation, because they could use it to impersonate this node.
		reply.Incarnation = t.cfg.Incarnation
	}
	if err := writeHello(nc, reply); err != nil {
		return peer, 0, err
	}

	if rejection != nil {
		t.reportRejected(peer, connClass(hello.ConnClass), rejection)
		return peer, 0, rejection
	}
	t.reportConnected(peer, connClass(hello.ConnClass))
	return peer, connClass(hello.ConnClass), nc.SetDeadline(time.Time{})
}

// checkHello returns the reason to reject an inbound connection, or nil. holder is the node name in the peer's
// certificate, or empty on a plaintext connection.
func (t *Transport) checkHello(hello *peerpb.Hello, peer Peer, holder string) *RejectedError {
	switch {
	case holder != "" && holder != hello.Node:
		message := fmt.Sprintf("the certificate was issued to node %s, but the handshake is from %q", holder, hello.Node)
		return t.rejection(peerpb.Refusal_REFUSAL_REJECTED, message)
	case hello.To != t.cfg.Node:
		return t.rejection(peerpb.Refusal_REFUSAL_WRONG_NODE, fmt.Sprintf("this is node %q, not %q", t.cfg.Node, hello.To))
	case hello.Node == "" || hello.Node == t.cfg.Node:
		return t.rejection(peerpb.Refusal_REFUSAL_REJECTED, fmt.Sprintf("invalid peer name %q", hello.Node))
	case !connClass(hello.ConnClass).valid():
		return t.rejection(peerpb.Refusal_REFUSAL_LANE, fmt.Sprintf("unknown lane %d", hello.ConnClass))
	case t.ctx.Err() != nil:
		return t.rejection(peerpb.Refusal_REFUSAL_CLOSING, "the node is shutting down")
	}
	return t.checkPeer(peer, connClass(hello.ConnClass))
}

// checkVersion rejects a peer that has no protocol version in common with this node.
func (t *Transport) checkVersion(peer Peer) *RejectedError {
	var outdatedNode string
	switch {
	case peer.newestVersion < t.cfg.OldestVersion():
		outdatedNode = peer.Node
	case peer.oldestVersion > newestVersion:
		outdatedNode = t.cfg.Node
	default:
		return nil
	}
	return t.rejection(peerpb.Refusal_REFUSAL_VERSION,
		fmt.Sprintf("node %s runs a release that is too old for this cluster: upgrade it to match the other nodes", outdatedNode))
}

// checkPeer runs the checks common to both sides of a handshake. It returns nil if the peer is accepted.
func (t *Transport) checkPeer(peer Peer, class connClass) *RejectedError {
	if rejection := t.checkVersion(peer); rejection != nil {
		return rejection
	}
	clusterID := t.cfg.ClusterID()
	bothIDsKnown := clusterID != "" && peer.ClusterID != ""
	if bothIDsKnown && clusterID != peer.ClusterID {
		return t.rejection(peerpb.Refusal_REFUSAL_FOREIGN_CLUSTER,
			fmt.Sprintf("node %q belongs to cluster %s, but this is cluster %s", peer.Node, peer.ClusterID, clusterID))
	}

	if class != classJoin {
		if rejection := t.checkGeneration(peer); rejection != nil {
			return rejection
		}
		if reason, err := t.cfg.Verify(peer); err != nil {
			return t.rejection(reason, err.Error())
		}
	}

	if duplicateAddr := t.findDuplicate(peer, class); duplicateAddr != "" {
		return t.rejection(peerpb.Refusal_REFUSAL_TWIN, fmt.Sprintf("node %s is already running at %s", peer.Node, duplicateAddr))
	}
	return nil
}

// checkGeneration rejects a peer whose cluster map has another generation. A new generation begins when the cluster is
// recovered after the loss of a majority. Replicas of earlier generations must not take part any more.
func (t *Transport) checkGeneration(peer Peer) *RejectedError {
	staleNode := peer.Node
	generation := t.cfg.Generation()
	switch {
	case peer.Generation == generation:
		return nil
	case peer.Generation > generation:
		staleNode = t.cfg.Node
	}
	return t.rejection(peerpb.Refusal_REFUSAL_GENERATION,
		fmt.Sprintf("the cluster was recovered, and node %s does not have the new cluster map yet", staleNode))
}

func (t *Transport) rejection(reason peerpb.Refusal, message string) *RejectedError {
	t.cfg.Metrics.rejections.WithLabelValues(reason.String()).Inc()
	return &RejectedError{By: t.cfg.Node, Reason: reason, Message: message}
}

// writeHello writes the preface and m.
func writeHello(w io.Writer, m encoder) error {
	f, err := encode(kindHello, m)
	if err != nil {
		return err
	}
	defer f.free()
	f.seal(0 /* id */)
	if _, err := w.Write(append([]byte(preface), f.buf...)); err != nil {
		return fmt.Errorf("write hello: %w", err)
	}
	return nil
}

// readHello reads the preface and a message of at most maxHelloBytes.
func readHello(r *bufio.Reader, unmarshal func([]byte) error) error {
	head := make([]byte, headerBytes)
	if _, err := io.ReadFull(r, head[:len(preface)]); err != nil {
		return fmt.Errorf("read preface: %w", err)
	}
	if head[0] == tlsFirstByte {
		return errHasNoTLS
	}
	if string(head[:len(preface)]) != preface {
		return fmt.Errorf("%w: not a kvd handshake", ErrCorruptFrame)
	}

	h, err := readHeader(r, head, maxHelloBytes)
	if err != nil {
		return fmt.Errorf("read hello: %w", err)
	}
	if h.kind != kindHello {
		return fmt.Errorf("%w: kind %d instead of a hello", ErrCorruptFrame, h.kind)
	}

	body := make([]byte, h.bodySize)
	// A hello is smaller than pieceBytes, so the deadline is never renewed.
	if err := h.readBody(r, body, nil /* renewDeadline */); err != nil {
		return fmt.Errorf("read hello: %w", err)
	}
	if err := unmarshal(body); err != nil {
		return fmt.Errorf("decode hello: %w", err)
	}
	return nil
}

// accept accepts connections until the listener is closed.
func (t *Transport) accept() {
	var pause time.Duration
	for {
		nc, err := t.cfg.Listener.Accept()
		if err != nil {
			if t.ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return
			}
			// The likely cause is too many open files, which may be transient.
			t.cfg.Logger.Warn("failed to accept peer connection", "error", err)
			pause = connectBackoff.Next(pause)
			_ = notify.Pause(t.ctx, pause)
			continue
		}
		pause = 0

		nc = socket.Optimize(nc)
		select {
		case t.handshakes <- struct{}{}:
		default:
			// Too many handshakes are in progress. Each holds its slot until handshakeTimeout at most.
			_ = nc.Close()
			continue
		}

		if !t.goRun(func() { t.serveInbound(nc) }) {
			_ = nc.Close()
			return
		}
	}
}

// serveInbound serves a connection that another node has made.
func (t *Transport) serveInbound(accepted net.Conn) {
	stop := context.AfterFunc(t.ctx, func() { _ = accepted.Close() })
	defer stop()

	var reader *bufio.Reader
	var from Peer
	var class connClass
	nc, err := t.acceptTLS(accepted)
	if err == nil {
		reader = bufio.NewReaderSize(nc, readBufferBytes)
		from, class, err = t.acceptHandshake(nc, reader)
	}
	<-t.handshakes
	if err != nil {
		_ = accepted.Close()
		// Removed nodes and nodes that probe for TLS keep reconnecting, and log the reason themselves.
		expected := isRemovedError(err) || errors.Is(err, errHasNoTLS)
		if t.ctx.Err() == nil && !expected {
			t.cfg.WarnRarely("rejected peer connection", "remote", accepted.RemoteAddr().String(), "peer", from.Node, "error", err)
		}
		return
	}

	if class == classTunnel {
		t.serveTunnel(tunnelConn{nc, reader}, from.Node)
		return
	}

	p := newPeer(t, from.Node)
	handle := t.serveJoin
	if class != classJoin {
		p = t.peer(from.Node)
		handle = t.handleRequest
		p.recordHeard(time.Now())
		p.retryLinks()
	}

	c := newConn(t, nc, p, class, handle)
	c.peerInfo = from
	c.fromStranger = class == classJoin
	stopFailOnClose := context.AfterFunc(t.ctx, func() { c.fail(ErrClosed) })
	defer stopFailOnClose()

	err = c.run(reader)
	if t.ctx.Err() == nil {
		t.cfg.Logger.Debug("peer connection closed", "peer", from.Node, "lane", class.String(), "error", err)
	}
}
