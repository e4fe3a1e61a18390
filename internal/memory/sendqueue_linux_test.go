package memory

import (
	"io"
	"net"
	"testing"
	"time"
)

// A client that reads a part of one long write is not stalled, although the write has not returned.
func TestPartialReadIsProgress(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	server, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()

	transfer := &Transfer{conn: &Conn{Conn: server}}
	if !transfer.isStalled(2 * stallTimeout) {
		t.Fatal("a transfer on an idle socket is not stalled")
	}

	go server.Write(make([]byte, 64*mib))
	for range 500 {
		if _, err := io.CopyN(io.Discard, client, 64<<10); err != nil {
			t.Fatal(err)
		}
		if !transfer.isStalled(2 * stallTimeout) {
			return
		}
		time.Sleep(time.Millisecond)
	}
	t.Error("the transfer is stalled while its client reads")
}
