package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"
)

const (
	opCreate, opDelete, opGetData, opSetData, opGetChildren, opPing, opCloseSession = 1, 2, 4, 5, 8, 11, -11

	modePersistent, modeSequential, modeEphemeralSequential = 0, 2, 3

	eventXid         = -1
	replyHeaderBytes = 16 // xid, zxid and error code
	sessionTimeout   = 40 * time.Second
	pingInterval     = sessionTimeout / 4
	connectTimeout   = 10 * time.Second
	// maxEvents bounds the events that a session holds. Workloads have one watch per session at a time.
	maxEvents = 16
)

var (
	errConnectionLost = errors.New("connection lost")
	errNoNode         = codeError(-101)
)

// codeError is an error code of ZooKeeper's protocol.
type codeError int32

func (c codeError) Error() string { return fmt.Sprint("error code ", int32(c)) }

// message is encoded in jute, ZooKeeper's wire encoding.
type message []byte

func (m message) int32(v int32) message   { return binary.BigEndian.AppendUint32(m, uint32(v)) }
func (m message) int64(v int64) message   { return binary.BigEndian.AppendUint64(m, uint64(v)) }
func (m message) string(s string) message { return append(m.int32(int32(len(s))), s...) }
func (m message) buffer(b []byte) message { return append(m.int32(int32(len(b))), b...) }

func (m message) bool(v bool) message {
	if v {
		return append(m, 1)
	}
	return append(m, 0)
}

// session is a minimal pipelining client. A client library would take too much of the CPU that it shares with the servers.
type session struct {
	conn    net.Conn
	wake    chan struct{} // there is output
	events  chan struct{} // one for each watch event
	done    chan struct{} // closed when the connection has ended
	running sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	output  message
	xid     int32
	pending []chan []byte // reply channels, in request order
}

func openSession(ctx context.Context, addr string) (*session, error) {
	conn, err := (&net.Dialer{Timeout: connectTimeout}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	reader := bufio.NewReaderSize(conn, 32<<10)
	_ = conn.SetDeadline(time.Now().Add(connectTimeout)) // if this or the write fails, so does the read
	_, _ = conn.Write(message{}.buffer(message{}.int32(0).int64(0).int32(int32(sessionTimeout.Milliseconds())).int64(0).buffer(make([]byte, 16)).bool(false)))
	if _, err := readFrame(reader); err != nil {
		conn.Close()
		return nil, err
	}
	_ = conn.SetDeadline(time.Time{}) // see above
	s := &session{conn: conn, wake: make(chan struct{}, 1), events: make(chan struct{}, maxEvents), done: make(chan struct{})}
	s.running.Go(s.sendRequests)
	s.running.Go(func() { s.receiveReplies(reader) })
	return s, nil
}

func readFrame(r io.Reader) ([]byte, error) {
	var length [4]byte
	if _, err := io.ReadFull(r, length[:]); err != nil {
		return nil, err
	}
	frame := make([]byte, binary.BigEndian.Uint32(length[:]))
	_, err := io.ReadFull(r, frame)
	return frame, err
}

func (s *session) sendRequests() {
	const pingXid = -2
	ping := time.NewTicker(pingInterval)
	defer ping.Stop()

	var sending message
	for {
		select {
		case <-s.wake:
			s.mu.Lock()
			sending, s.output = s.output, sending[:0]
			s.mu.Unlock()
		case <-ping.C:
			sending = sending[:0].buffer(message{}.int32(pingXid).int32(opPing))
		case <-s.done:
			return
		}

		if len(sending) > 0 {
			_, _ = s.conn.Write(sending) // receiveReplies notices a broken connection
		}
	}
}

func (s *session) receiveReplies(reader io.Reader) {
	defer close(s.done)
	for {
		frame, err := readFrame(reader)
		if err != nil || len(frame) < replyHeaderBytes {
			return
		}

		switch xid := int32(binary.BigEndian.Uint32(frame)); {
		case xid == eventXid:
			select {
			case s.events <- struct{}{}:
			default:
			}
		case xid > 0:
			s.mu.Lock()
			reply := s.pending[0]
			s.pending = s.pending[1:]
			s.mu.Unlock()
			reply <- frame
		}
	}
}

// call sends a request, and returns the body of its reply.
func (s *session) call(op int32, body message) ([]byte, error) {
	reply := make(chan []byte, 1)
	s.mu.Lock()
	s.xid++
	s.output = append(s.output.int32(int32(8+len(body))).int32(s.xid).int32(op), body...)
	s.pending = append(s.pending, reply)
	s.mu.Unlock()

	select {
	case s.wake <- struct{}{}:
	default:
	}

	var frame []byte
	select {
	case frame = <-reply:
	case <-s.done:
		if len(reply) == 0 {
			return nil, errConnectionLost
		}
		frame = <-reply
	}

	if code := codeError(binary.BigEndian.Uint32(frame[12:])); code != 0 {
		return nil, code
	}
	return frame[replyHeaderBytes:], nil
}

// create returns the path of the new znode.
func (s *session) create(path string, data []byte, mode int32) (string, error) {
	const allPermissions = 31
	body, err := s.call(opCreate, message{}.string(path).buffer(data).int32(1).int32(allPermissions).string("world").string("anyone").int32(mode))
	if err != nil {
		return "", err
	}
	return string(body[4:]), nil
}

func (s *session) delete(path string) error {
	_, err := s.call(opDelete, message{}.string(path).int32(-1))
	return err
}

func (s *session) get(path string, watch bool) error {
	_, err := s.call(opGetData, message{}.string(path).bool(watch))
	return err
}

func (s *session) set(path string, data []byte) error {
	_, err := s.call(opSetData, message{}.string(path).buffer(data).int32(-1))
	return err
}

// children returns the encoded list of names: see decodeNames.
func (s *session) children(path string) ([]byte, error) {
	return s.call(opGetChildren, message{}.string(path).bool(false))
}

func decodeNames(list []byte) (names []string) {
	for rest := list[4:]; len(rest) > 0; {
		end := 4 + binary.BigEndian.Uint32(rest)
		names = append(names, string(rest[4:end]))
		rest = rest[end:]
	}
	return names
}

func (s *session) awaitEvent() error {
	select {
	case <-s.events:
		return nil
	case <-s.done:
		return errConnectionLost
	}
}

func (s *session) close() error {
	_ = s.conn.SetDeadline(time.Now().Add(sessionTimeout)) // if this fails, so does the call
	_, err := s.call(opCloseSession, nil)
	s.conn.Close()
	s.running.Wait()
	return err
}
