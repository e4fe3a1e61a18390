package apis

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"time"
)

// Constants of the ZooKeeper protocol.
const (
	zkCreate, zkDelete, zkGetData, zkSetData, zkSync, zkMulti int32 = 1, 2, 4, 5, 9, 14
	zkCreate2, zkCreateContainer, zkCreateTTL, zkMultiRead    int32 = 15, 19, 21, 22
	zkAuth, zkSetWatches, zkClose                             int32 = 100, 101, -11

	zkPersistent, zkEphemeral, zkSequential, zkContainer, zkTTL int32 = 0, 1, 2, 4, 5

	zkAnyVersion, zkEventXID, zkErrorResult, zkAllPermissions int32 = -1, -1, -1, 31
)

var errNoZnode = errors.New("no such znode")

func classifyZooKeeper(code int32) error {
	const noNode, badVersion, nodeExists, quotaExceeded = -101, -103, -110, -125
	switch code {
	case 0:
		return nil
	case noNode:
		return errNoZnode
	case badVersion, nodeExists:
		return errConflict
	case quotaExceeded:
		return errRejected
	}
	return fmt.Errorf("unexpected ZooKeeper error %d", code)
}

// jute encodes strings, lists of strings and fixed-size values. A []byte is already encoded.
func jute(fields ...any) (out []byte) {
	for _, field := range fields {
		switch field := field.(type) {
		case string:
			out = append(binary.BigEndian.AppendUint32(out, uint32(len(field))), field...)
		case []string:
			out = binary.BigEndian.AppendUint32(out, uint32(len(field)))
			for _, s := range field {
				out = append(out, jute(s)...)
			}
		default:
			var err error
			out, err = binary.Append(out, binary.BigEndian, field)
			if err != nil {
				panic(err)
			}
		}
	}
	return out
}

// readJute decodes strings and fixed-size values.
func readJute(in io.Reader, fields ...any) error {
	for _, field := range fields {
		text, isString := field.(*string)
		var length int32
		if isString {
			field = &length
		}
		if err := binary.Read(in, binary.BigEndian, field); err != nil {
			return err
		}
		if isString {
			data := make([]byte, max(length, 0))
			if _, err := io.ReadFull(in, data); err != nil {
				return err
			}
			*text = string(data)
		}
	}
	return nil
}

type zkStat struct {
	Czxid, Mzxid, Ctime, Mtime  uint64
	Version, Cversion, Aversion int32
	Owner                       int64
	Length, Children            int32
	Pzxid                       uint64
}

// znode is the result of a read. The workloads store no empty data, so that means a missing znode.
type znode struct {
	data string
	zkStat
}

type zkMultiHeader struct {
	Op   int32
	Done bool
	Code int32
}

var zkMultiEnd = zkMultiHeader{-1, true, -1}

func zkCreateRequest(path, data string, mode int32) []byte {
	return jute(path, data, int32(1), zkAllPermissions, "world", "anyone", mode)
}

// zkSession is a ZooKeeper client. Unlike a client library, it moves between nodes at random, and sends no pings. It is not
// safe for concurrent use.
type zkSession struct {
	round    *round
	id       int64 // 0: the next connection opens a session
	password string
	// keepsID makes requests fail with errNotFound after the session has expired, instead of opening another one.
	keepsID bool

	conn     net.Conn
	lastUsed time.Time
	zxid     uint64
	events   int
}

func (z *zkSession) disconnect() {
	if z.conn != nil {
		_ = z.conn.Close() // the session outlives the connection
		z.conn = nil
	}
}

// reconnect opens or renews the session at a random node. Afterwards, no request of an earlier connection can execute.
func (z *zkSession) reconnect(ctx context.Context) error {
	z.disconnect()
	r := z.round
	addr := r.Addrs[r.randomNode()]
	r.logf("session %d connects to %s", z.id, addr)
	conn, err := r.dial(ctx, addr)
	if err != nil {
		return err
	}
	if r.TLS != nil {
		cfg := r.TLS.Clone()
		cfg.ServerName, _, _ = net.SplitHostPort(addr) // it was dialed, so it is valid
		conn = tls.Client(conn, cfg)
	}
	z.conn = conn

	resp, err := z.exchange(ctx, jute(int32(0), z.zxid, int32(sessionTTL.Milliseconds()), z.id, z.password))
	if err != nil {
		if ctx.Err() != nil {
			r.mayInterfere.Store(true) // the handshake can still take the session from its next connection
		}
		return err
	}
	var version, timeout int32
	if err := readJute(resp, &version, &timeout); err != nil {
		return err
	}
	if timeout == 0 {
		z.disconnect()
		if z.keepsID || z.id == 0 {
			return errNotFound
		}
		z.id = 0
		return z.reconnect(ctx)
	}

	if err := readJute(resp, &z.id, &z.password); err != nil || r.Token == "" {
		return err
	}
	_, err = z.send(ctx, zkAuth, int32(0), "digest", r.User+":"+r.Token)
	return err
}

// exchange sends a frame, unless it is nil, and receives the next one.
func (z *zkSession) exchange(ctx context.Context, frame []byte) (*bytes.Buffer, error) {
	conn := z.conn
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	var err error
	if frame != nil {
		z.lastUsed = time.Now()
		_, err = conn.Write(jute(string(frame)))
	}
	var resp string
	if err == nil {
		err = readJute(conn, &resp)
	}

	if !stop() || err != nil {
		z.disconnect()
		return nil, fmt.Errorf("%w: %w", errUnknown, errors.Join(err, ctx.Err()))
	}
	return bytes.NewBufferString(resp), nil
}

// send sends a request on the current connection, and counts the events that precede the response.
func (z *zkSession) send(ctx context.Context, op int32, fields ...any) (*bytes.Buffer, error) {
	for frame := jute(int32(1), op, jute(fields...)); ; frame = nil {
		resp, err := z.exchange(ctx, frame)
		if err != nil {
			return nil, err
		}
		var xid, code int32
		var zxid uint64
		if err := readJute(resp, &xid, &zxid, &code); err != nil {
			return nil, err
		}
		if xid != zkEventXID {
			z.zxid = max(z.zxid, zxid)
			return resp, classifyZooKeeper(code)
		}
		z.events++
	}
}

// call is like send, but connects first if necessary, and sometimes if not.
func (z *zkSession) call(ctx context.Context, op int32, fields ...any) (*bytes.Buffer, error) {
	if z.conn == nil || time.Since(z.lastUsed) > sessionTTL/2 || z.round.oneIn(16) {
		if err := z.reconnect(ctx); err != nil {
			return nil, notSent(err)
		}
	}
	return z.send(ctx, op, fields...)
}

// notSent converts the error of a step that precedes a write.
func notSent(err error) error {
	if isFault(err) {
		return fmt.Errorf("%w: %s", errRejected, err.Error())
	}
	return err
}

// read returns a linearizable snapshot of znodes.
func (z *zkSession) read(ctx context.Context, paths ...string) ([]znode, error) {
	if _, err := z.call(ctx, zkSync, "/"); err != nil {
		return nil, err
	}
	var parts []byte
	for _, path := range paths {
		parts = jute(parts, zkMultiHeader{Op: zkGetData}, path, false)
	}
	resp, err := z.send(ctx, zkMultiRead, parts, zkMultiEnd)
	if err != nil {
		return nil, err
	}

	nodes := make([]znode, len(paths))
	for i := range nodes {
		var header zkMultiHeader
		if err := readJute(resp, &header); err != nil {
			return nil, err
		}
		if header.Op == zkErrorResult {
			err = worstError(ignore(classifyZooKeeper(header.Code), errNoZnode), readJute(resp, new(int32)))
		} else {
			err = readJute(resp, &nodes[i].data, &nodes[i].zkStat)
		}
		if err != nil {
			return nil, err
		}
	}
	return nodes, nil
}

// multi executes writes atomically, and returns the error of the first that fails.
func (z *zkSession) multi(ctx context.Context, parts []byte) error {
	resp, err := z.call(ctx, zkMulti, parts, zkMultiEnd)
	for err == nil {
		var header zkMultiHeader
		if err := readJute(resp, &header); err != nil || header.Done || header.Op != zkErrorResult {
			return err
		}
		err = worstError(classifyZooKeeper(header.Code), readJute(resp, new(int32)))
	}
	return err
}
