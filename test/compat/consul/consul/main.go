// Command consul replaces Consul's program in the tests of Consul's client. It runs a node of kvd.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/shard"
)

func main() {
	if len(os.Args) > 1 && os.Args[1] == "version" {
		fmt.Println(`{"Version":"1.22.0"}`)
		return
	}
	if err := run(os.Args[min(len(os.Args), 2):]); err != nil {
		log.Fatal(err)
	}
}

// config has the fields of a test's configuration for the agent that kvd needs.
type config struct {
	NodeName string            `json:"node_name"`
	NodeID   string            `json:"node_id"`
	NodeMeta map[string]string `json:"node_meta"`
	Bind     string            `json:"bind_addr"`
	Version  string
	DataDir  string `json:"data_dir"`
	Ports    struct{ HTTP int }
}

func run(args []string) error {
	flags := flag.NewFlagSet("agent", flag.ContinueOnError)
	name := flags.String("config-file", "", "")
	if err := flags.Parse(args); err != nil {
		return err
	}

	raw, err := os.ReadFile(*name)
	if err != nil {
		return err
	}
	var cfg config
	if err := json.Unmarshal(raw, &cfg); err != nil {
		return err
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	const anyPort = "127.0.0.1:0"
	node, err := embed.Open(ctx, server.Config{
		Name:         cfg.NodeName,
		DataDir:      filepath.Join(cfg.DataDir, "kvd"),
		ListenClient: anyPort,
		ListenPeer:   anyPort,
		ListenHTTP:   anyPort,
		ListenConsul: anyPort,
		// The node elects itself quickly, as with kvd dev.
		Timing: shard.Timing{
			Silence:     150 * time.Millisecond,
			Heartbeat:   240 * time.Millisecond,
			Election:    240 * time.Millisecond,
			LeaderLease: 120 * time.Millisecond,
			Commit:      45 * time.Millisecond,
		},
	})
	if err != nil {
		return err
	}
	return errors.Join(serve(ctx, node, cfg), node.Close(context.Background()))
}

// serve forwards the agent's port to the node's Consul port until ctx is done.
func serve(ctx context.Context, node *embed.Node, cfg config) error {
	port, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort("127.0.0.1", fmt.Sprint(cfg.Ports.HTTP)))
	if err != nil {
		return err
	}
	defer port.Close()
	if err := registerMachine(ctx, node.Consul(), cfg); err != nil {
		return err
	}

	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: node.ConsulAddr()})
	pages := &http.Server{Handler: serveMeshRoots(proxy), ReadHeaderTimeout: time.Minute}
	context.AfterFunc(ctx, func() { _ = pages.Close() })
	if err := pages.Serve(port); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// registerMachine registers the host of the node with the ID and the metadata in the configuration.
func registerMachine(ctx context.Context, s http.Handler, cfg config) error {
	meta := map[string]string{"consul-network-segment": "", "consul-version": cfg.Version}
	maps.Copy(meta, cfg.NodeMeta)
	body, err := json.Marshal(map[string]any{
		"Node": cfg.NodeName, "ID": cfg.NodeID, "Address": cfg.Bind, "NodeMeta": meta,
		"TaggedAddresses": map[string]string{"lan": cfg.Bind, "lan_ipv4": cfg.Bind, "wan": cfg.Bind, "wan_ipv4": cfg.Bind},
	})
	if err != nil {
		return err
	}
	for ctx.Err() == nil {
		w := httptest.NewRecorder()
		s.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPut, "/v1/catalog/register", bytes.NewReader(body)))
		if w.Code == http.StatusOK {
			return nil
		}
		time.Sleep(10 * time.Millisecond) // until the node has started its cluster
	}
	return ctx.Err()
}

// serveMeshRoots handles each test's first request, which fetches the service mesh's certificates. kvd has no service
// mesh.
func serveMeshRoots(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasSuffix(r.URL.Path, "/v1/agent/connect/ca/roots") {
			next.ServeHTTP(w, r)
			return
		}
		w.Header().Set("X-Consul-Index", "1")
		fmt.Fprint(w, `{"ActiveRootID":"none","TrustDomain":"none","Roots":[{"ID":"none","Active":true}]}`)
	})
}
