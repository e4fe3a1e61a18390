package authz

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
)

// testRules are the rules for tests of this package: cart may write below shop/, and has a token.
type testRules struct {
	auth  *Authenticator
	rules *access.Rules
	now   time.Time
	token string // cart's token, valid for an hour
}

func newTestRules(mode kvdpb.AccessState_Rights) *testRules {
	g := &testRules{now: time.Unix(2e9, 0)}
	text, id, hash := access.NewToken()
	g.token = text
	g.rules = access.NewRules(access.NewRecords(1, &kvdpb.AccessRecords{
		State:  &kvdpb.AccessState{Rights: mode},
		Roles:  []*kvdpb.Role{{Name: "shop", Grants: []*kvdpb.Grant{{Kind: kvdpb.Grant_KIND_WRITE, Prefix: []byte("shop/")}}}},
		Users:  []*kvdpb.User{{Name: "alice", Id: 1, Roles: []string{"admin"}}, {Name: "cart", Id: 2, Roles: []string{"shop"}}},
		Tokens: []*kvdpb.Token{{Id: id, User: "cart", UserId: 2, Hash: hash, EndsMs: uint64(g.now.Add(time.Hour).UnixMilli())}},
	}))
	g.auth = &Authenticator{rules: g, now: func() time.Time { return g.now }, callerRecords: new(callerRecords)}
	return g
}

func (g *testRules) CurrentRules(context.Context) (*access.Rules, error) { return g.rules, nil }

func (g *testRules) CachedRules() *access.Rules { return g.rules }

// callContext returns the context of a call with a certificate and metadata.
func callContext(identity secure.Identity, pairs ...string) context.Context {
	info := grpctls.Info{CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}, Peer: identity, IssuedAt: time.Unix(1e9, 0)}
	ctx := peer.NewContext(context.Background(), &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 5}, AuthInfo: info})
	return metadata.NewIncomingContext(ctx, metadata.Pairs(pairs...))
}

// TestIdentify checks how a token, a certificate and the names in metadata identify a caller.
func TestIdentify(t *testing.T) {
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	alice, n1 := secure.Identity{User: "alice"}, secure.Identity{Node: "n1"}
	stranger, _, _ := access.NewToken()

	for _, c := range []struct {
		name       string
		ctx        context.Context
		user, cred string // none: the login fails
	}{
		{"nothing", context.Background(), "anonymous", ""},
		{"a certificate", callContext(alice), "alice", "certificate"},
		{"a token", callContext(secure.Identity{}, "authorization", "Bearer "+g.token), "cart", "token " + g.token[4:14]},
		{"a token before a certificate", callContext(alice, "authorization", "bearer "+g.token), "cart", "token " + g.token[4:14]},
		{"a wrong token with a good certificate", callContext(alice, "authorization", "Bearer "+stranger), "", ""},
		{"a password", callContext(alice, "authorization", "Basic YWxpY2U6eA=="), "", ""},
		{"two tokens", callContext(alice, "authorization", "Bearer "+g.token, "authorization", "Bearer "+stranger), "", ""},
		{"a certificate of an unknown user", callContext(secure.Identity{User: "eve"}), "", ""},
		{"a node's certificate alone", callContext(n1), "", ""},
		{"a node for a user", callContext(n1, "kvd-for", "cart"), "cart", "node n1"},
		{"a node for an unknown user", callContext(n1, "kvd-for", "eve"), "", ""},
		{"a node for an unauthenticated client", callContext(n1, "kvd-from", "10.0.0.7"), "anonymous", ""},
		{"a node for a client with a token", callContext(n1, "kvd-from", "10.0.0.7", "authorization", "Bearer "+g.token), "cart", "token " + g.token[4:14]},
		{"a user with the address of another", callContext(alice, "kvd-from", "10.0.0.7"), "alice", "certificate"},
		{"a user for another", callContext(alice, "kvd-for", "cart"), "", ""},
		{"a token for another", callContext(secure.Identity{}, "authorization", "Bearer "+g.token, "kvd-for", "alice"), "", ""},
		{"an anonymous client for a user", callContext(secure.Identity{}, "kvd-for", "alice"), "", ""},
	} {
		caller := g.auth.Caller(c.ctx)
		if caller.Name() != c.user || caller.Credential() != c.cred {
			t.Errorf("%s: it is %q by %q, not %q by %q", c.name, caller.Name(), caller.Credential(), c.user, c.cred)
		}

		failed := c.user == ""
		if err := apierr.Find(caller.RequireLogin().Err()); failed != (caller.loginErr != nil) || (err != nil) != (failed || c.user == "anonymous") {
			t.Errorf("%s: its login gives %v", c.name, err)
		} else if err != nil && err.Proto.Reason != kvdpb.Reason_REASON_UNAUTHENTICATED {
			t.Errorf("%s: rejected for %v", c.name, err.Proto.Reason)
		}
		if failed &&
			(caller.MayAccessKey(writeGrant, []byte("shop/1")) || caller.RequireOperate().granted ||
				caller.RequireReadRange(nil, nil).granted || caller.RequireLoginUnlessObserving().granted) {
			t.Errorf("%s: it may do something", c.name)
		}
	}
}

// TestOnlyNodesForwardAddresses: only nodes may name the address from which a call comes.
func TestOnlyNodesForwardAddresses(t *testing.T) {
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	for _, c := range []struct {
		identity secure.Identity
		want     string
	}{{secure.Identity{Node: "n1"}, "10.0.0.7"}, {secure.Identity{User: "alice"}, "127.0.0.1:5"}, {secure.Identity{}, "127.0.0.1:5"}} {
		if l := g.auth.Login(callContext(c.identity, "kvd-from", "10.0.0.7")); l.addr != c.want {
			t.Errorf("a call of %v comes from %s, want %s", c.identity, l.addr, c.want)
		}
	}
}

// TestExpiredTokenLosesPermissions: the caller of a stream loses its permissions once its token expires or is revoked.
func TestExpiredTokenLosesPermissions(t *testing.T) {
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	ctx := callContext(secure.Identity{}, "authorization", "Bearer "+g.token)
	l := g.auth.Login(ctx)
	first := l.callerByRules(g.rules)
	if second := l.callerByRules(g.rules); second != first || !first.MayAccessKey(writeGrant, []byte("shop/1")) {
		t.Fatal("the same rules give another response")
	}
	g.now = g.now.Add(time.Hour)
	if c := l.callerByRules(g.rules); c.RequireLoginUnlessObserving().granted || c.MayAccessKey(writeGrant, []byte("shop/1")) {
		t.Error("the token goes on after its end")
	}
	g.now = g.now.Add(-time.Minute)
	g.rules = access.NewRules(access.Records{Revision: 2, State: g.rules.Records().State})
	if l.callerByRules(g.rules).RequireLoginUnlessObserving().granted {
		t.Error("a revoked token goes on")
	}
}

// TestDenialTexts checks that denials name the command that grants what is missing.
func TestDenialTexts(t *testing.T) {
	g := newTestRules(kvdpb.AccessState_RIGHTS_ON)
	c := g.auth.Caller(callContext(secure.Identity{}, "authorization", "Bearer "+g.token))
	anonymous := g.auth.Caller(context.Background())

	for _, d := range []struct {
		demand Permission
		want   string
	}{
		{c.permissionUnless(c.keyDenial(writeGrant, []byte("stock/7"))),
			`cart may not write "stock/7": the user has write on shop/. An administrator can run: kvctl role grant shop write '=stock/7'`},
		{c.RequireRead([]byte("stock")),
			`cart may not read "stock": the user has no permission to read. An administrator can run: kvctl role grant shop read '=stock'`},
		{c.RequireWriteRange([]byte("sh"), []byte("si")),
			`cart may not write all of "sh": the user has write on shop/. An administrator can run: kvctl role grant --raw-prefix shop write sh`},
		{c.RequireReadRange(nil, nil), `cart may not read all keys: the user has no permission to read. Specify a prefix that an administrator can grant access to`},
		{c.RequireReadRange([]byte("a/1"), []byte("a/5")),
			`all keys from "a/1" to "a/5": the user has no permission to read. An administrator can run: kvctl role grant shop read a/`},
		{c.RequireReadRange([]byte("a/"), []byte("b")), `kvctl role grant --raw-prefix shop read a`},
		{c.RequireReadRange([]byte("a{b}1"), []byte("a{c}")), `Specify a prefix that an administrator can grant access to`},
		{c.RequireRead([]byte("queue/{jobs}/t/")), `kvctl role grant shop queue-push jobs`},
		{c.RequireReadRange([]byte("queue/{jobs}/p/"), []byte("queue/{jobs}/p0")), `kvctl role grant shop queue jobs`},
		{c.permissionUnless(c.keyDenial(writeGrant, []byte("queue/a{b}c/r/0"))), `kvctl role grant shop queue 'a{b}c'`},
		{c.RequireRead([]byte("$(reboot)/x")), `kvctl role grant shop read '=$(reboot)/x'`},
		{c.RequireRead([]byte("=a/x")), `kvctl role grant shop read '==a/x'`},
		{c.RequireRead([]byte("{etcd/default/1}kweb")), `kvctl role grant shop read '={etcd/default/1}kweb'`},
		{c.permissionUnless(c.keyDenial(writeGrant, []byte("{etcd/default/1}alease/chosen/7"))), `kvctl role grant shop write '{etcd/default/1}alease/'`},
		{c.RequireRead([]byte("{consul/dc1}kother")), `kvctl role grant --raw-prefix shop read '{consul/dc1}kother'`},
		{c.RequireRead([]byte("{consul/dc1}kother\x00m")), `kvctl role grant --raw-prefix shop read '{consul/dc1}kother'`},
		{c.RequireReadRange([]byte("{consul/dc1}kother"), []byte("{consul/dc1}kother\x01")), `kvctl role grant --raw-prefix shop read '{consul/dc1}kother'`},
		{c.permissionUnless(c.keyDenial(writeGrant, []byte("{consul/dc1}e7e57"))), `kvctl role grant shop write '{consul/dc1}e'`},
		{c.RequireReadRange([]byte("{consul/dc1}s"), []byte("{consul/dc1}t")), `kvctl role grant shop read '{consul/dc1}s'`},
		{c.RequireReadRange([]byte("{consul/dc1}s"), []byte("{consul/dc2}t")), `Specify a prefix that an administrator can grant access to`},
		{c.RequireRead([]byte("{zookeeper/default}n/app\x00c")), `kvctl role grant shop read '{zookeeper/default}n/app'`},
		{c.RequireRead([]byte("{zookeeper/default}s0001")), `kvctl role grant shop read '{zookeeper/default}s'`},
		{c.RequireReadRange([]byte("{consul/"), []byte("{consul0")), `Specify a prefix that an administrator can grant access to`},
		{c.RequireReadRange([]byte("{consul/}"), []byte("{consul/~")), `The nodes store a secret there: do not grant this permission to anyone`},
		{c.RequireRead([]byte(kvdpb.ConsulSecretKey)), `The nodes store a secret there: do not grant this permission to anyone`},
		{c.RequireOperate(), `cart may not perform this operation: it requires the operate role. An administrator can run: kvctl user grant cart operate`},
		{anonymous.RequireRead([]byte("a")), `anonymous may not read "a": this cluster requires authentication: use --token-file, KVCTL_TOKEN or a context`},
	} {
		if err := d.demand.Err(); err == nil || !strings.HasSuffix(err.Error(), d.want) {
			t.Errorf("got  %v\nwant %s", err, d.want)
		}
	}
}

// TestAuthorizationAllocatesNothing: authorizing the operations of a message allocates nothing, and neither does finding its
// caller.
func TestAuthorizationAllocatesNothing(t *testing.T) {
	keys := make([][]byte, 1000)
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "shop/%d", i)
	}

	for _, mode := range []kvdpb.AccessState_Rights{kvdpb.AccessState_RIGHTS_OFF, kvdpb.AccessState_RIGHTS_ON} {
		g := newTestRules(mode)
		ctx := callContext(secure.Identity{}, "authorization", "Bearer "+g.token)
		ctx = context.WithValue(ctx, loginKey{}, g.auth.Login(ctx)) // as in the context of a stream

		denied := 0
		n := testing.AllocsPerRun(100, func() {
			c := g.auth.Caller(ctx)
			for _, key := range keys {
				if !c.MayAccessKey(writeGrant, key) {
					denied++
				}
			}
		})
		if n != 0 || denied != 0 {
			t.Errorf("%v: a message of 1,000 puts has %v allocations, and %d rejections", mode, n, denied)
		}
	}
}

func (*testRules) MayForward(string, bool) bool { return true }

// TestGatewayHostsHaveOwnShares: the unauthenticated hosts behind a gateway get separate fair shares, although they use one
// connection. Their unverified addresses do not change which host is charged for memory.
func TestGatewayHostsHaveOwnShares(t *testing.T) {
	auth := New(&testRules{rules: access.NewRules(access.Records{})}, time.Now)
	shareOf := func(host string) string {
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 1}})
		return auth.Login(metadata.NewIncomingContext(ctx, metadata.Pairs(gatewayKey, "true", onBehalfOfAddrKey, host))).FairShareKey()
	}

	first, second := shareOf("2001:db8::1"), shareOf("2001:db8::2")
	if first == second {
		t.Errorf("both hosts have the share %q", first)
	}
	if got := share.HostOf(first); got != "192.0.2.1" {
		t.Errorf("got host %q, want that of the connection", got)
	}
}

// TestClaimedGatewayGetsOneShare: with authentication enabled, a client gains no shares by posing as a gateway.
func TestClaimedGatewayGetsOneShare(t *testing.T) {
	rules := access.NewRules(access.Records{State: &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON}})
	ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1), Port: 1}})
	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(gatewayKey, "true", onBehalfOfAddrKey, "192.0.2.2"))

	if got := New(&testRules{rules: rules}, time.Now).Login(ctx).FairShareKey(); got != "192.0.2.1:1" {
		t.Errorf("got the share %q, want that of the connection", got)
	}
}
