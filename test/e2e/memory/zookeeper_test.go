//go:build memory && linux

package memory

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
)

var zooKeeperCases = []loadCase{
	{name: "zk-tree", fill: fillZooKeeper(550), load: zkGetBurst(1), probe: probeZooKeeper},
	{name: "zk-get-unread", short: true, fill: fillZooKeeper(hotZnodes), load: zkGetUnread, probe: probeZooKeeper},
	{name: "zk-get-burst", fill: fillZooKeeper(hotZnodes), load: zkGetBurst(300), probe: probeZooKeeper},
	{name: "zk-put", fill: fillZooKeeper(1), load: zkPutBurst, probe: probeZooKeeper},
	{name: "zk-watches", load: zkWatches, probe: probeZooKeeper},
	{name: "zk-idle", load: idleConnections(openZooKeeper), probe: probeZooKeeper},
}

const (
	hotZnodes  = 4
	znodeBytes = mib - 200

	opCreate  = 1
	opExists  = 3
	opGetData = 4
	opSetData = 5

	errNoNode        zkError = -101
	errQuotaExceeded zkError = -125
	errThrottled     zkError = -127
)

// zkError is an error code of the ZooKeeper protocol.
type zkError int32

func (e zkError) Error() string        { return fmt.Sprint("ZooKeeper error ", int32(e)) }
func (e zkError) Is(target error) bool { return e == errThrottled && target == errOverloaded }

// zkSession speaks the wire protocol, because a client library always reads its responses.
type zkSession struct {
	net.Conn
	in *bufio.Reader
}

func znode(i int) string { return fmt.Sprint("/big", i) }

// jute encodes fields in ZooKeeper's serialization format.
func jute(fields ...any) (data []byte) {
	for _, field := range fields {
		switch v := field.(type) {
		case int:
			data = binary.BigEndian.AppendUint32(data, uint32(v))
		case string:
			data = slices.Concat(data, jute(len(v)), []byte(v))
		case []byte:
			data = slices.Concat(data, jute(len(v)), v)
		case bool:
			data, _ = binary.Append(data, binary.BigEndian, v)
		}
	}
	return data
}

// dialZooKeeper opens a session. It fails with errOverloaded if the node closes the connection, as it does without capacity,
// and while it loads the tree.
func (n *node) dialZooKeeper(ctx context.Context, host string) (*zkSession, error) {
	conn, err := dialFrom(host)(ctx, n.ZooKeeperAddr)
	if err != nil {
		return nil, err
	}
	n.keepOpen(conn)
	deadline, _ := ctx.Deadline()
	conn.SetDeadline(deadline)
	const timeoutMillis = 40_000
	conn.Write(jute(jute(0, 0, 0, timeoutMillis, 0, 0, make([]byte, 16))))
	z := &zkSession{conn, bufio.NewReader(conn)}
	_, err = z.readFrame()
	return z, err
}

// send sends a request. If that fails, so does the next receive.
func (z *zkSession) send(op int, fields ...any) {
	const xid = 1
	z.Write(jute(append(jute(xid, op), jute(fields...)...)))
}

// readFrame reads a frame, and returns the field that has the error code in responses.
func (z *zkSession) readFrame() (zkError, error) {
	var head [20]byte
	_, err := io.ReadFull(z.in, head[:])
	if err == nil {
		_, err = z.in.Discard(int(binary.BigEndian.Uint32(head[:])) - 16)
	}
	if err != nil {
		return 0, fmt.Errorf("%w: connection lost: %w", errOverloaded, err)
	}
	return zkError(binary.BigEndian.Uint32(head[16:])), nil
}

func (z *zkSession) receive() error {
	code, err := z.readFrame()
	if code != 0 {
		return code
	}
	return err
}

// withSession runs f, and again with a new session while the node is overloaded.
func (n *node) withSession(ctx context.Context, host string, f func(*zkSession) error) error {
	return retry(ctx, func() error {
		z, err := n.dialZooKeeper(ctx, host)
		if err != nil {
			return err
		}
		err = f(z)
		if err != nil {
			z.Close()
		}
		return err
	})
}

func probeZooKeeper(n *node, host string) func(context.Context) error {
	var session *zkSession
	return func(ctx context.Context) error {
		if session == nil {
			return n.withSession(ctx, host, func(z *zkSession) error {
				session = z
				return nil
			})
		}
		deadline, _ := ctx.Deadline()
		session.SetDeadline(deadline)
		session.send(opExists, "/", false)
		return session.receive()
	}
}

// fillZooKeeper creates large znodes, until the tree is full.
func fillZooKeeper(znodes int) step {
	return func(ctx context.Context, n *node) error {
		return n.withSession(ctx, loadHost, func(z *zkSession) error {
			defer z.Close()
			const aclEntries, allPermissions, persistent = 1, 31, 0
			for i := range znodes {
				z.send(opCreate, znode(i), largeValue[:znodeBytes], aclEntries, allPermissions, "world", "anyone", persistent)
				err := z.receive()
				if errors.Is(err, errQuotaExceeded) && i >= hotZnodes {
					n.t.Logf("the tree is full with %d znodes", i)
					break
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
}

func zkGetUnread(ctx context.Context, n *node) error {
	return burst(150, func(i int) error {
		return n.withSession(ctx, loadHost, func(z *zkSession) error {
			for range 50 {
				z.send(opGetData, znode(i%hotZnodes), false)
			}
			return nil
		})
	})
}

// zkGetBurst pipelines 20 gets on each session.
func zkGetBurst(sessions int) step {
	return func(ctx context.Context, n *node) error {
		return burst(sessions, func(i int) error {
			remaining := 20
			return n.withSession(ctx, loadHost, func(z *zkSession) error {
				for range remaining {
					z.send(opGetData, znode(i%hotZnodes), false)
				}
				for ; remaining > 0; remaining-- {
					if err := z.receive(); err != nil {
						return err
					}
				}
				return nil
			})
		})
	}
}

func zkPutBurst(ctx context.Context, n *node) error {
	return burst(300, func(int) error {
		return n.withSession(ctx, loadHost, func(z *zkSession) error {
			const anyVersion = -1
			z.send(opSetData, znode(0), largeValue[:znodeBytes], anyVersion)
			return z.receive()
		})
	})
}

// zkWatches sets 750,000 watches on znodes that never appear. The node may reject some, but has to accept 10,000.
func zkWatches(ctx context.Context, n *node) error {
	const watches, want = 750_000, 10_000
	var sending sync.WaitGroup
	n.t.Cleanup(sending.Wait)
	return n.withSession(ctx, loadHost, func(z *zkSession) error {
		sending.Go(func() {
			for i := 0; i < watches && ctx.Err() == nil; i++ {
				z.send(opExists, fmt.Sprintf("/services/orders/requests/%020d", i), true)
			}
		})

		accepted := 0
		for accepted < watches && errors.Is(z.receive(), errNoNode) {
			accepted++
		}
		n.t.Logf("%d watches were accepted", accepted)
		if accepted < want {
			return fmt.Errorf("%d watches were accepted, want at least %d", accepted, want)
		}
		return nil
	})
}

func openZooKeeper(ctx context.Context, n *node) error {
	_, err := n.dialZooKeeper(ctx, loadHost)
	return err
}
