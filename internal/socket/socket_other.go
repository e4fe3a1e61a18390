//go:build !linux

package socket

import (
	"net"
	"time"
)

// Optimize returns conn. Connections are optimized only on Linux.
func Optimize(conn net.Conn) net.Conn { return conn }

func setUserTimeout(net.Conn, time.Duration) {}
