package connlimit

import (
	"net"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"
)

// SocketUser returns the user at the other end of a Unix socket, as "uid 0".
func SocketUser(conn net.Conn) string {
	user := "uid unknown"
	sysConn, ok := conn.(syscall.Conn)
	if !ok {
		return user
	}
	raw, err := sysConn.SyscallConn()
	if err != nil {
		return user
	}

	_ = raw.Control(func(fd uintptr) {
		cred, err := syscall.GetsockoptUcred(int(fd), syscall.SOL_SOCKET, syscall.SO_PEERCRED)
		if err == nil {
			user = "uid " + strconv.Itoa(int(cred.Uid))
		}
	})
	return user
}

// receivedNothing reports whether no data has arrived on a connection yet.
func receivedNothing(conn *net.TCPConn) bool {
	nothing := false
	if raw, err := conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
			nothing = err == nil && info.Bytes_received == 0
		})
	}
	return nothing
}
