//go:build !linux

package secure

import "net"

func peek(net.Conn, []byte) (ok bool, err error) { return false, nil }
