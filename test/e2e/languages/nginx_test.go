//go:build languages

package languages

import (
	"bufio"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/test/harness/cluster"
	"github.com/kvd-io/kvd/test/harness/loopback"
	"github.com/kvd-io/kvd/test/harness/poll"
)

const pollInterval = 50 * time.Millisecond

// nginxMain runs a server block in one unprivileged process, with nginx's default settings.
const nginxMain = `daemon off; master_process off; pid nginx.pid; events {}
http {
	access_log off;
	client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
	%s
}`

// codeUnder returns the first code block after a heading of a page.
func codeUnder(t *testing.T, page, heading string) string {
	t.Helper()
	code := regexp.MustCompile("(?s)\n## " + heading + "\n.*?```\n(.*?)```").FindStringSubmatch(readCheckoutFile(t, page))
	if code == nil {
		t.Fatalf("%s has no code under the heading %s", page, heading)
	}
	return code[1]
}

// startInBackground runs a command and its children until the test ends, and prints their output if it fails.
func startInBackground(t *testing.T, dir string, command ...string) {
	t.Helper()
	var output strings.Builder
	cmd := exec.CommandContext(t.Context(), command[0], command[1:]...)
	cmd.Dir = dir
	cmd.Stdout = &output
	cmd.Stderr = &output
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := cmd.Wait(); t.Failed() {
			t.Logf("%s: %v\n%s", command[0], err, &output)
		}
	})
}

// startNginx runs a server block that listens on addr. Its relative paths refer to dir.
func startNginx(t *testing.T, dir, addr, server string) {
	t.Helper()
	writeFile(t, filepath.Join(dir, "nginx.conf"), fmt.Appendf(nil, nginxMain, server))
	startInBackground(t, dir, "/usr/sbin/nginx", "-e", "stderr", "-p", dir, "-c", "nginx.conf")
	poll.Eventually(t, cluster.WaitTimeout, pollInterval, func() error {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

// startDefaultNginx starts an nginx that has only a proxy_pass, and returns its URL.
func startDefaultNginx(t *testing.T, upstream string) string {
	t.Helper()
	addr := loopback.Free(t, 1)[0]
	startNginx(t, t.TempDir(), addr, fmt.Sprintf("server { listen %s; location / { proxy_pass http://%s; } }", addr, upstream))
	return "http://" + addr
}

// selfSign returns a certificate and its key, in PEM.
func selfSign(t *testing.T, host netip.Addr) (certificate, key []byte) {
	t.Helper()
	public, private, generateErr := ed25519.GenerateKey(rand.Reader)
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: "proxy"},
		IPAddresses: []net.IP{host.AsSlice()},
		NotBefore:   time.Now().Add(-time.Hour),
		NotAfter:    time.Now().Add(time.Hour),
	}
	certificate, signErr := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	if err := errors.Join(generateErr, signErr, err); err != nil {
		t.Fatal(err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
}

// startNginxOfManual runs the block on the security page, with other ports and another directory. It returns the URL, a client that
// trusts the certificate, and the certificate's file.
func startNginxOfManual(t *testing.T, upstream string) (url string, c *http.Client, caFile string) {
	t.Helper()
	dir, addr := t.TempDir(), loopback.Free(t, 1)[0]
	certificate, key := selfSign(t, netip.MustParseAddrPort(addr).Addr())
	caFile = filepath.Join(dir, "kvd.crt")
	writeFile(t, caFile, certificate)
	writeFile(t, filepath.Join(dir, "kvd.key"), key)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)

	local := strings.NewReplacer("listen 443", "listen "+addr, "/etc/nginx", dir, "127.0.0.1:7402", upstream)
	startNginx(t, dir, addr, local.Replace(codeUnder(t, "docs/operations/security.md", "Reverse proxies")))
	return "https://" + addr, &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}, caFile
}

// openPost sends a request, and returns the body of its response.
func openPost(t *testing.T, c *http.Client, url, body string, wantStatus int) io.ReadCloser {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), cluster.WaitTimeout)
	t.Cleanup(cancel)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := c.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	if resp.StatusCode != wantStatus {
		text, _ := io.ReadAll(resp.Body)
		t.Fatalf("POST %s: got %s %s, want %d", url, resp.Status, text, wantStatus)
	}
	return resp.Body
}

func post(t *testing.T, c *http.Client, url, body string, wantStatus int) string {
	t.Helper()
	resp := openPost(t, c, url, body, wantStatus)
	defer resp.Close()
	text, err := io.ReadAll(resp)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// TestNginxOfManual: the manual's configuration carries a large transaction, a queue with a slash, and the manual's shell worker.
func TestNginxOfManual(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Nodes: 1, Args: []string{"--allowed-hosts", "kvd.example.com"}})
	url, https, caFile := startNginxOfManual(t, c.Node(0).HTTPAddr)

	var puts []string
	value := base64.StdEncoding.EncodeToString(make([]byte, client.MaxTxnBytes/16-100))
	for i := range 16 {
		puts = append(puts, fmt.Sprintf(`{"put": {"key": "{large}/%d", "value_base64": %q}}`, i, value))
	}
	post(t, https, url+"/v1/txn?timeout=4m", `{"then": [`+strings.Join(puts, ",")+`]}`, http.StatusOK)
	post(t, https, url+"/v1/queues/jobs%2Fresize", "photo.jpg", http.StatusOK)

	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "resize.sh"), []byte("#!/bin/sh\ncat > part && mv part done\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	script := strings.ReplaceAll(codeUnder(t, "docs/using/other-languages.md", "A worker"), "localhost:7402", url)
	startInBackground(t, dir, "env", "CURL_CA_BUNDLE="+caFile, "sh", "-c", script)
	poll.Eventually(t, cluster.WaitTimeout, pollInterval, func() error {
		got, err := os.ReadFile(filepath.Join(dir, "done"))
		if err == nil && string(got) != "photo.jpg" {
			t.Fatalf("the worker got %q, want photo.jpg", got)
		}
		return err
	})
}

// TestWaitsOfManual: no example waits until a proxy with the usual timeout of a minute cuts it.
func TestWaitsOfManual(t *testing.T) {
	pages, err := filepath.Glob(example(t, "../docs/using/*.md"))
	if err != nil || len(pages) == 0 {
		t.Fatalf("got the pages %v (%v), want some", pages, err)
	}
	for _, page := range pages {
		page = "docs/using/" + filepath.Base(page)
		for _, match := range regexp.MustCompile(`[?&]wait=(\d\w*)`).FindAllStringSubmatch(readCheckoutFile(t, page), -1) {
			if wait, err := time.ParseDuration(match[1]); err != nil || wait > gateway.MaxSilence {
				t.Errorf("%s has wait=%s, want at most %v", page, match[1], gateway.MaxSilence)
			}
		}
	}
}

// TestDefaultNginx: an nginx with default settings passes on the events of etcd's JSON watch. If it decodes the path, the error for a
// queue with a slash names that cause.
func TestDefaultNginx(t *testing.T) {
	node := cluster.Start(t, cluster.Options{Nodes: 1, Etcd: true}).Node(0)

	etcd := startDefaultNginx(t, node.EtcdAddr)
	watch := openPost(t, http.DefaultClient, etcd+"/v3/watch", `{"create_request": {"key": "aw=="}}`, http.StatusOK)
	defer watch.Close()
	lines := bufio.NewScanner(watch)
	if !lines.Scan() || !strings.Contains(lines.Text(), `"created":true`) {
		t.Fatalf("the watch begins with %q (%v), want its creation", lines.Text(), lines.Err())
	}
	post(t, http.DefaultClient, etcd+"/v3/kv/put", `{"key": "aw==", "value": "bmV3"}`, http.StatusOK)
	for !strings.Contains(lines.Text(), "bmV3") {
		if !lines.Scan() {
			t.Fatalf("the watch has ended with %v, want the event", lines.Err())
		}
	}

	decoding := startDefaultNginx(t, node.HTTPAddr+"/")
	if got := post(t, http.DefaultClient, decoding+"/v1/queues/jobs%2Fresize", "photo.jpg", http.StatusNotFound); !strings.Contains(got, "proxy") {
		t.Errorf("got %s, want an error that mentions the proxy", got)
	}
}
