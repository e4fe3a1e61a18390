// Package nginx runs Debian's nginx as a reverse proxy on loopback.
//
// This package is not a stable API; see docs/internals/formats.md.
package nginx

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/test/harness/checkout"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
)

// startTimeout only turns a hang into a failure.
const startTimeout = time.Minute

// mainConfig runs a server block in one unprivileged process, with nginx's default settings.
const mainConfig = `daemon off; master_process off; pid nginx.pid; events {}
http {
	access_log off;
	client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
	%s
}`

// StartDefault starts an nginx that has only a proxy_pass to the URL upstream, and returns its own URL.
func StartDefault(t testing.TB, upstream string) string {
	t.Helper()
	addr := loopback.Free(t, 1)[0]
	start(t, t.TempDir(), addr, fmt.Sprintf("server { listen %s; location / { proxy_pass %s; } }", addr, upstream))
	return "http://" + addr
}

// StartFromManual runs the server block of the security page in front of the URL upstream. It returns its own HTTPS URL, and the
// file with the CA of its certificate.
func StartFromManual(t testing.TB, upstream string) (url, caFile string) {
	t.Helper()
	dir, addr := t.TempDir(), loopback.Free(t, 1)[0]
	authority, err := ca.New(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	files, err := authority.IssueServer([]string{netip.MustParseAddrPort(addr).Addr().String()}, time.Now())
	for name, data := range map[string][]byte{"ca.crt": files.CA, "kvd.crt": files.Certificate, "kvd.key": files.Key} {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), data, 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}

	local := strings.NewReplacer("listen 443", "listen "+addr, "/etc/nginx", dir, "http://127.0.0.1:7402", upstream)
	start(t, dir, addr, local.Replace(blockOfManual(t)))
	return "https://" + addr, filepath.Join(dir, "ca.crt")
}

func blockOfManual(t testing.TB) string {
	t.Helper()
	path := filepath.Join(checkout.Root(), "docs/operations/security.md")
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	block := regexp.MustCompile(`(?ms)^server \{\n    listen 443 .*?^\}`).Find(page)
	if block == nil {
		t.Fatalf("%s has no server block for port 443", path)
	}
	return string(block)
}

// start runs a server block that listens on addr until the test ends. Its relative paths refer to dir.
func start(t testing.TB, dir, addr, server string) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(dir, "nginx.conf"), fmt.Appendf(nil, mainConfig, server), 0o600); err != nil {
		t.Fatal(err)
	}

	var output strings.Builder
	cmd := exec.CommandContext(t.Context(), "/usr/sbin/nginx", "-e", "stderr", "-p", dir, "-c", "nginx.conf")
	cmd.Stderr = &output
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := cmd.Wait(); t.Failed() {
			t.Logf("nginx: %v\n%s", err, &output)
		}
	})

	poll.Eventually(t, startTimeout, 10*time.Millisecond, func() error {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}
