//go:build languages

package languages

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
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
	"github.com/kvd-io/kvd/test/harness/nginx"
	"github.com/kvd-io/kvd/test/harness/poll"
)

const pollInterval = 50 * time.Millisecond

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
	url, caFile := nginx.StartFromManual(t, "http://"+c.Node(0).HTTPAddr)
	authority, err := os.ReadFile(caFile)
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	https := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}

	var puts []string
	value := base64.StdEncoding.EncodeToString(make([]byte, client.MaxTxnBytes/16-100))
	for i := range 16 {
		puts = append(puts, fmt.Sprintf(`{"put": {"key": "{large}/%d", "value_base64": %q}}`, i, value))
	}
	post(t, https, url+"/v1/txn?timeout=4m", `{"then": [`+strings.Join(puts, ",")+`]}`, http.StatusOK)
	post(t, https, url+"/v1/keys/"+strings.Repeat("%20", client.MaxKeySize)+"?add=1", "", http.StatusOK)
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

	etcd := nginx.StartDefault(t, "http://"+node.EtcdAddr)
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

	decoding := nginx.StartDefault(t, "http://"+node.HTTPAddr+"/")
	if got := post(t, http.DefaultClient, decoding+"/v1/queues/jobs%2Fresize", "photo.jpg", http.StatusNotFound); !strings.Contains(got, "proxy") {
		t.Errorf("got %s, want an error that mentions the proxy", got)
	}
}
