package zookeeper

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestRejectSASL: a SASL token gets AuthFailed and a null token, which makes clients give up instead of reconnecting.
func TestRejectSASL(t *testing.T) {
	c := startGateways(t, "", nil).dial(0, nil)
	code, d := c.call(opSASL, func(e *encoder) { e.buffer([]byte{}) })
	if code != codeAuthFailed {
		t.Errorf("got code %d, want %d", code, codeAuthFailed)
	}
	if length := d.int32(); length != -1 {
		t.Errorf("got a token of length %d, want null", length)
	}
	if code, _ := c.call(opPing, nil); code != 0 {
		t.Errorf("ping afterwards: got code %d, want 0", code)
	}
}

// TestExistsChecksACL: exists needs the permission READ. At the default level, the audit log has the denied request, and not
// the allowed one.
func TestExistsChecksACL(t *testing.T) {
	g := startGateways(t, "", nil)
	c, secret := g.dial(0, nil), newCreateWrite("/secret", "", 0)
	secret.acl = []aclEntry{{permAdmin, "world", "anyone"}}
	c.mustExecute(secret)
	c.mustExecute(newCreateWrite("/open", "", 0))

	if code, _ := c.call(opExists, encodePath("/open", false)); code != 0 {
		t.Errorf("with the permission: got code %d, want 0", code)
	}
	code, d := c.call(opExists, encodePath("/secret", true))
	if code != codeNoAuth || len(d.unread) > 0 {
		t.Errorf("without the permission: got code %d and %d bytes, want only code %d", code, len(d.unread), codeNoAuth)
	}
	if got := g.servers[0].Stats().Watches; got != 0 {
		t.Errorf("got %d watches, want 0", got)
	}

	var log []byte
	for deadline := time.Now().Add(testTimeout); !strings.Contains(string(log), "n/secret"); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("the audit log lacks the denied request: %s", log)
		}
		log, _ = os.ReadFile(filepath.Join(g.dir, "audit.log")) // empty until the first line
	}
	if strings.Contains(string(log), "n/open") {
		t.Errorf("the audit log has the allowed request: %s", log)
	}
}

// TestWhoAmIWithIPv6: whoAmI returns the whole address, but no password hash.
func TestWhoAmIWithIPv6(t *testing.T) {
	c := &conn{identities: []identity{{scheme: "ip", id: "2001:db8::1"}, {scheme: "digest", id: "alice:hash"}}}
	var got, want encoder
	c.executeRead(opWhoAmI, nil /* d */, &got)

	want.int32(2)
	for _, text := range []string{"ip", "2001:db8::1", "digest", "alice"} {
		want.string(text)
	}
	if string(got) != string(want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
