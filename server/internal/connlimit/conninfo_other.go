//go:build !linux

package connlimit

import "net"

// Only Linux has this information about a connection.

func SocketUser(net.Conn) string { return "uid unknown" }

func receivedNothing(*net.TCPConn) bool { return false }
