package server_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server"
)

// auditLine is a line of the audit log in the format that is documented.
type auditLine struct {
	Node, User, Cred, From, Call, Op, What, Result string
	Keys                                           []string
	Ranges                                         [][2]string
	N                                              int
	Rev                                            uint64
}

// startAuditedNode starts a node with an audit log. stop stops the node, and returns the lines. nodeLog gets the node's
// own log.
func startAuditedNode(t *testing.T, level string, nodeLog io.Writer) (c *cluster, file string, stop func() []auditLine) {
	t.Helper()
	c = newCluster(t, 1)
	cfg := c.config("n1")
	cfg.AuditLog, cfg.AuditLevel = filepath.Join(t.TempDir(), "audit.log"), level
	cfg.Logger = slog.New(slog.NewTextHandler(nodeLog, &slog.HandlerOptions{Level: slog.LevelDebug}))
	n := openNode(t, cfg)
	c.nodes["n1"] = n
	c.waitReady()
	return c, cfg.AuditLog, func() (lines []auditLine) {
		t.Helper()
		c.stop("n1")
		return readAudit(t, cfg.AuditLog)
	}
}

func readAudit(t *testing.T, file string) (lines []auditLine) {
	t.Helper()
	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	for text := range bytes.Lines(data) {
		var l auditLine
		if err := json.Unmarshal(text, &l); err != nil {
			t.Fatalf("%s: %v", text, err)
		}
		lines = append(lines, l)
	}
	return lines
}

// TestAuditLog: each call and message has a line with its keys and its result. No value, token or lock owner appears in the
// audit log, the node's own log, its metrics, or the stacks of a crash.
func TestAuditLog(t *testing.T) {
	t.Parallel()
	const value, token, owner = "canary-value", "kvd_canaryTokenCanaryTokenCanaryTokenCanaryTok", "canary-owner"
	var nodeLog bytes.Buffer
	c, file, stop := startAuditedNode(t, "all", &nodeLog)
	ctx := metadata.AppendToOutgoingContext(testContext(t), "authorization", "Bearer "+token)
	kv := c.kvClient("n1")

	put, err := kv.Put(ctx, putReq("app/x", value))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := kv.Get(ctx, getReq("app/x")); err != nil {
		t.Fatal(err)
	}
	if _, err := kv.Put(ctx, &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte("app/x"), Value: []byte(value), IfRevision: new(uint64)}}); err == nil {
		t.Fatal("the key was created twice")
	}

	stream, err := kv.Batch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	b := &batchClient{t, stream}
	lock := &kvdpb.WriteOp{Op: &kvdpb.WriteOp_Lock{Lock: &kvdpb.LockOp{Name: []byte("{t}lock"), Op: &kvdpb.LockOp_Acquire{
		Acquire: &kvdpb.LockAcquire{TtlMs: 600_000, Owner: []byte(owner), Value: []byte(value)}}}}}
	resp := b.call(&kvdpb.BatchRequest{
		Writes: []*kvdpb.WriteOp{putOp("{t}a", value), putOp("{t}b", value), putOp("", value), deleteOp("{t}a"), lock}, Gets: getOps("{t}b"),
	})
	if resp.Error != nil || resp.Writes[4].Error != nil {
		t.Fatal(resp)
	}

	header := &kvdpb.Header{Shard: 1}
	b.call(&kvdpb.BatchRequest{Reads: []*kvdpb.ShardRead{
		{Header: header, Start: []byte("s/"), End: []byte("s0")},
		{Header: header, Start: []byte("t/"), End: []byte("t0"), Slots: []byte("too short")},
		{Header: header, Keys: [][]byte{{}}, CheckOnly: true},
	}})

	watch, err := kv.Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := watch.Send(&kvdpb.WatchRequest{
		Header:  &kvdpb.Header{Shard: 1},
		Request: &kvdpb.WatchRequest_Create{Create: &kvdpb.WatchCreate{Watch: 1, Start: []byte("w/"), End: []byte("w0")}},
	}); err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil {
		t.Fatal(err)
	}

	found, err := kv.Range(ctx, &kvdpb.RangeRequest{Header: &kvdpb.Header{Shard: 1}, Start: []byte("r/"), End: []byte("r0")})
	for err == nil {
		_, err = found.Recv()
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}

	if _, err := c.clusterClient("n1").SetPolicy(ctx, &kvdpb.SetPolicyRequest{DryRun: true, Change: &kvdpb.PolicyChange{Replicas: new(uint32(1))}}); err == nil {
		t.Log("the policy can be changed")
	}
	pages := map[string]string{}
	for _, page := range []string{"/metrics", "/debug/log", "/debug/settings", "/debug/pprof/goroutine?debug=2"} {
		_, pages[page] = fetchPage(t, "http://"+c.nodes["n1"].HTTPAddr()+page)
	}

	lines := stop()
	for _, want := range []auditLine{
		{Call: "Put", Result: "ok", Keys: []string{"app/x"}, N: 1, Rev: put.Revision},
		{Call: "Get", Result: "ok", Keys: []string{"app/x"}, N: 1},
		{Call: "Put", Result: "condition_failed", Keys: []string{"app/x"}, N: 1},
		{Call: "Batch", Op: "put", Result: "ok", Keys: []string{"{t}a", "{t}b"}, N: 2, Rev: resp.Writes[1].Revision},
		{Call: "Batch", Op: "put", Result: "key_empty", Keys: []string{""}, N: 1},
		{Call: "Batch", Op: "delete", Result: "ok", Keys: []string{"{t}a"}, N: 1, Rev: resp.Writes[3].Revision},
		{Call: "Batch", Op: "acquire", Result: "ok", Keys: []string{"{t}lock"}, N: 1, Rev: resp.Writes[4].Revision},
		{Call: "Batch", Op: "get", Result: "ok", Keys: []string{"{t}b"}, N: 1},
		{Call: "Batch", Op: "range", Result: "ok", Ranges: [][2]string{{"s/", "s0"}}, N: 1},
		{Call: "Batch", Op: "range", Result: "invalid", Ranges: [][2]string{{"t/", "t0"}}, N: 1},
		{Call: "Batch", Op: "confirm", Result: "key_empty", Keys: []string{""}, N: 1},
		{Call: "Watch", Result: "ok", Ranges: [][2]string{{"w/", "w0"}}, N: 1},
		{Call: "Range", Result: "ok", Ranges: [][2]string{{"r/", "r0"}}, N: 1},
		{Call: "GET /debug/log", Result: "ok"},
		{Call: "GET /metrics", Result: "ok"},
		{Call: "SetPolicy", What: "dry run: policy, replicas 1"},
	} {
		found := 0
		for _, l := range lines {
			if l.Node != "n1" || l.From == "" {
				t.Errorf("a line without a node or address: %+v", l)
			}
			l.Node = ""
			l.User = ""
			l.Cred = ""
			l.From = ""
			if want.Result == "" {
				l.Result = ""
			}
			if fmt.Sprint(l) == fmt.Sprint(want) {
				found++
			}
		}
		if found != 1 {
			t.Errorf("there are %d lines %+v in\n%+v", found, want, lines)
		}
	}

	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	pages["the audit log"], pages["the node's log"] = string(data), nodeLog.String()
	for place, text := range pages {
		for _, canary := range []string{value, token, owner} {
			if strings.Contains(text, canary) {
				t.Errorf("%s has %s", place, canary)
			}
		}
	}
}

// TestAuditLevels: level admin has the calls of operators, but neither reads nor writes.
func TestAuditLevels(t *testing.T) {
	for level, want := range map[string][]string{"": {"Compact"}, "write": {"Put", "Compact"}, "all": {"Put", "Get", "Compact"}} {
		c, _, stop := startAuditedNode(t, level, io.Discard)
		kv := c.kvClient("n1")
		_, putErr := kv.Put(testContext(t), putReq("k", "v"))
		_, getErr := kv.Get(testContext(t), getReq("k"))
		_, compactErr := kv.Compact(testContext(t), &kvdpb.CompactRequest{Header: &kvdpb.Header{Shard: 1}, Revision: 1})
		if err := errors.Join(putErr, getErr, compactErr); err != nil {
			t.Fatal(err)
		}

		var calls []string
		for _, l := range stop() {
			calls = append(calls, l.Call)
		}
		if fmt.Sprint(calls) != fmt.Sprint(want) {
			t.Errorf("level %q has %v, want %v", level, calls, want)
		}
	}

	cfg := newCluster(t, 1).config("n1")
	for _, invalid := range [][2]string{
		{t.TempDir(), ""},
		{filepath.Join(t.TempDir(), "unmounted", "audit.log"), ""},
		{filepath.Join(t.TempDir(), "audit.log"), "some"},
	} {
		cfg.AuditLog, cfg.AuditLevel = invalid[0], invalid[1]
		if n, err := server.Open(t.Context(), cfg); !errors.As(err, new(*server.ConfigError)) {
			t.Errorf("%q: %v, %v", invalid, n, err)
		}
	}
}

// TestRepeatedCallsAuditedOnce: a client that follows the cluster's changes keeps renewing its history hold and polling
// the permissions. Only the first of these requests are logged.
func TestRepeatedCallsAuditedOnce(t *testing.T) {
	c, _, stop := startAuditedNode(t, "", io.Discard)
	conn := dial(t, c.nodes["n1"].ClientAddr())
	backup, access := kvdpb.NewBackupClient(conn), kvdpb.NewAccessClient(conn)

	for range 3 {
		for shard := range uint32(2) {
			_, err := backup.HoldHistory(testContext(t), &kvdpb.HoldHistoryRequest{Header: &kvdpb.Header{Shard: 1 + shard}, Id: 7, TtlMs: 600_000})
			if err != nil {
				t.Fatal(err)
			}
		}
		if _, err := access.GetAccessRecords(testContext(t), new(kvdpb.GetAccessRecordsRequest)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := backup.HoldHistory(testContext(t), &kvdpb.HoldHistoryRequest{Header: &kvdpb.Header{Shard: 1}, Id: 8, TtlMs: 600_000}); err != nil {
		t.Fatal(err)
	}

	var calls []string
	for _, l := range stop() {
		calls = append(calls, l.Call)
	}
	if want := "[Backup.HoldHistory GetAccessRecords Backup.HoldHistory]"; fmt.Sprint(calls) != want {
		t.Errorf("the audit log has %v, want %s", calls, want)
	}
}

// TestAuditedPrefix: a role can require a line for all calls of its users for some keys, at any audit level.
func TestAuditedPrefix(t *testing.T) {
	dir := t.TempDir()
	cfg := singleNodeConfig(dir)
	cfg.AdminSocket, cfg.AuditLog = filepath.Join(dir, "admin.sock"), filepath.Join(dir, "audit.log")
	n := openNode(t, cfg)
	eventually(t, n.Ready)

	admin := accessClient(t, "unix:"+cfg.AdminSocket)
	if _, err := admin.ChangeAccess(testContext(t), &kvdpb.ChangeAccessRequest{Change: &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: &kvdpb.RoleChange{
		Name: "payroll", Grant: []*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_AUDIT, Prefix: []byte("pay/")}},
	}}}}); err != nil {
		t.Fatal(err)
	}
	created, err := admin.ChangeAccess(testContext(t), addUserRequest(&kvdpb.UserChange{Name: "alice", AddRoles: []string{"payroll"}, Token: &kvdpb.Token{}}))
	if err != nil {
		t.Fatal(err)
	}

	kv, alice := kvdpb.NewKVClient(dial(t, n.ClientAddr())), contextWithToken(t, created.Token)
	for _, key := range []string{"pay/bob", "other"} {
		if _, err := kv.Put(alice, putReq(key, "v")); err != nil {
			t.Fatal(err)
		}
		if _, err := kv.Get(testContext(t), getReq(key)); err != nil { // a different caller
			t.Fatal(err)
		}
	}

	stream, err := kv.Batch(alice)
	if err != nil {
		t.Fatal(err)
	}
	b := &batchClient{t, stream}
	b.call(&kvdpb.BatchRequest{Gets: getOps("pay/bob")})
	b.call(&kvdpb.BatchRequest{Gets: getOps("other")})

	if err := n.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	var calls []string
	for _, l := range readAudit(t, cfg.AuditLog) {
		if l.Call != "ChangeAccess" {
			calls = append(calls, fmt.Sprint(l.User, " ", l.Call, " ", l.Keys))
		}
	}
	if fmt.Sprint(calls) != "[alice Put [pay/bob] alice Batch [pay/bob]]" {
		t.Errorf("the audit log has %v", calls)
	}
}

// TestAuditedIncrement: the audit log distinguishes an increment from other puts.
func TestAuditedIncrement(t *testing.T) {
	c, _, stop := startAuditedNode(t, "write", io.Discard)
	if _, err := c.kvClient("n1").Put(testContext(t), &kvdpb.PutRequest{Op: &kvdpb.PutOp{Key: []byte("hits"), Add: new(int64(1))}}); err != nil {
		t.Fatal(err)
	}

	lines := stop()
	if len(lines) != 1 {
		t.Fatalf("got %+v, want one line", lines)
	}
	if got := fmt.Sprint(lines[0].Op, lines[0].Keys); got != "increment[hits]" {
		t.Errorf("got %s, want an increment of hits", got)
	}
}
