package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/timing"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/gateway/consul"
	"github.com/kvd-io/kvd/server/gateway/zookeeper"
	"github.com/kvd-io/kvd/shard"
)

// portsPerNode is the port offset between consecutive nodes.
const portsPerNode = 10

// gatewayPort is the port on which kvd dev serves the etcd, Consul or ZooKeeper API. If the default port is in use, kvd
// dev starts without that API.
type gatewayPort struct {
	api       string // etcd, consul or zookeeper, for the name of the flag
	port      int    // port of the first node, or 0 if the API is disabled
	setByUser bool   // the user gave the port, so kvd dev fails if it is in use
}

const (
	// The standard etcd, Consul and ZooKeeper client ports.
	defaultEtcdPort      = 2379
	defaultConsulPort    = consul.DefaultPort
	defaultZooKeeperPort = zookeeper.DefaultPort
)

// devElectionTimeout is short so that a new development cluster is available immediately. Messages on a single host are
// neither lost nor delayed.
const devElectionTimeout = 150 * time.Millisecond

// devFlags holds the flags of kvd dev.
type devFlags struct {
	dataDir                 string
	nodes                   int
	shards                  int
	port                    int
	etcd, consul, zookeeper gatewayPort
	allowedHosts            []string
	logLevel                string
	logFormat               string
}

func newDev(logs *logWriter) *cobra.Command {
	d := devFlags{
		etcd:      gatewayPort{api: "etcd"},
		consul:    gatewayPort{api: "consul"},
		zookeeper: gatewayPort{api: "zookeeper"},
	}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local development cluster in a single process",
		Long: "Run a cluster of one or three nodes in a single process, for development. The nodes listen on 127.0.0.1 and persist " +
			"their data in the data directory.",
		Args: usageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			for _, p := range d.gatewayPorts() {
				p.setByUser = cmd.Flags().Changed(p.flagName())
			}
			configs, err := d.newConfigs(logs)
			if err != nil {
				return &usageError{err}
			}

			setFlags := map[string]string{}
			cmd.Flags().Visit(func(f *pflag.Flag) { setFlags[f.Name] = f.Value.String() })
			for i := range configs {
				configs[i].Settings = setFlags
			}

			err = serve(cmd.Context(), configs, func(nodes []*server.Node) {
				d.printGreeting(cmd.OutOrStdout(), configs, nodes[0].Map().GetFeatureLevel())
			})
			var portErr *server.PortError
			if errors.As(err, &portErr) {
				return d.explainPortError(portErr)
			}
			return err
		},
	}

	flags := cmd.Flags()
	flags.SortFlags = false
	flags.StringVar(&d.dataDir, "data-dir", "./kvd-data", "data directory")
	flags.IntVar(&d.nodes, "nodes", 1, "number of nodes, 1 or 3")
	flags.IntVar(&d.shards, "shards", 0, fmt.Sprintf("number of shards in a new cluster (default %d)", server.DefaultShards))
	flags.IntVar(&d.port, "port", 7400,
		"client port of the first node; the next two ports are for peers and HTTP, and ports are offset by 10 for each additional node")
	flags.IntVar(&d.etcd.port, d.etcd.flagName(), defaultEtcdPort,
		"etcd port of the first node, or 0 to disable; incremented by 10 for each additional node; the default port is skipped if it is in use")
	flags.IntVar(&d.consul.port, d.consul.flagName(), defaultConsulPort, "Consul port of the first node; see --etcd-port")
	flags.IntVar(&d.zookeeper.port, d.zookeeper.flagName(), defaultZooKeeperPort, "ZooKeeper port of the first node; see --etcd-port")
	flags.StringSliceVar(&d.allowedHosts, "allowed-hosts", nil,
		"additional host names to accept on the HTTP, etcd and Consul ports, such as kvd.example.com")
	flags.StringVar(&d.logLevel, "log-level", "error", "log level: debug, info, warn or error")
	flags.StringVar(&d.logFormat, "log-format", logFormatText, logFormatUsage)
	return cmd
}

// explainPortError rewords an error that names a setting of kvd start, so that it names the flag of kvd dev instead.
func (d *devFlags) explainPortError(portErr *server.PortError) error {
	flag := "--port"
	api, ok := strings.CutPrefix(portErr.Field, "listen-")
	isGateway := api == d.etcd.api || api == d.consul.api || api == d.zookeeper.api
	if ok && isGateway {
		flag = "--" + api + "-port"
	}
	return fmt.Errorf("cannot listen on %s (%w): is kvd already running? Stop it, or choose other ports with %s",
		portErr.Addr, portErr.Err, flag)
}

// newConfigs returns the configuration of each node.
func (d *devFlags) newConfigs(logs *logWriter) ([]server.Config, error) {
	if d.dataDir == "" {
		return nil, errors.New("--data-dir is empty: specify a directory")
	}
	if d.nodes != 1 && d.nodes != 3 {
		return nil, fmt.Errorf("--nodes: must be 1 or 3, not %d; for other cluster sizes, see 'kvd start --help'", d.nodes)
	}

	lastNodeOffset := (d.nodes - 1) * portsPerNode
	lastHTTPPort := d.port + lastNodeOffset + 2
	if d.port < 1 || lastHTTPPort > 65535 {
		return nil, fmt.Errorf("--port: invalid port range %d to %d", d.port, lastHTTPPort)
	}
	for _, p := range d.gatewayPorts() {
		last := p.port + lastNodeOffset
		if p.port < 0 || last > 65535 {
			return nil, fmt.Errorf("--%s: invalid port range %d to %d", p.flagName(), p.port, last)
		}
	}

	var level slog.Level
	if err := level.UnmarshalText([]byte(d.logLevel)); err != nil {
		return nil, fmt.Errorf("--log-level: %q is not debug, info, warn or error", d.logLevel)
	}
	if err := checkLogFormat(d.logFormat); err != nil {
		return nil, fmt.Errorf("--log-format: %w", err)
	}
	logger := logs.newLogger(d.logFormat, level)

	cluster := map[string]string{}
	configs := make([]server.Config, d.nodes)
	for i := range configs {
		name := "n" + strconv.Itoa(i+1)
		port := d.port + i*portsPerNode
		cluster[name] = loopbackAddr(port + 1)
		dir := filepath.Join(d.clusterDir(), name)
		configs[i] = server.Config{
			Name:            name,
			DataDir:         dir,
			AdminSocket:     filepath.Join(dir, adminSocketName),
			Shards:          d.shards,
			ListenClient:    loopbackAddr(port),
			ListenPeer:      loopbackAddr(port + 1),
			ListenHTTP:      loopbackAddr(port + 2),
			InitialCluster:  cluster,
			Timing:          shard.Timing(timing.ForElectionTimeout(devElectionTimeout)),
			ListenEtcd:      d.etcd.addr(i),
			ListenConsul:    d.consul.addr(i),
			ListenZooKeeper: d.zookeeper.addr(i),
			AllowedHosts:    d.allowedHosts,
			Logger:          logger,
			Version:         server.Version,
			Registry:        logs.registry(),
		}
	}

	for _, c := range configs {
		if err := c.Validate(); err != nil {
			return nil, err
		}
	}
	return configs, nil
}

// clusterDir returns the directory of the cluster. Clusters with different numbers of nodes have different directories.
func (d *devFlags) clusterDir() string {
	return filepath.Join(d.dataDir, "dev-"+strconv.Itoa(d.nodes))
}

func (d *devFlags) gatewayPorts() []*gatewayPort {
	return []*gatewayPort{&d.etcd, &d.consul, &d.zookeeper}
}

func (p *gatewayPort) flagName() string { return p.api + "-port" }

// addr returns the address of node i, or an empty string if it has no such port. A default port that is in use, for example
// by a real etcd, is skipped.
func (p *gatewayPort) addr(i int) string {
	if p.port == 0 {
		return ""
	}
	addr := loopbackAddr(p.port + i*portsPerNode)
	if p.setByUser {
		return addr
	}

	l, err := new(net.ListenConfig).Listen(context.Background(), "tcp", addr)
	if err != nil {
		return ""
	}
	l.Close()
	return addr
}

func (p *gatewayPort) printInUse(w io.Writer, apiName string) {
	fmt.Fprintf(w, "the %s API is disabled because port %d is in use: choose another port with --%s\n",
		apiName, p.port, p.flagName())
}

func loopbackAddr(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// printGreeting prints the addresses of the cluster, and commands to try.
func (d *devFlags) printGreeting(w io.Writer, configs []server.Config, featureLevel uint32) {
	endpoints := make([]string, len(configs))
	for i, c := range configs {
		endpoints[i] = c.ListenClient
		gateways := ""
		if c.ListenEtcd != "" {
			gateways = "  etcd " + c.ListenEtcd
		}
		if c.ListenConsul != "" {
			gateways += "  Consul " + c.ListenConsul
		}
		if c.ListenZooKeeper != "" {
			gateways += "  ZooKeeper " + c.ListenZooKeeper
		}
		fmt.Fprintf(w, "node %s  clients %s%s  http://%s/metrics\n", c.Name, c.ListenClient, gateways, c.ListenHTTP)
	}
	fmt.Fprintf(w, "dashboard: http://%s/ui/\n", configs[0].ListenHTTP)

	if d.etcd.port != 0 && configs[0].ListenEtcd == "" {
		d.etcd.printInUse(w, "etcd")
	}
	if d.consul.port != 0 && configs[0].ListenConsul == "" {
		d.consul.printInUse(w, "Consul")
	}
	if d.zookeeper.port != 0 && configs[0].ListenZooKeeper == "" {
		d.zookeeper.printInUse(w, "ZooKeeper")
	}

	kvctl := siblingCommand("kvctl")
	flag := ""
	if list := strings.Join(endpoints, ","); list != server.DefaultListenClient {
		flag = " --endpoints " + list
	}

	var rejectedAPIs []string
	if configs[0].ListenConsul != "" && featureLevel < level.Consul {
		rejectedAPIs = append(rejectedAPIs, "Consul")
	}
	if configs[0].ListenZooKeeper != "" && featureLevel < level.ZooKeeper {
		rejectedAPIs = append(rejectedAPIs, "ZooKeeper")
	}
	if len(rejectedAPIs) > 0 {
		fmt.Fprintf(w, "%s clients are rejected until you run '%s%s upgrade finish', because the data is from an earlier release\n",
			strings.Join(rejectedAPIs, " and "), kvctl, flag)
	}

	fmt.Fprintf(w, "data in %s; stop with Ctrl-C. Try:\n\n", d.clusterDir())
	fmt.Fprintf(w, "  %s%s put hello world\n  %s%s get hello\n\n", kvctl, flag, kvctl, flag)
}

// siblingCommand returns the command that runs the named binary from the same directory as this one.
func siblingCommand(name string) string {
	dir := filepath.Dir(os.Args[0])
	if dir == "." && !strings.HasPrefix(os.Args[0], ".") {
		return name // found in PATH, like this binary
	}
	if path := filepath.Join(dir, name); filepath.IsAbs(path) {
		return path
	}
	return "." + string(filepath.Separator) + filepath.Join(dir, name)
}
