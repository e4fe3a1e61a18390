package grpcapi

import (
	"fmt"
	"testing"
	"time"
)

// TestFailedLoginLimiter: a loop of failed logins gets one line a second, which counts the others. The limiter has a bounded
// number of addresses.
func TestFailedLoginLimiter(t *testing.T) {
	var s failedLoginLimiter
	now := time.Now()
	lines := 0
	for i := range 3000 { // three seconds of failures
		if _, ok := s.allow(fmt.Sprint("10.0.0.1:", 1000+i), now.Add(time.Duration(i)*time.Millisecond)); ok {
			lines++
		}
	}
	if lines != 3 {
		t.Errorf("%d lines in three seconds", lines)
	}

	if more, ok := s.allow("10.0.0.1:5", now.Add(4*time.Second)); !ok || more != " (and 999 earlier failures from the same source)" {
		t.Errorf("%q, %v", more, ok)
	}
	if _, ok := s.allow("10.0.0.2:5", now.Add(4*time.Second)); !ok {
		t.Error("another address has no line")
	}

	for i := range 5 * maxFailedLoginAddrs {
		s.allow(fmt.Sprintf("10.1.%d.%d:1", i/250, i%250), now.Add(5*time.Second))
	}
	if len(s.byAddr) > maxFailedLoginAddrs+1 {
		t.Errorf("%d addresses are kept", len(s.byAddr))
	}

	for i := range maxFailedLoginAddrs { // twice each, so that one failed login has no line
		s.allow(fmt.Sprintf("10.2.%d.%d:1", i/250, i%250), now.Add(time.Hour))
		s.allow(fmt.Sprintf("10.2.%d.%d:1", i/250, i%250), now.Add(time.Hour))
	}
	for _, addr := range []string{"10.3.0.1:1", "10.3.0.2:1"} {
		if more, ok := s.allow(addr, now.Add(2*time.Hour)); !ok || more != "" {
			t.Errorf("after an hour, the first failed login from %s has %q, %v", addr, more, ok)
		}
	}
}
