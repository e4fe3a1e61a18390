package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// A node that is not in the cluster map can only ask the other nodes to let it in. Each such request has a connection of
// its own, of classJoin, which serves nothing else. It does not make the node a peer.

// HandleAsk registers the handler for requests of Ask. The handler gets the name that the other side claims to have.
func (t *Transport) HandleAsk(h Handler) { t.queryHandler.Store(&h) }

// Query sends a request to a node, even if this node is not in the cluster. from is what the other node reported in the
// handshake, also if it has refused the connection.
func (t *Transport) Query(ctx context.Context, node string, req []byte) (answer []byte, from Peer, err error) {
	nc, r, from, err := t.connect(ctx, node, classJoin)
	if err != nil {
		return nil, from, err
	}
	k := newLink(newPeer(t, node), classJoin)
	c := newConn(t, nc, k.peer, classJoin, rejectRequest)
	k.conn, k.started = c, true
	ended := make(chan struct{})
	if !t.goRun(func() {
		defer close(ended)
		_ = c.run(r) // an error shows at the call
	}) {
		_ = nc.Close()
		return nil, from, ErrClosed
	}
	stop := context.AfterFunc(t.ctx, func() { c.fail(ErrClosed) })
	defer stop()
	answer, err = k.call(ctx, 0, req)
	c.fail(errResponded)
	<-ended
	return answer, from, err
}

// errResponded closes a connection of Ask.
var errResponded = errors.New("the request is complete")

// handleLeaderQuery handles a request on a connection of classJoin.
func (t *Transport) handleLeaderQuery(c *conn, h header, body []byte) {
	if h.kind != kindCall {
		c.fail(fmt.Errorf("%w: request of kind %d from a node that is not a peer", ErrCorruptFrame, h.kind))
		return
	}
	var m peerpb.CallRequest
	if err := m.UnmarshalVTUnsafe(body); err != nil {
		c.fail(fmt.Errorf("request of kind %d: %w", h.kind, err))
		return
	}
	c.serveCall(h.id, &m, t.queryHandler.Load())
}
