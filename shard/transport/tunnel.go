package transport

import (
	"bufio"
	"context"
	"io"
	"net"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/secure"
)

// tunnelHeaderTimeout limits the wait for a tunnel's first line, which holds the client's address.
const tunnelHeaderTimeout = 10 * time.Second

// DialFunc opens a connection on behalf of the client whose address is from. from is empty if the member itself is the
// client.
type DialFunc func(ctx context.Context, from string) (net.Conn, error)

// HandleTunnels sets the function that dials the target of inbound tunnels. Until it is called, they are closed
// immediately.
func (t *Transport) HandleTunnels(dial DialFunc) { t.dialTunnelTarget.Store(&dial) }

// DialTunnel returns a connection through a member's peer port; see HandleTunnels. The tunnel
// begins with from and a newline.
func (t *Transport) DialTunnel(ctx context.Context, node, from string) (net.Conn, error) {
	nc, r, _, err := t.connect(ctx, node, classTunnel)
	if err != nil {
		return nil, err
	}
	if _, err := io.WriteString(nc, from+"\n"); err != nil {
		hangUp(nc)
		return nil, err
	}
	return tunnelConn{nc, r}, nil
}

// tunnelConn reads through the buffer of the handshake, which may hold the first bytes of the target.
type tunnelConn struct {
	net.Conn
	reader *bufio.Reader
}

// Read implements net.Conn.
func (c tunnelConn) Read(b []byte) (int, error) { return c.reader.Read(b) }

// Close implements net.Conn. It does not wait for a dead peer.
func (c tunnelConn) Close() error {
	hangUp(c.Conn)
	return nil
}

// serveTunnel copies bytes in both directions, until either side closes its connection, the transport is closed, or the
// tunnel becomes unwanted. node is the peer that has opened it.
func (t *Transport) serveTunnel(tunnel tunnelConn, node string) {
	defer hangUp(tunnel.Conn)
	dial := t.dialTunnelTarget.Load()
	if dial == nil {
		return
	}
	stopHangUp := context.AfterFunc(t.ctx, func() { hangUp(tunnel.Conn) })
	defer stopHangUp()

	headerTimer := time.AfterFunc(tunnelHeaderTimeout, func() { hangUp(tunnel.Conn) })
	from, err := tunnel.reader.ReadSlice('\n')
	timedOut := !headerTimer.Stop()
	if timedOut || err != nil {
		return
	}

	target, err := (*dial)(t.ctx, string(from[:len(from)-1]))
	if err != nil {
		return
	}
	stopClose := context.AfterFunc(t.ctx, func() { target.Close() })
	defer stopClose()

	var wg sync.WaitGroup
	defer wg.Wait()
	closed := make(chan struct{})
	wg.Go(func() { copyAndClose(target, tunnel) })
	wg.Go(func() {
		copyAndClose(tunnel, target)
		close(closed)
	})

	t.awaitUnwantedTunnel(tunnel, node, closed)
	_ = tunnel.Close()
	target.Close()
}

// awaitUnwantedTunnel waits until a tunnel is closed, its peer has left the cluster, or it lacks TLS that is now required.
func (t *Transport) awaitUnwantedTunnel(tunnel tunnelConn, node string, closed <-chan struct{}) {
	isPlaintextPeer := t.cfg.Certificates != nil && secure.RawConnOf(tunnel.Conn) == nil
	for {
		recheck := t.recheckTunnels.Wait()
		if !t.cfg.IsMember(node) || (isPlaintextPeer && !t.cfg.AllowsPlaintext()) {
			return
		}
		select {
		case <-recheck:
		case <-closed:
			return
		}
	}
}

// copyAndClose copies src to dst and then closes dst, which is also how the endpoints learn of an error.
func copyAndClose(dst, src net.Conn) {
	_, _ = io.Copy(dst, src)
	dst.Close()
}
