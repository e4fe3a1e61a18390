package process

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

// withToken returns a kvctl that logs in with a token.
func (k *kvctl) withToken(token string) *kvctl {
	return &kvctl{binary: k.binary, env: append(k.env[:len(k.env):len(k.env)], "KVCTL_TOKEN="+token)}
}

// wantDenied checks that a request was denied for lack of permissions, and that its one line on stderr contains some
// texts.
func (a kvctlResult) wantDenied(t *testing.T, texts ...string) {
	t.Helper()
	if a.status != statusFailed || a.stdout != "" || strings.Count(a.stderr, "\n") != 1 {
		t.Errorf("kvctl %q: status %d, %q, %q", a.args, a.status, a.stdout, a.stderr)
	}
	for _, s := range texts {
		if !strings.Contains(a.stderr, s) {
			t.Errorf("kvctl %q: stderr %q does not contain %q", a.args, a.stderr, s)
		}
	}
}

// TestEnableAuth: an administrator creates the first users of a new cluster through a node's socket, enables
// authentication, and regains access after the last administrator's token was lost.
func TestEnableAuth(t *testing.T) {
	t.Parallel()
	auditLog := filepath.Join(t.TempDir(), "audit.log") // all nodes can share it, because each line is one write
	c := cluster.Start(t, cluster.Options{Args: []string{"--audit-log", auditLog}})
	anonymous := newKvctl(t, c.Endpoints()...)
	admin := adminKvctl(t, c)

	created := wantFields(t, admin.runJSON(t, "user", "add", "root", "--role", "admin", "--token"), "user:string", "token:string")
	wantEqual(t, "user", created["user"], "root")
	root := anonymous.withToken(jsonString(t, created["token"]))
	out := root.runOK(t, "whoami")
	if !strings.HasPrefix(out, "root via token "+jsonString(t, created["token"])[4:14]+", connected to n") ||
		!strings.Contains(out, "roles: admin\npermissions: admin\n") {
		t.Errorf("whoami prints %q", out)
	}
	root.runOK(t, "role", "grant", "shop", "read,write", "shop/", "lock", "shop/")
	token := strings.TrimSuffix(root.runOK(t, "user", "add", "cart", "--role", "shop", "--token", "--expires", "90d"), "\n")
	cart := anonymous.withToken(token)

	// In a pod, the variable with the path of the token may be set before the file exists.
	tokenFile := filepath.Join(t.TempDir(), "token")
	pod := &kvctl{binary: anonymous.binary, env: append(anonymous.env[:len(anonymous.env):len(anonymous.env)], "KVCTL_TOKEN_FILE="+tokenFile)}
	pod.runOK(t, "put", "pod/1", "v")

	// In observe mode all requests succeed, and the nodes report which ones they would deny.
	root.runOK(t, "auth", "observe")
	cart.runOK(t, "put", "stock/7", "v")
	anonymous.runOK(t, "put", "shop/1", "v")
	denied := map[string]bool{}
	for _, entry := range jsonList(t, root.runJSON(t, "auth", "status")["refused"]) {
		denied[jsonString(t, entry.(map[string]any)["user"])] = true
	}
	if !denied["cart"] || !denied["anonymous"] || denied["root"] {
		t.Errorf("auth status reports rejections for %v, want cart and anonymous", denied)
	}

	// Authentication can only be enabled with a token, so that administrators cannot lock themselves out.
	admin.run(t, "auth", "on").wantStatus(t, statusConditionFailed, "token")
	if a := root.run(t, "auth", "on"); a.status != statusOK || !strings.Contains(a.stderr, "cart") {
		t.Errorf("auth on: %d, %s%s", a.status, a.stdout, a.stderr)
	}
	cart.runOK(t, "put", "shop/1", "w")
	cart.run(t, "put", "stock/7", "w").wantDenied(t, `"stock/7"`, "kvctl role grant shop write '=stock/7'")
	cart.run(t, "get", "stock/7").wantDenied(t, `"stock/7"`)
	cart.run(t, "user", "list").wantDenied(t, "admin")
	anonymous.run(t, "get", "shop/1").wantDenied(t, "requires authentication")
	pod.run(t, "get", "pod/1").wantDenied(t, "token file "+tokenFile, "KVCTL_TOKEN_FILE")
	if err := os.WriteFile(tokenFile, []byte(jsonString(t, created["token"])), 0o600); err != nil {
		t.Fatal(err)
	}
	wantEqual(t, "value", pod.runOK(t, "get", "pod/1"), "v")
	wantEqual(t, "value", root.runOK(t, "get", "stock/7"), "v")

	t.Run("QueuesAndLocks", func(t *testing.T) { testQueueAndLockPermissions(t, root, anonymous, cart) })

	// Disabling a user takes effect immediately, even for running watches.
	watch := cart.start(t, "watch", "--prefix", "shop/", "--initial")
	watch.readLine(t)
	if out := root.runOK(t, "user", "disable", "cart"); !strings.Contains(out, "applied on n1, n2 and n3") {
		t.Errorf("disable prints %q", out)
	}
	cart.run(t, "get", "shop/1").wantDenied(t, "disabled")
	if a := watch.awaitEnd(t); a.status != statusFailed {
		t.Errorf("the watch of a disabled user ended with status %d: %s", a.status, a.stderr)
	}
	root.runOK(t, "user", "enable", "cart")
	wantEqual(t, "value", cart.runOK(t, "get", "shop/1"), "w")

	// If the last administrator's token is lost, a new one can be created through the socket.
	root.runOK(t, "token", "revoke", jsonString(t, created["token"]))
	root.run(t, "user", "list").wantDenied(t, "revoked")
	newRoot := anonymous.withToken(strings.TrimSuffix(admin.runOK(t, "token", "add", "root"), "\n"))
	if out := newRoot.runOK(t, "user", "list", "-o", "table"); !strings.Contains(out, "cart") {
		t.Errorf("user list prints %q", out)
	}

	// After a log rotation and SIGHUP, the nodes write to a new file.
	if err := os.Rename(auditLog, auditLog+".old"); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		c.Signal(i, syscall.SIGHUP)
	}
	for i := range 3 { // any of them may serve the next call
		eventually(t, func() bool { return strings.Contains(c.Log(i), "reload complete") })
	}
	newRoot.runOK(t, "auth", "off")
	anonymous.runOK(t, "put", "stock/7", "x")

	checkAuditLog(t, auditLog+".old", token, jsonString(t, created["token"]))
	eventually(t, func() bool {
		data, err := os.ReadFile(auditLog)
		return err == nil && strings.Contains(string(data), `"what":"rights off"`)
	})
}

// testQueueAndLockPermissions: queue and lock permissions allow exactly the operations that their names say.
func testQueueAndLockPermissions(t *testing.T, root, anonymous, cart *kvctl) {
	addUser := func(name string, permissions ...string) *kvctl {
		t.Helper()
		root.runOK(t, append([]string{"role", "grant", name}, permissions...)...)
		return anonymous.withToken(strings.TrimSuffix(root.runOK(t, "user", "add", name, "--role", name, "--token"), "\n"))
	}
	producer, worker := addUser("orderer", "queue-push", "orders"), addUser("worker", "queue", "orders")
	producer.runOK(t, "queue", "push", "orders", "one")
	producer.run(t, "queue", "pop", "orders").wantDenied(t, "queue/{orders}/")
	producer.run(t, "del", "--prefix", "queue/{orders}/r/").wantDenied(t, "queue/{orders}/r/")
	if out := worker.runOK(t, "queue", "pop", "orders"); !strings.HasSuffix(out, "\tone\n") {
		t.Errorf("the worker received %q", out)
	}
	producer.run(t, "queue", "push", "orders", "later", "--delay", "1h").wantDenied(t, "queue-delay orders")
	addUser("scheduler", "queue-push,queue-delay", "orders").runOK(t, "queue", "push", "orders", "later", "--delay", "1h")
	worker.run(t, "queue", "push", "others", "two").wantDenied(t, "queue/{others}/")
	cart.runOK(t, "lock", "shop/door", "--", "true")
	cart.run(t, "lock", "stock/door", "--", "true").wantDenied(t, `"stock/door"`)
}

// checkAuditLog checks that the audit log has the important events of TestEnableAuth, and no secrets.
func checkAuditLog(t *testing.T, file string, secrets ...string) {
	t.Helper()
	data, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	for _, secret := range secrets {
		if strings.Contains(string(data), secret) {
			t.Errorf("the audit log contains the token %s", secret)
		}
	}

	type event struct {
		User, Cred, Call, What, Result string
		Keys                           []string
	}
	found := map[string]bool{}
	for text := range strings.Lines(string(data)) {
		var e event
		if err := json.Unmarshal([]byte(text), &e); err != nil {
			t.Fatalf("%q: %v", text, err)
		}
		switch {
		case e.Call == "ChangeAccess" && strings.HasPrefix(e.Cred, "socket:") && strings.HasPrefix(e.What, "add user root, add role admin, add token "):
			found["the first user, created through the socket"] = true
		case e.Call == "ChangeAccess" && e.User == "root" && e.What == "rights on" && e.Result == "ok":
			found["rights turned on by root"] = true
		case e.User == "cart" && e.Result == "denied" && len(e.Keys) == 1 && e.Keys[0] == "stock/7":
			found["a refused call with its key"] = true
		}
	}

	for _, want := range []string{"the first user, created through the socket", "rights turned on by root", "a refused call with its key"} {
		if !found[want] {
			t.Errorf("the audit log lacks %s:\n%s", want, data)
		}
	}
}
