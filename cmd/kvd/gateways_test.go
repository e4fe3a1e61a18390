package main

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"testing"

	"github.com/kvd-io/kvd/server"
)

// TestEtcdPortInUse: a port that is in use is an error before the data directory is touched.
func TestEtcdPortInUse(t *testing.T) {
	t.Setenv("GOMAXPROCS", "1") // serve would change the number for the tests after this one
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()

	dir := t.TempDir()
	const anyPort = "127.0.0.1:0"
	err = serve(t.Context(), []server.Config{{
		DataDir:      dir,
		ListenClient: anyPort,
		ListenPeer:   anyPort,
		ListenHTTP:   anyPort,
		ListenEtcd:   taken.Addr().String(),
		Logger:       slog.New(slog.DiscardHandler),
	}}, nil)

	var port *server.PortError
	if !errors.As(err, &port) || port.Field != "listen-etcd" {
		t.Errorf("it ends with %v, want an error about --listen-etcd", err)
	}
	if found, err := os.ReadDir(dir); err != nil || len(found) > 0 {
		t.Errorf("the data directory has %v, %v", found, err)
	}
}
