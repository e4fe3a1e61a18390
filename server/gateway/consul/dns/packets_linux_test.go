package dns

import (
	"net"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// TestReplyAddress: a port that is open at all addresses responds from the address that was queried. The client's
// connected socket receives nothing else.
func TestReplyAddress(t *testing.T) {
	loopback.Require(t, "127.0.0.2", "127.9.9.9")
	for _, network := range []string{"udp", "udp4"} {
		udp, _ := startServer(t, network, nil)
		hosts := []string{"127.0.0.1", "127.0.0.2", "127.9.9.9"}
		if l, err := net.ListenUDP("udp6", &net.UDPAddr{IP: net.IPv6loopback}); err == nil && network == "udp" {
			l.Close()
			hosts = append(hosts, "::1")
		}

		for _, host := range hosts {
			conn, err := net.DialUDP("udp", nil, &net.UDPAddr{IP: net.ParseIP(host), Port: udp.LocalAddr().(*net.UDPAddr).Port})
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			q := dnsmessage.Message{
				Questions: []dnsmessage.Question{{Name: dnsmessage.MustNewName("web.service.consul."), Type: dnsmessage.TypeA, Class: dnsmessage.ClassINET}},
			}
			message, err := q.Pack()
			if err != nil {
				t.Fatal(err)
			}
			if _, err := conn.Write(message); err != nil {
				t.Fatal(err)
			}

			_ = conn.SetReadDeadline(time.Now().Add(poll.Timeout()))
			if n, err := conn.Read(make([]byte, maxPlainResponseBytes)); err != nil || n == 0 {
				t.Errorf("%s, asked at %s: %v", network, host, err)
			}
		}
	}
}
