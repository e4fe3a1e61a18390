package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// A node that is not in the cluster map can only send join requests. Each has a dedicated connection of classJoin, which
// does not make the node a peer.

// HandleJoin registers the handler for requests sent with CallJoin. The handler gets the name that the sender claims to have.
func (t *Transport) HandleJoin(h Handler) { t.joinHandler.Store(&h) }

// CallJoin sends a request to a node, even if this node is not in the cluster. from is what the other node reported in the
// handshake, even if it rejected the connection.
func (t *Transport) CallJoin(ctx context.Context, node string, req []byte) (resp []byte, from Peer, err error) {
	nc, r, from, err := t.connect(ctx, node, classJoin)
	if err != nil {
		return nil, from, err
	}

	joinLink := newLink(newPeer(t, node), classJoin)
	c := newConn(t, nc, joinLink.peer, classJoin, rejectRequest)
	joinLink.conn = c
	joinLink.started = true // keeps the link from dialing

	done := make(chan struct{})
	started := t.goRun(func() {
		defer close(done)
		_ = c.run(r) // the call reports any error
	})
	if !started {
		_ = nc.Close()
		return nil, from, ErrClosed
	}
	stop := context.AfterFunc(t.ctx, func() { c.fail(ErrClosed) })
	defer stop()

	resp, err = joinLink.call(ctx, 0 /* method */, req)
	c.fail(errResponded)
	<-done
	return resp, from, err
}

// errResponded closes the connection of a completed CallJoin.
var errResponded = errors.New("the request is complete")

// serveJoin handles a request on a connection of classJoin.
func (t *Transport) serveJoin(c *conn, h header, body []byte) {
	if h.kind != kindCall {
		c.fail(fmt.Errorf("%w: request of kind %d from a node that is not a peer", ErrCorruptFrame, h.kind))
		return
	}
	var m peerpb.CallRequest
	if err := m.UnmarshalVTUnsafe(body); err != nil {
		c.fail(fmt.Errorf("request of kind %d: %w", h.kind, err))
		return
	}
	c.serveCall(h.id, &m, t.joinHandler.Load())
}
