package zookeeper

import (
	"bytes"
	"errors"
)

// Forwarded writes are encoded in jute. A request is a header followed by the writes, and a response is the receiver's
// revision followed by a result for each write. Changing either requires a new feature level.

var errMalformedForward = errors.New("malformed message from another ZooKeeper gateway")

type forwardRequest struct {
	prefix   string // identifies the tree
	revision uint64 // revision of the sender's tree
	batch    []*writeRequest
}

func (e *encoder) forwardHeader(prefix string, revision uint64) {
	e.string(prefix)
	e.int64(int64(revision))
}

// forwardedWrite encodes a client's request, along with everything that executing it needs from the connection.
func (e *encoder) forwardedWrite(w *writeRequest) {
	e.int64(w.conn.sessionID)
	e.int64(int64(w.conn.sessionRevision))
	e.int32(int32(len(w.conn.identities)))
	for _, i := range w.conn.identities {
		e.string(i.scheme)
		e.string(i.id)
		e.bool(i.isUser)
	}
	e.buffer(w.frame)
}

// decodeForwardRequest returns writes whose conn has only a session and identities. They have no frame, so they are not
// forwarded again.
func decodeForwardRequest(message []byte) (forwardRequest, error) {
	type connKey struct {
		session  int64
		revision uint64
	}
	conns := make(map[connKey]*conn) // the writes of a connection share its writeWasLost

	d := decoder{unread: bytes.Clone(message)}
	text := func() string { return string(d.buffer()) } // user names need not be UTF-8
	req := forwardRequest{prefix: text(), revision: uint64(d.int64())}
	for len(d.unread) > 0 && len(req.batch) < maxBatchWrites {
		key := connKey{session: d.int64(), revision: uint64(d.int64())}
		identities := decodeList(&d, func() identity {
			return identity{scheme: text(), id: text(), isUser: d.bool()}
		})
		// Identities do not change while a connection has unfinished writes.
		if conns[key] == nil {
			conns[key] = &conn{sessionID: key.session, sessionRevision: key.revision, identities: identities}
		}

		frame := decoder{unread: d.buffer()}
		size := len(frame.unread) + callOverheadBytes
		frame.int32() // xid
		op := frame.int32()
		w := conns[key].decodeWrite(op, &frame)
		if w == nil || frame.failed {
			return forwardRequest{}, errMalformedForward
		}
		w.size = size
		req.batch = append(req.batch, w)
	}

	if d.failed || len(d.unread) > 0 {
		return forwardRequest{}, errMalformedForward
	}
	return req, nil
}

func encodeForwardResponse(revision uint64, batch []*writeRequest) []byte {
	var e encoder
	e.int64(int64(revision))

	result := encoder{} // never null: see writeRequest.encodedResult
	for _, w := range batch {
		result = result[:0]
		if w.code == 0 && !w.connectionLoss {
			w.encodeResult(&result)
		}
		e.int32(w.code)
		e.bool(w.connectionLoss)
		e.buffer(result)
	}
	return e
}

// decodeForwardResponse stores the results in the writes, and returns a revision that includes them all.
func decodeForwardResponse(resp []byte, batch []*writeRequest) (revision uint64, err error) {
	d := decoder{unread: resp}
	revision = uint64(d.int64())
	for _, w := range batch {
		w.code = d.int32()
		w.connectionLoss = d.bool()
		w.encodedResult = bytes.Clone(d.buffer())
		if w.encodedResult == nil {
			d.failed = true
		}
	}

	if d.failed || len(d.unread) > 0 {
		return 0, errMalformedForward
	}
	return revision, nil
}
