package etcdapi

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/etcdpb"
)

// sendHTTP sends an HTTP request, and returns the status and the body. headers are pairs of a name and a value.
func sendHTTP(t testing.TB, method, url, body string, headers ...string) (int, string) {
	t.Helper()
	return sendHTTPWith(t, http.DefaultClient, method, url, body, headers...)
}

func sendHTTPWith(t testing.TB, c *http.Client, method, url, body string, headers ...string) (int, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := c.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(got)
}

func encodeBase64(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }

// TestJSON: etcd's JSON API works, as curl would call it.
func TestJSON(t *testing.T) {
	n := Start(t, Options{})
	url := "http://" + n.EtcdAddr
	for _, c := range []struct{ method, path, body, want string }{
		{"POST", "/v3/kv/put", `{"key":"` + encodeBase64("foo") + `","value":"` + encodeBase64("bar") + `"}`, `200 {"header":{"cluster_id":"`},
		{"POST", "/v3/kv/range", `{"key":"` + encodeBase64("foo") + `","unknown":1,"retry":null}`, `"value":"` + encodeBase64("bar") + `"}],"count":"1"}`},
		{"POST", "/v3/kv/range", `{"key":"` + encodeBase64("fo") + `","range_end":"` + encodeBase64("fp") + `","count_only":true}`, `"count":"1"}`},
		{"POST", "/v3/kv/range", `{"key":"` + encodeBase64("fo") + `","rangeEnd":"` + encodeBase64("fp") + `","countOnly":true}`, `"count":"1"}`},
		{"POST", "/v3beta/kv/range", `{"key":"` + encodeBase64("foo") + `"}`, `"count":"1"}`},
		{"POST", "/v3/kv/range", ``, `400 {"code":3,"message":"etcdserver: key is not provided"}`},
		{"POST", "/v3/kv/range", `{"key":`, `400 {"code":3,"message":"unexpected EOF"}`},
		{"POST", "/v3/kv/nothing", `{}`, `404 {"code":5,"message":"Not Found"}`},
		{"GET", "/v3/kv/range", ``, `501 {"code":12,"message":"Method Not Allowed"}`},
		{"POST", "/v3/auth/user/add", `{"name":"bob"}`, `501 {"code":12,"message":"kvd: users, roles and tokens are managed with 'kvctl user'`},
		{"POST", "/v3/cluster/member/list", `{}`, `"clientURLs":["` + url + `"]`},
		{"POST", "/v3/lease/keepalive", `{"ID":"77"}`, `200 {"result":{"header":{`},
		{"GET", "/version", "", `200 {"etcdserver":"3.7.4","etcdcluster":"3.7.0","storage":"3.7.0"}`},
		{"GET", "/health", "", `200 {"health":"true","reason":""}`},
		{"GET", "/readyz", "", "200 ok\n"},
		{"GET", "/metrics", "", `kvd_request_duration_seconds_count{code="OK",method="etcd.Put"} 1`},
	} {
		code, body := sendHTTP(t, c.method, url+c.path, c.body)
		if got := fmt.Sprint(code, " ", body); !strings.Contains(got, c.want) {
			t.Errorf("%s %s %s: %.300s, want %s", c.method, c.path, c.body, got, c.want)
		}
	}
}

// TestJSONWatch: a watch by HTTP sends one line per message, and ends when its client disconnects.
func TestJSONWatch(t *testing.T) {
	n := Start(t, Options{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+n.EtcdAddr+"/v3/watch",
		strings.NewReader(`{"create_request":{"key":"`+encodeBase64("k")+`"}}`))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()

	lines := bufio.NewScanner(resp.Body)
	if !lines.Scan() || !strings.HasSuffix(lines.Text(), `,"created":true}}`) {
		t.Fatalf("the watch begins with %q: %v", lines.Text(), lines.Err())
	}

	for _, value := range []string{"one", "two"} {
		if _, err := n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: []byte(value)}); err != nil {
			t.Fatal(err)
		}
		if !lines.Scan() || !strings.Contains(lines.Text(), `"events":[{"kv":{"key":"`+encodeBase64("k")) || !strings.Contains(lines.Text(), encodeBase64(value)) {
			t.Fatalf("the watch sent %q: %v", lines.Text(), lines.Err())
		}
	}

	cancel()
	if lines.Scan() || !errors.Is(lines.Err(), context.Canceled) {
		t.Errorf("after the client disconnected, the watch sent %q: %v", lines.Text(), lines.Err())
	}
}

// TestJSONChunks: each message of a watch is one HTTP chunk, because some clients, such as python-etcd3gw, take each
// chunk for a message.
func TestJSONChunks(t *testing.T) {
	n := Start(t, Options{})
	conn, err := net.Dial("tcp", n.EtcdAddr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	body := `{"create_request":{"key":"` + encodeBase64("k") + `"}}`
	fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
	reader := bufio.NewReader(conn)
	for line := ""; line != "\r\n"; {
		line, err = reader.ReadString('\n')
		if err != nil {
			t.Fatal(err)
		}
	}

	for _, size := range []int{0, 10, 60_000, 1 << 20} { // size 0 is for the message that confirms the watch
		if size > 0 {
			if _, err := n.KV.Put(t.Context(), &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, size)}); err != nil {
				t.Fatal(err)
			}
		}
		var length int
		if _, err := fmt.Fscanf(reader, "%x\r\n", &length); err != nil {
			t.Fatal(err)
		}
		chunk := make([]byte, length+len("\r\n"))
		if _, err := io.ReadFull(reader, chunk); err != nil || length < size || !json.Valid(chunk) {
			t.Errorf("a value of %d bytes comes in a chunk of %d: %.80s ..., %v", size, length, chunk, err)
		}
	}
}

// TestJSONTimeout: the header Grpc-Timeout limits how long a call may wait.
func TestJSONTimeout(t *testing.T) {
	runInVirtualTime(t, func(t *testing.T, n *Node) {
		lock := `{"name":"` + encodeBase64("lock") + `"}`
		for _, c := range []struct {
			timeout, want string
			wait          time.Duration
		}{
			{"1H", `200 {"header":`, 0},
			{"2S", `504 {"code":4,"message":"`, 2 * time.Second},
			{"500m", `504 {"code":4,"message":"`, 500 * time.Millisecond},
			{"500000000n", `504 {"code":4,"message":"`, 500 * time.Millisecond},
			{"soon", `400 {"code":3,"message":"invalid grpc-timeout: `, 0},
			{"1", `400 {"code":3,"message":"invalid grpc-timeout: `, 0},
		} {
			start := time.Now()
			code, body := sendHTTPWith(t, n.HTTP, "POST", "http://"+n.EtcdAddr+"/v3/lock/lock", lock, "Grpc-Timeout", c.timeout)
			waited := time.Since(start).Truncate(100 * time.Millisecond)
			if got := fmt.Sprint(code, " ", body); !strings.HasPrefix(got, c.want) || waited != c.wait {
				t.Errorf("%s: %s after %v, want %s after %v", c.timeout, got, waited, c.want, c.wait)
			}
		}
	})
}

// TestTooLargeBody: a client that sends a too large body to its end still gets the error.
func TestTooLargeBody(t *testing.T) {
	t.Parallel()
	conn, err := net.Dial("tcp", Start(t, Options{}).EtcdAddr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	const size = 32 << 20
	fmt.Fprintf(conn, "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n", size)
	if _, err := conn.Write(make([]byte, size)); err != nil {
		t.Fatal(err)
	}
	resp, err := io.ReadAll(conn)
	if err != nil || !strings.HasPrefix(string(resp), "HTTP/1.1 400 ") || !strings.Contains(string(resp), "request is too large") {
		t.Errorf("%s, %v", resp, err)
	}
}

// TestForeignPages: web pages of other sites can neither read nor write through the etcd port.
func TestForeignPages(t *testing.T) {
	url := "http://" + Start(t, Options{}).EtcdAddr
	for _, c := range []struct {
		name, header, value string
		want                int
	}{
		{"a request of another site", "Sec-Fetch-Site", "cross-site", http.StatusForbidden},
		{"a page on another port", "Sec-Fetch-Site", "same-site", http.StatusForbidden},
		{"an older browser", "Origin", "http://evil.example", http.StatusForbidden},
		{"a program", "User-Agent", "curl", http.StatusOK},
	} {
		if code, body := sendHTTP(t, "POST", url+"/v3/kv/range", `{"key":"`+encodeBase64("k")+`"}`, c.header, c.value); code != c.want {
			t.Errorf("%s: %d %s, want %d", c.name, code, body, c.want)
		}
	}

	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url+"/version", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Host = "evil.example"
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if resp.StatusCode != http.StatusMisdirectedRequest {
		t.Errorf("a request with a foreign host name gets %s", resp.Status)
	}
}

// TestJSONLogins: tokens and certificates have the same permissions over HTTP as over gRPC, even for clients such as curl
// that could use HTTP/2.
func TestJSONLogins(t *testing.T) {
	g := startSecureNode(t)
	url := "https://" + g.addr
	dial := func(user string) *http.Client {
		c := &http.Client{Transport: &http.Transport{TLSClientConfig: g.tlsConfig(t, user), ForceAttemptHTTP2: true}}
		t.Cleanup(c.CloseIdleConnections)
		return c
	}
	anonymous := dial("")
	alice := dial("alice")
	mallory := dial("mallory")

	login := `{"name":"root","password":"` + g.adminToken + `"}`
	if code, body := sendHTTPWith(t, anonymous, "POST", url+"/v3/auth/authenticate", login); code != http.StatusBadRequest ||
		!strings.Contains(body, "authentication is not enabled") {
		t.Errorf("a login while authentication is disabled: %d %s", code, body)
	}

	if _, err := g.admin.Admin().SetAccessMode(t.Context(), client.AccessOn); err != nil {
		t.Fatal(err)
	}

	const put = `{"key":"aw==","value":"dg=="}`
	for _, c := range []struct {
		name             string
		client           *http.Client
		path, body, want string
		head             []string
	}{
		{"a login", anonymous, "/v3/auth/authenticate", login, `"token":"` + g.adminToken + `"}`, nil},
		{"a token", anonymous, "/v3/kv/put", put, `200 {"header"`, []string{"Authorization", g.adminToken}},
		{"a bearer token", anonymous, "/v3/kv/put", put, `200 {"header"`, []string{"Authorization", "Bearer " + g.adminToken}},
		{"a certificate", alice, "/v3/kv/put", put, `200 {"header"`, nil},
		{"a certificate at a stream", alice, "/v3/lease/keepalive", `{"ID":"7"}`, `200 {"result":`, nil},
		{"no login", anonymous, "/v3/kv/put", put, `400 {"code":3,"message":"etcdserver: user name is empty"}`, nil},
		{"no login, list of members", anonymous, "/v3/cluster/member/list", `{}`, `400 {"code":3,"message":"etcdserver: user name is empty"}`, nil},
		{"a wrong token", anonymous, "/v3/kv/put", put, `401 {"code":16,"message":"etcdserver: invalid auth token"}`, []string{"Authorization", "x"}},
		{"a wrong token at a stream", anonymous, "/v3/watch", `{}`,
			`401 {"error":{"code":16,"message":"etcdserver: invalid auth token","grpc_code":16,"http_code":401,`, []string{"Authorization", "x"}},
		{"an unknown user", mallory, "/v3/kv/put", put, `403 {"code":7,"message":"etcdserver: permission denied"}`, nil},
	} {
		code, body := sendHTTPWith(t, c.client, "POST", url+c.path, c.body, c.head...)
		if got := fmt.Sprint(code, " ", body); !strings.Contains(got, c.want) {
			t.Errorf("%s: %s, want %s", c.name, got, c.want)
		}
	}

	for path, want := range map[string]int{"/version": http.StatusOK, "/health": http.StatusOK, "/metrics": http.StatusUnauthorized} {
		if code, body := sendHTTPWith(t, anonymous, "GET", url+path, ""); code != want {
			t.Errorf("%s without credentials: %d %.100s, want %d", path, code, body, want)
		}
	}
	if code, _ := sendHTTPWith(t, anonymous, "GET", url+"/metrics", "", "Authorization", "Bearer "+g.adminToken); code != http.StatusOK {
		t.Errorf("/metrics for an administrator: %d", code)
	}
}

// TestJSONStop: when the port closes, pending requests get a response, and watches end with an error.
func TestJSONStop(t *testing.T) {
	t.Parallel()
	node := startNode(t, Options{})
	url := "http://" + node.EtcdAddrs()[0]
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url+"/v3/watch", strings.NewReader(`{"create_request":{"key":"aw=="}}`))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	lines := bufio.NewScanner(resp.Body)
	if !lines.Scan() {
		t.Fatal(lines.Err())
	}

	lock := `{"name":"` + encodeBase64("lock") + `"}`
	if code, body := sendHTTP(t, "POST", url+"/v3/lock/lock", lock); code != http.StatusOK {
		t.Fatalf("lock: %d %s", code, body)
	}
	waiting := make(chan string)
	go func() {
		defer close(waiting)
		code, body := sendHTTP(t, "POST", url+"/v3/lock/lock", lock)
		waiting <- fmt.Sprint(code, " ", body)
	}()
	time.Sleep(100 * time.Millisecond) // until the call waits for the lock

	node.CloseGateways()
	if got := <-waiting; got != `503 {"code":14,"message":"etcdserver: server stopped"}` {
		t.Errorf("the call that waits for a lock gets %s", got)
	}
	if !lines.Scan() || !strings.HasPrefix(lines.Text(), `{"error":{"code":14,"message":"etcdserver: server stopped",`) || lines.Scan() {
		t.Errorf("the watch ends with %q: %v", lines.Text(), lines.Err())
	}
}
