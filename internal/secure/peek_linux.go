package secure

import (
	"io"
	"net"
	"os"
	"syscall"
)

// peek waits for the first bytes of a socket, without consuming them. The alternative, a connection that replays them, would
// lose the optimizations of package socket. ok is false if conn is not a socket, or if fewer bytes have arrived.
func peek(conn net.Conn, first []byte) (ok bool, err error) {
	sock, ok := conn.(syscall.Conn)
	if !ok {
		return false, nil
	}
	raw, err := sock.SyscallConn()
	if err != nil {
		return true, err
	}

	var n int
	var recvErr error
	err = raw.Read(func(fd uintptr) (done bool) {
		for {
			n, _, recvErr = syscall.Recvfrom(int(fd), first, syscall.MSG_PEEK)
			if recvErr != syscall.EINTR {
				return recvErr != syscall.EAGAIN
			}
		}
	})

	switch {
	case err != nil:
	case recvErr != nil:
		err = os.NewSyscallError("recvfrom", recvErr)
	case n == 0:
		err = io.EOF
	}
	return n == len(first) || err != nil, err
}
