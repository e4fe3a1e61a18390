package socket

import (
	"net"
	"time"
)

// maxUnacknowledgedTime is how long data sent to a client may remain unacknowledged. gRPC sets this timeout only on
// unwrapped net connections. Outgoing connections do not need it, because clients and peers monitor those themselves.
const maxUnacknowledgedTime = 10 * time.Second

// Listener calls Optimize for all connections that it accepts.
type Listener struct{ net.Listener }

// Accept implements net.Listener.
func (l Listener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	conn = Optimize(conn)
	setUserTimeout(conn, maxUnacknowledgedTime)
	return conn, nil
}
