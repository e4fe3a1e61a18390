package server

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"
)

// maxSocketPath is the longest path of a Unix socket.
const maxSocketPath = len(syscall.RawSockaddrUnix{}.Path) - 1

// adminSocketFlag is the flag that sets the socket's path.
const adminSocketFlag = "admin-socket"

// adminSocketIsDefault reports whether the socket is in its default location, the data directory. Failing to open it there
// is not fatal, because the path may be too long, or the file system may not support sockets.
func (c Config) adminSocketIsDefault() bool {
	return filepath.Clean(c.AdminSocket) == filepath.Join(c.DataDir, DefaultAdminSocket)
}

func (c Config) validateAdminSocket() error {
	if n := len(c.AdminSocket); n > maxSocketPath && !c.adminSocketIsDefault() {
		return configErrorf(adminSocketFlag, "the path is %d bytes long, but the limit for a Unix socket is %d: choose a shorter one",
			n, maxSocketPath)
	}
	return nil
}

// listenAdmin opens the administrator's socket. It returns nil if the node has none.
func (n *Node) listenAdmin() (net.Listener, error) {
	path := n.cfg.AdminSocket
	if path == "" {
		return nil, nil
	}

	l, err := n.cfg.Listen("unix", path)
	if err != nil && n.cfg.adminSocketIsDefault() {
		n.log.Warn("admin socket is unavailable: choose another path with --"+adminSocketFlag, "path", path, "error", err)
		return nil, nil
	}
	return l, err
}

// Listen is the default for Config.Listen. Its Unix sockets are accessible only to this process's user, and replace any
// stale socket left by a dead process.
//
// Experimental: intended for kvd dev. It may change or be removed in any release.
func Listen(network, addr string) (net.Listener, error) {
	if network != "unix" {
		return net.Listen(network, addr) //nolint:noctx // Config.Listen has no context
	}
	return listenSocket(context.Background(), addr)
}

func listenSocket(ctx context.Context, path string) (net.Listener, error) {
	if len(path) > maxSocketPath {
		return nil, configErrorf(adminSocketFlag, "the path is %d bytes long, but the limit for a Unix socket is %d",
			len(path), maxSocketPath)
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, &PortError{adminSocketFlag, path, err}
	}
	if err := removeStaleSocket(ctx, path); err != nil {
		return nil, err
	}

	private := net.ListenConfig{Control: func(_, _ string, conn syscall.RawConn) error {
		// On Linux, the socket file has this mode from the start. Elsewhere this has no effect, and the mode is set below.
		return conn.Control(func(fd uintptr) { _ = syscall.Fchmod(int(fd), 0o600) })
	}}
	l, err := private.Listen(ctx, "unix", path)
	if err != nil {
		return nil, &PortError{adminSocketFlag, path, err}
	}

	if err := os.Chmod(path, 0o600); err != nil {
		l.Close()
		return nil, &PortError{adminSocketFlag, path, err}
	}
	return l, nil
}

// removeStaleSocket removes the socket at path unless a process is listening on it.
func removeStaleSocket(ctx context.Context, path string) error {
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return &PortError{adminSocketFlag, path, err}
	}
	if info.Mode().Type() != fs.ModeSocket {
		return configErrorf(adminSocketFlag, "%s exists and is not a socket: choose another path", path)
	}

	dialer := net.Dialer{Timeout: time.Second}
	conn, err := dialer.DialContext(ctx, "unix", path)
	if err == nil {
		conn.Close()
	}
	if !errors.Is(err, syscall.ECONNREFUSED) {
		return &PortError{adminSocketFlag, path, syscall.EADDRINUSE}
	}

	if err := os.Remove(path); err != nil {
		return &PortError{adminSocketFlag, path, err}
	}
	return nil
}
