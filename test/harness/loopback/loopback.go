package loopback

import (
	"fmt"
	"math/rand/v2"
	"net"
	"testing"
)

// Host returns a random loopback address for one test, or 127.0.0.1 if the system has no others.
func Host(t testing.TB) string {
	t.Helper()
	host := fmt.Sprintf("127.%d.%d.%d", 1+rand.IntN(254), rand.IntN(256), 1+rand.IntN(254))
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", host+":0")
	if err != nil {
		return "127.0.0.1"
	}
	l.Close()
	return host
}

// Require skips the test unless the system has all the given loopback addresses. macOS has only 127.0.0.1.
func Require(t testing.TB, hosts ...string) {
	t.Helper()
	for _, host := range hosts {
		l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", net.JoinHostPort(host, "0"))
		if err != nil {
			t.Skipf("this host has no address %s: %v", host, err)
		}
		l.Close()
	}
}

// Free returns n free addresses on a new Host.
func Free(t testing.TB, n int) (addrs []string) {
	t.Helper()
	host := Host(t)
	for range n {
		l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", host+":0")
		if err != nil {
			t.Fatal(err)
		}
		// Close the listeners only at the end, so that all addresses are different.
		defer l.Close()
		addrs = append(addrs, l.Addr().String())
	}
	return addrs
}
