package main

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// The kernel's table of connections may change while it is read, so a lookup may need several attempts.
const (
	lookupAttempts = 5
	lookupPause    = 2 * time.Millisecond
)

// nodeOfConn returns the name of the node that opened a loopback connection to this process.
func (ns nodes) nodeOfConn(conn net.Conn) (name string, err error) {
	for range lookupAttempts {
		var inode string
		inode, err = peerSocket(conn)
		if err == nil {
			for _, n := range ns {
				if slices.Contains(socketsOf(n.pid.Load()), inode) {
					return n.name, nil
				}
			}
			err = fmt.Errorf("no node holds socket %s", inode)
		}
		time.Sleep(lookupPause)
	}
	return "", fmt.Errorf("find the node that connected from %s: %w", conn.RemoteAddr(), err)
}

// peerSocket returns the inode of the socket at the other end of a connection.
func peerSocket(conn net.Conn) (string, error) {
	local, err := netip.ParseAddrPort(conn.RemoteAddr().String())
	if err != nil {
		return "", err
	}
	remote, err := netip.ParseAddrPort(conn.LocalAddr().String())
	if err != nil {
		return "", err
	}

	table, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		return "", err
	}

	const localField, remoteField, inodeField = 1, 2, 9
	want := [2]string{procAddr(local), procAddr(remote)}
	for line := range strings.Lines(string(table)) {
		f := strings.Fields(line)
		if len(f) > inodeField && f[localField] == want[0] && f[remoteField] == want[1] {
			return f[inodeField], nil
		}
	}
	return "", fmt.Errorf("no socket from %s to %s", local, remote)
}

// procAddr formats an IPv4 address as in /proc/net/tcp: the address as a number in native byte order.
func procAddr(a netip.AddrPort) string {
	ip := a.Addr().Unmap().As4()
	return fmt.Sprintf("%08X:%04X", binary.NativeEndian.Uint32(ip[:]), a.Port())
}

// socketsOf returns the inodes of a process's sockets, or nil if it has exited.
func socketsOf(pid int64) (inodes []string) {
	dir := filepath.Join("/proc", strconv.FormatInt(pid, 10), "fd")
	files, _ := os.ReadDir(dir)
	for _, f := range files {
		target, _ := os.Readlink(filepath.Join(dir, f.Name())) // it may have been closed
		if inode, ok := strings.CutPrefix(target, "socket:["); ok {
			inodes = append(inodes, strings.TrimSuffix(inode, "]"))
		}
	}
	return inodes
}
