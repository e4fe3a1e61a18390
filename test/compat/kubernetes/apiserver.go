package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// checkerToken authenticates the checks at the kube-apiservers, as a member of system:masters, which may do everything.
const checkerToken = "checks"

// callTimeout is longer than the time that a kube-apiserver waits for its store. So each call gets a response.
const callTimeout = 90 * time.Second

// servers are kube-apiservers that share one keyspace of kvd.
type servers []*apiserver

type apiserver struct {
	name, url, log string
	process        *process
	http           *http.Client
}

// startServers starts the kube-apiservers, and waits until they are ready. If it fails, it also returns those that it
// has started, for the caller to close.
func startServers(ctx context.Context, o options, c *cluster) (servers, error) {
	key, err := writeAccountKey(o.dir)
	if err != nil {
		return nil, err
	}
	tokens := filepath.Join(o.dir, "tokens.csv")
	if err := os.WriteFile(tokens, []byte(checkerToken+`,checks,1,"system:masters"`+"\n"), 0o600); err != nil {
		return nil, err
	}
	ports, err := freePorts(ctx, o.servers)
	if err != nil {
		return nil, err
	}

	var started servers
	for i, addr := range ports {
		_, port, _ := net.SplitHostPort(addr)
		name := fmt.Sprintf("kube-apiserver%d", i+1)
		s := &apiserver{name: name, url: "https://" + addr, log: filepath.Join(o.dir, name+".log")}
		certs := filepath.Join(o.dir, name)
		s.process, err = startProcess(s.log, []string{"KUBE_WATCHCACHE_CONSISTENCY_CHECKER=true"}, o.apiserver, append(c.certs.apiserverFlags(),
			"--etcd-servers="+strings.Join(c.urls(), ","),
			"--etcd-servers-overrides=/events#"+strings.Join(c.eventsURLs(), ";"),
			"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--secure-port="+port, "--cert-dir="+certs,
			"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/16",
			"--service-account-issuer=https://kubernetes.default.svc",
			"--service-account-key-file="+key, "--service-account-signing-key-file="+key,
			"--authorization-mode=RBAC", "--token-auth-file="+tokens)...)
		if err != nil {
			return started, err
		}
		started = append(started, s)
	}

	ctx, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	for i, s := range started {
		if err := s.awaitReady(ctx, filepath.Join(o.dir, started[i].name, "apiserver.crt")); err != nil {
			return started, err
		}
	}
	return started, nil
}

// writeAccountKey creates the key that signs the tokens of service accounts.
func writeAccountKey(dir string) (string, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return "", err
	}
	der, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "service-accounts.key")
	return path, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}), 0o600)
}

// awaitReady waits until the server is ready. certificate is the path of the self-signed certificate that the server
// creates.
func (s *apiserver) awaitReady(ctx context.Context, certificate string) error {
	for {
		err := s.checkReady(ctx, certificate)
		if err == nil {
			return nil
		}
		select {
		case <-s.process.done:
			return fmt.Errorf("%s has ended (%w): see %s", s.name, s.process.err, s.log)
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready: %w: see %s", s.name, err, s.log)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

func (s *apiserver) checkReady(ctx context.Context, certificate string) error {
	if s.http == nil {
		text, err := os.ReadFile(certificate)
		if err != nil {
			return err
		}
		roots := x509.NewCertPool()
		if !roots.AppendCertsFromPEM(text) {
			return fmt.Errorf("%s has no certificate yet", certificate)
		}
		s.http = &http.Client{Transport: &http.Transport{
			TLSClientConfig:     &tls.Config{RootCAs: roots, ServerName: "kubernetes"},
			MaxIdleConnsPerHost: 100,
		}}
	}

	// The server creates the default namespace some time after /readyz succeeds.
	for _, path := range []string{"/readyz", "/api/v1/namespaces/default"} {
		if status, text := s.call(ctx, http.MethodGet, path, nil, nil); status != http.StatusOK {
			return fmt.Errorf("%s: %d: %s", path, status, text)
		}
	}
	return nil
}

// send sends a request, and returns the response. The caller must close its body.
func (s *apiserver) send(ctx context.Context, method, path string, body []byte) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+checkerToken)
	req.Header.Set("Content-Type", "application/json")
	return s.http.Do(req)
}

// call sends a request with the body `in`, if that is not nil, and decodes a successful response into `out`. It returns
// status 0 if there was no response.
func (s *apiserver) call(ctx context.Context, method, path string, in *object, out any) (status int, text string) {
	// Do not cancel the call when the work ends: its outcome would be unknown.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout)
	defer cancel()

	var body []byte
	if in != nil {
		body, _ = json.Marshal(in) // cannot fail: an object has only strings, and maps of strings
	}
	resp, err := s.send(ctx, method, path, body)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()

	respBody, err := io.ReadAll(resp.Body)
	if err == nil && out != nil && resp.StatusCode < http.StatusMultipleChoices {
		err = json.Unmarshal(respBody, out)
	}
	if err != nil {
		return 0, err.Error()
	}
	return resp.StatusCode, string(respBody)
}

// getWithRetries repeats a GET while the server fails, as it does while kvd has no leader.
func (s *apiserver) getWithRetries(ctx context.Context, path string, out any) (status int, text string) {
	for {
		status, text = s.call(ctx, http.MethodGet, path, nil, out)
		if isOutcomeKnown(status) || !pause(ctx, 100*time.Millisecond) {
			return status, text
		}
	}
}

// isOutcomeKnown reports whether a response with this status shows if the request was executed.
func isOutcomeKnown(status int) bool {
	return status != 0 && status != http.StatusTooManyRequests && status < http.StatusInternalServerError
}

// watchExits reports each kube-apiserver that has exited. A server exits if its cache differs from the store.
func (ss servers) watchExits(ctx context.Context, r *report) {
	for pause(ctx, time.Second) {
		for _, s := range ss {
			select {
			case <-s.process.done:
				r.fail("%s has ended (%v): see %s", s.name, s.process.err, s.log)
				return
			default:
			}
		}
	}
}

// cacheCheckMetric matches the metric that counts the comparisons of a cache with the store, by their result.
var cacheCheckMetric = regexp.MustCompile(`(?m)^apiserver_storage_consistency_checks_total\{.*resource="(.*)",status="(.*)"\} (\d+)$`)

// countCacheChecks adds up how often the servers have compared their caches with the store.
func (ss servers) countCacheChecks(ctx context.Context, r *report) {
	for _, s := range ss {
		status, text := s.getWithRetries(ctx, "/metrics", nil)
		if status != http.StatusOK {
			r.fail("%s: reading its metrics got %d: %s", s.name, status, text)
		}
		for _, m := range cacheCheckMetric.FindAllStringSubmatch(text, -1) {
			switch n, _ := strconv.Atoi(m[3]); m[2] {
			case "success":
				r.add("caches compared", n)
			case "error": // kvd may have had no leader
				r.add("caches not compared", n)
			default:
				r.fail("%s: its cache of %s differed from the store %d times", s.name, m[1], n)
			}
		}
	}
}

func (ss servers) close() {
	for _, s := range ss {
		s.process.kill()
	}
}
