package secure

import (
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"strings"
	"testing"
)

// A port stops reading an oversized handshake.
func TestHandshakeSize(t *testing.T) {
	client, server := net.Pipe()
	defer client.Close()
	go tls.Client(client, &tls.Config{ServerName: "n1", NextProtos: slices.Repeat([]string{strings.Repeat("x", 200)}, 300)}).Handshake()

	if _, err := (Port{TLS: new(tls.Config)}).Accept(t.Context(), server); !errors.Is(err, errHandshakeTooLarge) {
		t.Errorf("got %v, want %v", err, errHandshakeTooLarge)
	}
}
