package etcd

import (
	"bufio"
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/kvd-io/kvd/proto/etcdpb"
)

// requests has HTTP requests as applications send them: method, path and body. {key} stands for "key" in base64, and
// [name] for the last number with this name in an earlier response.
var requests = []string{
	`GET /version`,
	`GET /health`,
	`PUT /health`,
	`GET /livez`,
	`POST /v3/kv/put {"key":{a},"value":{one}}`,
	`POST /v3/kv/put {"key":{a},"value":{two},"prev_kv":true}`,
	`POST /v3/kv/put {"key":{a},"value":{three},"prevKv":true}`,
	`POST /v3/kv/put {"value":{one}}`,
	`POST /v3/kv/put {"key":{b}}`,
	`POST /v3/kv/put {"key":{c},"lease":"12345"}`,
	`POST /v3/kv/range {"key":{a}}`,
	`POST /v3/kv/range {"key":{a},"range_end":{z},"limit":"1","sort_order":"DESCEND","sort_target":"KEY"}`,
	`POST /v3/kv/range {"key":{a},"rangeEnd":{z},"limit":1,"keysOnly":true,"retry":null}`,
	`POST /v3/kv/range {"key":{a},"revision":"[create_revision]"}`,
	`POST /v3/kv/range {"key":{none}}`,
	`POST /v3/kv/range {"key":{a},"revision":"9000000000000000"}`,
	`POST /v3/kv/range`,
	`POST /v3/kv/range {"key":7}`,
	`POST /v3/kv/range {"key":"?"}`,
	`POST /v3/kv/range [`,
	`GET /v3/kv/range`,
	`DELETE /v3/kv/range`,
	`POST /v3/kv/other {}`,
	`POST /v3/ {}`,
	`POST /v3/kv/txn {"compare":[{"target":"CREATE","create_revision":"0","key":{new}}],"success":[{"request_put":{"key":{new},"value":{x}}}]}`,
	`POST /v3/kv/txn {"compare":[{"target":"CREATE","createRevision":0,"key":{new}}],"success":[],"failure":[{"requestRange":{"key":{new}}}]}`,
	`POST /v3/kv/txn {"compare":[{"result":"GREATER","target":"VERSION","version":"0","key":{new}}],` +
		`"success":[{"request_delete_range":{"key":{new},"prev_kv":true}}]}`,
	`POST /v3/kv/txn {"success":[{"request_put":{"key":{d}}},{"request_put":{"key":{d}}}]}`,
	`POST /v3/kv/deleterange {"key":{b},"prev_kv":true}`,
	`POST /v3/kv/deleterange {"key":{b}}`,
	`POST /v3/watch {"create_request":{"key":{b},"start_revision":"[create_revision]","prev_kv":true}}`,
	`POST /v3/watch {"create_request":{"key":{b},"range_end":{a}}}`,
	`POST /v3/lease/grant {"TTL":"600"}`,
	`POST /v3/lease/grant {"TTL":600}`,
	`POST /v3/kv/put {"key":{leased},"lease":"[ID]"}`,
	`POST /v3/lease/keepalive {"ID":"[ID]"}`,
	`POST /v3/lease/timetolive {"ID":"[ID]","keys":true}`,
	`POST /v3/lock/lock {"name":{lock},"lease":"[ID]"}`,
	`POST /v3/election/campaign {"name":{boss},"lease":"[ID]","value":{me}}`,
	`POST /v3/election/leader {"name":{boss}}`,
	`POST /v3/election/leader {"name":{nobody}}`,
	`POST /v3/lease/revoke {"ID":"[ID]"}`,
	`POST /v3/lease/revoke {"ID":"[ID]"}`,
	`POST /v3/lease/leases {}`,
	`POST /v3/lease/keepalive {"ID":"5"}`,
	`POST /v3/kv/lease/timetolive {"ID":"5"}`,
	`POST /v3/auth/authenticate {"name":"root","password":"x"}`,
	`POST /v3/cluster/member/list {}`,
	`POST /v3/maintenance/alarm {}`,
	`POST /v3/maintenance/alarm {"action":"DEACTIVATE","alarm":"NOSPACE"}`,
	`POST /v3/kv/compaction {"revision":"[create_revision]"}`,
	`POST /v3/kv/compaction {"revision":"[create_revision]"}`,
	`POST /v3/maintenance/hashkv {"revision":"1"}`,
}

var (
	base64Text           = regexp.MustCompile(`\{(\w+)\}`)
	earlierNumberPattern = regexp.MustCompile(`\[(\w+)\]`)
	numberField          = regexp.MustCompile(`"(\w+)":"(\d+)"`)
	// clusterValuePattern matches numbers that differ between clusters.
	clusterValuePattern = regexp.MustCompile(`"(cluster_id|member_id|ID|lease|storage)":"[\d.]+"`)
	// headerPattern contains the current revision, which rises in kvd even without writes.
	headerPattern   = regexp.MustCompile(`"header":\{[^}]*\}`)
	revisionPattern = regexp.MustCompile(`"(\w*revision|rev)":"(\d+)"`)
	// lockKeyPattern matches the key of a lock or of an election. It ends with the ID of the lease.
	lockKeyPattern = regexp.MustCompile(`"(key|name)":"(bG9jay|Ym9zcy)[^"]*"`)
	nodePattern    = regexp.MustCompile(`127\.[\d.]+:\d+|\bn\d\b`)
)

// jsonResponses sends the requests to a port, and returns them with their responses, omitting everything that differs
// between clusters.
func jsonResponses(t *testing.T, addr string) string {
	t.Helper()
	if _, err := dial(t, addr).Get(testContext(t), "a"); err != nil { // until the port serves
		t.Fatal(err)
	}

	values := make(map[string]string)
	var lines []string
	for _, request := range requests {
		method, rest, _ := strings.Cut(request, " ")
		path, body, _ := strings.Cut(rest, " ")
		body = base64Text.ReplaceAllStringFunc(body, func(s string) string {
			return `"` + base64.StdEncoding.EncodeToString([]byte(s[1:len(s)-1])) + `"`
		})
		body = earlierNumberPattern.ReplaceAllStringFunc(body, func(s string) string { return values[s[1:len(s)-1]] })

		resp := send(t, method, "http://"+addr+path, body)
		for _, m := range numberField.FindAllStringSubmatch(resp, -1) {
			values[m[1]] = m[2]
		}

		resp = clusterValuePattern.ReplaceAllString(headerPattern.ReplaceAllString(resp, `"header":{}`), `"$1":"N"`)
		resp = revisionPattern.ReplaceAllString(resp, `"$1":"<$2>"`)
		resp = lockKeyPattern.ReplaceAllString(resp, `"$1":"$2..."`)
		lines = append(lines, request, "  "+nodePattern.ReplaceAllString(resp, "NODE"))
	}
	return strings.Join(replaceRevisions(lines), "\n")
}

// send returns the status, the content type and the body of a response. For a watch, which does not end, it returns the
// first two lines.
func send(t *testing.T, method, url, body string) string {
	t.Helper()
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()

	text := fmt.Sprintf("%d %s", resp.StatusCode, resp.Header.Get("Content-Type"))
	var got []byte
	if strings.HasSuffix(url, "/v3/watch") {
		lines := bufio.NewReader(resp.Body)
		for range 2 {
			line, err := lines.ReadBytes('\n')
			if err != nil {
				t.Fatal(err)
			}
			got = append(got, line...)
			if bytes.Contains(line, []byte(`"canceled"`)) {
				break
			}
		}
	} else {
		got, err = io.ReadAll(resp.Body)
		if err != nil {
			t.Fatal(err)
		}
	}

	for line := range bytes.Lines(got) {
		var plain bytes.Buffer // protojson adds random spaces
		if json.Compact(&plain, line) != nil {
			plain.Reset()
			plain.Write(bytes.TrimSpace(line))
		}
		text += " " + plain.String()
	}
	return strings.ReplaceAll(text, "\u00a0", " ") // some builds of protobuf have these spaces in errors
}

// TestJSON: kvd responds to HTTP requests as etcd did.
func TestJSON(t *testing.T) {
	compareRecorded(t, "json.txt", jsonResponses(t, start(t).EtcdEndpoints()[0]))
}

// TestJSONNames: all messages have the same fields in the same order as etcd's. gRPC does not need the names, but JSON
// does.
func TestJSONNames(t *testing.T) {
	compared := 0
	messages := etcdpb.File_etcdpb_etcd_proto.Messages()
	for i := range messages.Len() {
		kvdMsg := messages.Get(i)
		etcdMsg, err := protoregistry.GlobalFiles.FindDescriptorByName("etcdserverpb." + protoreflect.FullName(kvdMsg.Name()))
		if err != nil {
			etcdMsg, err = protoregistry.GlobalFiles.FindDescriptorByName("mvccpb." + protoreflect.FullName(kvdMsg.Name()))
		}
		if err != nil {
			continue // messages of locks and elections, which TestJSON covers
		}

		compared++
		if want, got := describeFields(etcdMsg.(protoreflect.MessageDescriptor)), describeFields(kvdMsg); want != got {
			t.Errorf("%s has\n%s, want\n%s", kvdMsg.Name(), got, want)
		}
	}

	if compared < 50 {
		t.Errorf("only %d messages were compared", compared)
	}
}

func describeFields(m protoreflect.MessageDescriptor) (text string) {
	for i := range m.Fields().Len() {
		f := m.Fields().Get(i)
		text += fmt.Sprintf("%s %s %d %v\n", f.Name(), f.JSONName(), f.Number(), f.Kind())
		if f.Enum() != nil {
			for j := range f.Enum().Values().Len() {
				text += fmt.Sprintf("  %s %d\n", f.Enum().Values().Get(j).Name(), f.Enum().Values().Get(j).Number())
			}
		}
	}
	return text
}
