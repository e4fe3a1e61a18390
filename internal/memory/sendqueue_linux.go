package memory

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// sendQueueIdleTime returns how long ago a TCP socket last transmitted data. ok is false unless more data is queued.
func sendQueueIdleTime(conn net.Conn) (idle time.Duration, ok bool) {
	socket, isSocket := conn.(syscall.Conn)
	if !isSocket {
		return 0, false
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return 0, false
	}

	// Control fails only if the connection is closed.
	_ = raw.Control(func(fd uintptr) {
		if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			idle = time.Duration(info.Last_data_sent) * time.Millisecond
			ok = info.Notsent_bytes > 0
		}
	})
	return idle, ok
}
