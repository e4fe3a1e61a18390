package sim

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/relaypb"
	"github.com/kvd-io/kvd/server"
)

const balancerAddr = "balancer:7400"

// restrictedPath is the network of a client whose only endpoint is a TCP load balancer.
type restrictedPath struct {
	backends  []string
	direct    []string                                        // addresses that the client reaches too
	blackHole bool                                            // dials to other addresses hang
	elsewhere func(context.Context, string) (net.Conn, error) // dials other addresses; nil: they fail
}

func (p restrictedPath) apply(cfg *client.Config) {
	dial := cfg.Dial
	cfg.Endpoints = []string{balancerAddr}
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		switch {
		case addr == balancerAddr:
			for _, i := range rand.Perm(len(p.backends)) {
				attempt, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
				conn, err := dial(attempt, p.backends[i])
				cancel()
				if err == nil {
					return conn, nil
				}
			}
		case slices.Contains(p.direct, addr):
			return dial(ctx, addr)
		case p.elsewhere != nil:
			return p.elsewhere(ctx, addr)
		case p.blackHole:
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return nil, syscall.ECONNREFUSED
	}
}

// connect returns a client on the host "outside". Without backends, the path is a tunnel to n1.
func (p restrictedPath) connect(c *Cluster, token string) *client.Client {
	if p.backends == nil {
		p.backends = []string{"n1:7400"}
	}
	c.cfg.ConfigureClient = func(_ string, cfg *client.Config) { p.apply(cfg) }
	defer func() { c.cfg.ConfigureClient = nil }()
	return c.Connect("outside", client.Config{Token: token})
}

func withRelayCluster(t *testing.T, cfg Config, test func(*testing.T, *Cluster)) {
	synctest.Test(t, func(t *testing.T) {
		cfg.Shards = 3
		cfg.Latency = time.Millisecond
		c := Start(t, cfg)
		defer c.Close()
		c.WaitReady(time.Minute, c.Names()...)
		time.Sleep(10 * time.Second)
		test(t, c)
	})
}

// putEverywhere writes to all shards, one after another.
func putEverywhere(t *testing.T, cl *client.Client, limit time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	for i := range 16 {
		if _, err := cl.Put(ctx, fmt.Sprint("key", i), nil); err != nil {
			t.Fatalf("want all puts within %v: %v", limit, err)
		}
	}
}

func relayMemory(c *Cluster) (bytes float64) {
	for _, name := range c.Names() {
		bytes += c.Metric(name, "kvd_memory_used_bytes", "client_relays") + c.Metric(name, "kvd_memory_used_bytes", "relayed_connections")
	}
	return bytes
}

// requestRelay opens a relay, which lasts until the connection is closed.
func requestRelay(t *testing.T, conn *grpc.ClientConn, target *relaypb.Chunk) error {
	stream, err := relaypb.NewRelayClient(conn).Connect(t.Context())
	if err == nil {
		_ = stream.Send(target)
		_, err = stream.Recv()
	}
	return err
}

func dialUnreachableProxy(context.Context, string) (net.Conn, error) {
	near, far := net.Pipe()
	go io.Copy(io.Discard, far)
	return near, nil
}

// Unreachable addresses also cost less than a second if the others work, and if they are among the endpoints.
func TestRelayPastSomeAddresses(t *testing.T) {
	withRelayCluster(t, Config{}, func(t *testing.T, c *Cluster) {
		addrs := []string{"n1:7400", "n2:7400", "n3:7400"}
		for _, path := range []restrictedPath{{blackHole: true}, {elsewhere: dialUnreachableProxy}} {
			for _, direct := range [][]string{addrs[:1], addrs[1:2], addrs[2:], addrs[:2], addrs[1:]} {
				for _, endpoints := range [][]string{direct[:1], addrs} {
					t.Logf("black hole %v, reachable %v, endpoints %v", path.blackHole, direct, endpoints)
					path.direct = direct
					c.cfg.ConfigureClient = func(_ string, cfg *client.Config) {
						path.apply(cfg)
						cfg.Endpoints = endpoints
					}
					cl := c.Connect("outside", client.Config{})
					putEverywhere(t, cl, time.Second)
					cl.Close()
				}
			}
		}
	})
}

// One address is enough, whatever the advertised ones lead to, and costs less than a second.
func TestRelayThroughOneAddress(t *testing.T) {
	withRelayCluster(t, Config{}, func(t *testing.T, c *Cluster) {
		always := func(addr string) restrictedPath {
			return restrictedPath{elsewhere: func(ctx context.Context, _ string) (net.Conn, error) { return c.Net.Host("outside").Dial(ctx, addr) }}
		}
		for name, path := range map[string]restrictedPath{
			"refused":         {},
			"black hole":      {blackHole: true},
			"silent proxy":    {elsewhere: dialUnreachableProxy},
			"another node":    always("n2:7400"),
			"another service": always("n2:7402"),
		} {
			t.Log(name)
			cl := path.connect(c, "")
			putEverywhere(t, cl, 700*time.Millisecond)
			if _, err := cl.Put(t.Context(), "large", make([]byte, client.MaxValueSize)); err != nil {
				t.Error(err)
			}
			cl.Close()
		}
	})
}

// A node also relays to new members that it has not contacted yet.
func TestRelayBetweenUnconnectedNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := Start(t, Config{Nodes: 7, Joiners: 4, Shards: 1, Latency: time.Millisecond})
		defer c.Close()
		for _, name := range []string{"n4", "n5", "n6", "n7"} {
			c.StartNode(name)
		}
		c.WaitReady(time.Minute, c.Names()...)

		cl := restrictedPath{backends: []string{"n7:7400"}}.connect(c, "")
		status, err := cl.Admin().Status(timeoutContext(t, 5*time.Second))
		noError(t, err)
		if len(status.Nodes) != 7 {
			t.Fatalf("got %d nodes, want 7", len(status.Nodes))
		}
		for _, node := range status.Nodes {
			if node.Err != nil {
				t.Errorf("%s: got %v, want its status", node.ID, node.Err)
			}
		}
	})
}

// A client behind a load balancer survives the failure of each node, as a relay and as a target.
func TestRelayFailover(t *testing.T) {
	withRelayCluster(t, Config{}, func(t *testing.T, c *Cluster) {
		cl := restrictedPath{backends: []string{"n1:7400", "n2:7400", "n3:7400"}, blackHole: true}.connect(c, "")
		settle := func() {
			time.Sleep(10 * time.Second)
			putEverywhere(t, cl, 2*time.Second)
		}

		settle()
		for _, name := range c.Names() {
			for _, stop := range []func(string){c.Crash, c.StopNode} {
				began := time.Now()
				stop(name)
				putEverywhere(t, cl, 3*time.Second-time.Since(began))
				c.StartNode(name)
				settle()
			}
			c.Net.SetPaused(name, true)
			putEverywhere(t, cl, 8*time.Second)
			c.Net.SetPaused(name, false)
			settle()
		}
	})
}

// connectThroughSwitch returns a client behind a load balancer, which sends new connections to n4 until toN1 is called.
func connectThroughSwitch(c *Cluster, token string) (cl *client.Client, toN1 func()) {
	var switched atomic.Bool
	c.cfg.ConfigureClient = func(_ string, cfg *client.Config) {
		dial := cfg.Dial
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			if switched.Load() {
				addr = "n1:7400"
			}
			return dial(ctx, addr)
		}
		restrictedPath{backends: []string{"n4:7400"}, blackHole: true}.apply(cfg)
	}
	defer func() { c.cfg.ConfigureClient = nil }()
	return c.Connect("outside", client.Config{Token: token}), func() { switched.Store(true) }
}

// A client leaves a load balancer's backend that still responds, but cannot reach the rest of the cluster.
func TestRelayLeavesUselessBackend(t *testing.T) {
	for name, isolate := range map[string]func(*testing.T, *Cluster){
		"partitioned": func(_ *testing.T, c *Cluster) { c.Net.Partition([]string{"n4"}, []string{"n1", "n2", "n3"}) },
		"removed": func(t *testing.T, c *Cluster) {
			_, err := c.Connect("admin", client.Config{}).Admin().SetNodeState(t.Context(), client.NodeDecommissioned, false, "n4")
			noError(t, err)
			time.Sleep(10 * time.Second)
			c.Net.ResetConns("n4", "outside")
			time.Sleep(20 * time.Second) // the client reconnects to n4
		},
	} {
		t.Run(name, func(t *testing.T) {
			withRelayCluster(t, Config{Nodes: 4}, func(t *testing.T, c *Cluster) {
				cl, toN1 := connectThroughSwitch(c, "")
				putEverywhere(t, cl, 5*time.Second)

				isolate(t, c)
				toN1()
				putEverywhere(t, cl, 20*time.Second)
			})
		})
	}
}

// The search for a better backend must not cut the relay to the only survivor.
func TestRelayedRecovery(t *testing.T) {
	withRelayCluster(t, Config{}, func(t *testing.T, c *Cluster) {
		c.Crash("n2")
		c.Crash("n3")
		c.Net.SetLatency("outside", "n1", 70*time.Millisecond)
		c.Net.SetLatency("n1", "outside", 70*time.Millisecond)
		time.Sleep(quietTime)

		cl := restrictedPath{}.connect(c, "")
		for range 10 {
			_, err := cl.Admin().PlanRecovery(t.Context())
			noError(t, err)
		}
	})
}

// A removed node does not know newer tokens. It must not declare them invalid, and a new client must move on from it.
func TestRelayPastRemovedNodeWithNewToken(t *testing.T) {
	cfg := Config{Nodes: 4, ClusterKeyFile: filepath.Join(t.TempDir(), "cluster.key")}
	noError(t, os.WriteFile(cfg.ClusterKeyFile, []byte(strings.Repeat("7", 64)), 0o600))
	withRelayCluster(t, cfg, func(t *testing.T, c *Cluster) {
		ctx := t.Context()
		admin := c.EnableAccessControl(ctx).Admin()
		_, err := admin.SetNodeState(ctx, client.NodeDecommissioned, false, "n4")
		noError(t, err)
		time.Sleep(10 * time.Second)
		user, err := admin.UpdateUser(ctx, client.UserChange{Name: "alice", Create: true, AddRoles: []string{"admin"}, Token: &client.NewToken{}})
		noError(t, err)

		cl, toN1 := connectThroughSwitch(c, user.Token)
		time.AfterFunc(time.Second, toN1)
		putEverywhere(t, cl, 10*time.Second)
	})
}

// A relayed client has its own permissions and address, and a relay needs valid credentials for as long as it lasts.
func TestRelayIdentity(t *testing.T) {
	dir := t.TempDir()
	cfg := Config{ClusterKeyFile: filepath.Join(dir, "cluster.key"), ConfigureNode: func(cfg *server.Config) {
		cfg.AuditLog = filepath.Join(dir, cfg.Name)
		cfg.AuditLevel = "write"
	}}
	if err := os.WriteFile(cfg.ClusterKeyFile, []byte(strings.Repeat("7", 64)), 0o600); err != nil {
		t.Fatal(err)
	}
	withRelayCluster(t, cfg, func(t *testing.T, c *Cluster) {
		ctx := t.Context()
		admin := c.EnableAccessControl(ctx).Admin()
		user, err := admin.UpdateUser(ctx, client.UserChange{Name: "alice", Create: true, AddRoles: []string{"admin"}, Token: &client.NewToken{}})
		if err != nil {
			t.Fatal(err)
		}
		cl := restrictedPath{}.connect(c, user.Token)
		putEverywhere(t, cl, time.Second)

		if _, err := admin.UpdateUser(ctx, client.UserChange{Name: "alice", RemoveRoles: []string{"admin"}}); err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Put(ctx, "k", nil); !errors.Is(err, client.ErrDenied) {
			t.Errorf("put without a role: got %v, want ErrDenied", err)
		}

		if _, err := admin.DeleteUser(ctx, "alice"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if bytes := relayMemory(c); bytes != 0 {
			t.Errorf("the relays of a deleted user still use %v bytes", bytes)
		}
		if _, err := cl.Put(ctx, "k", nil); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("put of a deleted user: got %v, want ErrUnauthenticated", err)
		}

		anonymous, err := grpc.NewClient("passthrough:///n1:7400",
			grpc.WithContextDialer(c.Net.Host("outside").Dial), grpc.WithTransportCredentials(credentials.NewTLS(c.ClientTLS())))
		if err != nil {
			t.Fatal(err)
		}
		defer anonymous.Close()
		if err := requestRelay(t, anonymous, &relaypb.Chunk{Node: "n2", Tls: true}); status.Code(err) != codes.Unauthenticated {
			t.Errorf("relay without credentials: got %v, want Unauthenticated", err)
		}
	})

	for _, node := range []string{"n1", "n2", "n3"} {
		log, _ := os.ReadFile(filepath.Join(dir, node))
		if !slices.ContainsFunc(strings.Split(string(log), "\n"), func(line string) bool {
			return strings.Contains(line, `"put"`) && strings.Contains(line, "alice") && strings.Contains(line, `"outside`)
		}) {
			t.Errorf("%s has audited no put with the client's user and address:\n%s", node, log)
		}
	}
}

// A node relays only to members of its own cluster, and only within its memory budget.
func TestRelayLimits(t *testing.T) {
	withRelayCluster(t, Config{MaxMemory: 256 << 20}, func(t *testing.T, c *Cluster) {
		for _, target := range []*relaypb.Chunk{{}, {Node: "n4"}, {Node: "n2:7400"}, {Node: "n2", Cluster: 1}} {
			if err := requestRelay(t, c.Conn("n1"), target); err == nil {
				t.Errorf("got a relay to %v, want an error", target)
			}
		}

		var err error
		for i := 0; err == nil && i < 1000; i++ {
			err = requestRelay(t, c.Conn("n1"), &relaypb.Chunk{Node: "n2"})
		}
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("too many relays: got %v, want ResourceExhausted", err)
		}
		putEverywhere(t, restrictedPath{}.connect(c, ""), time.Second)
	})
}

// With relays turned off, the error names the setting.
func TestRelayDisabled(t *testing.T) {
	withRelayCluster(t, Config{ConfigureNode: func(cfg *server.Config) { cfg.NoRelay = true }}, func(t *testing.T, c *Cluster) {
		if _, err := (restrictedPath{}).connect(c, "").Put(t.Context(), "k", nil); !strings.Contains(fmt.Sprint(err), "--no-relay") {
			t.Errorf("got %v, want an error that names --no-relay", err)
		}
	})
}

// A client uses a relay only while it has no direct path.
func TestRelayIsSecondChoice(t *testing.T) {
	withRelayCluster(t, Config{}, func(t *testing.T, c *Cluster) {
		cl := c.Connect("app", client.Config{})
		putEverywhere(t, cl, 200*time.Millisecond)
		if bytes := relayMemory(c); bytes != 0 {
			t.Errorf("relays use %v bytes, want none", bytes)
		}

		c.Net.Partition([]string{"app"}, []string{"n2"})
		putEverywhere(t, cl, 15*time.Second)
		if relayMemory(c) == 0 {
			t.Error("no relay is charged to the memory budget")
		}

		c.Net.Heal()
		time.Sleep(20 * time.Second)
		putEverywhere(t, cl, 200*time.Millisecond)
		if bytes := relayMemory(c); bytes != 0 {
			t.Errorf("relays use %v bytes after the partition, want none", bytes)
		}
	})
}

// A client never adopts another cluster at an advertised address, not even when its own is gone.
func TestRelayPastOtherCluster(t *testing.T) {
	withRelayCluster(t, Config{Nodes: 1}, func(t *testing.T, c *Cluster) {
		local := Start(t, Config{Nodes: 1})
		defer local.Close()
		local.WaitReady(time.Minute, "n1")
		cl := restrictedPath{elsewhere: local.Net.Host("outside").Dial}.connect(c, "")
		putEverywhere(t, cl, time.Second)

		c.Crash("n1")
		for range 3 {
			if _, err := cl.Put(t.Context(), "k", nil); !errors.Is(err, client.ErrUnavailable) {
				t.Errorf("got %v, want ErrUnavailable", err)
			}
		}
		c.StartNode("n1")
		putEverywhere(t, cl, 10*time.Second)
	})
}

// TestLeavingRelayInterruptsNoCall: a call that cannot be retried survives the client's return to the direct path.
func TestLeavingRelayInterruptsNoCall(t *testing.T) {
	config := Config{Shards: 1, Latency: 50 * time.Millisecond, ClusterKeyFile: gatewayClusterKey(t)}
	withSettledCluster(t, config, func(t *testing.T, c *Cluster, _ *client.Client, _ *client.Map) {
		c.Token = c.enableAuthentication(t.Context())
		var reachable, dialedDirectly atomic.Bool
		c.cfg.ConfigureClient = func(_ string, cfg *client.Config) {
			dial := cfg.Dial
			restrictedPath{backends: cfg.Endpoints, elsewhere: func(ctx context.Context, addr string) (net.Conn, error) {
				if !reachable.Load() {
					return nil, syscall.ECONNREFUSED
				}
				dialedDirectly.Store(true)
				return dial(ctx, addr)
			}}.apply(cfg)
		}
		admin := c.Connect("outside", client.Config{}).Admin()

		for i, end := 0, time.Now().Add(time.Minute); time.Now().Before(end); i++ {
			user := client.UserChange{Name: fmt.Sprint("user", i), Create: true, Token: new(client.NewToken)}
			if _, err := admin.UpdateUser(t.Context(), user); err != nil {
				t.Fatalf("a call was interrupted: %v", err)
			}
			reachable.Store(true)
		}
		if !dialedDirectly.Load() {
			t.Error("got no direct connection, want the client to leave its relay")
		}
	})
}
