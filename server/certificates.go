package server

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
	"github.com/kvd-io/kvd/internal/shell"
)

// openCertificates returns the certificates of a node, or nil if it has none and its ports have no TLS. The error is a
// *ConfigError.
func openCertificates(cfg Config) (*secure.Source, error) {
	for _, host := range cfg.CertificateHosts {
		if err := ca.CheckHost(host); err != nil {
			return nil, configErrorf("certificate-hosts", "%v", err)
		}
	}

	read := secure.DirReader(cfg.TLSDir)
	field := "tls-dir"
	switch {
	case len(cfg.CertificateHosts) > 0 && cfg.ClusterKeyFile == "":
		return nil, configErrorf("certificate-hosts",
			"requires --cluster-key-file: otherwise, pass the hosts to 'kvctl cert create-node'")
	case cfg.TLSDir == "" && cfg.ClusterKeyFile == "":
		return nil, nil
	case cfg.TLSDir == "":
		read = ca.ClusterKeyIssuer(cfg.ClusterKeyFile, cfg.Name, cfg.certificateHosts())
		field = "cluster-key-file"
	}

	source, err := secure.Open(secure.Config{
		Read:      read,
		Node:      cfg.Name,
		WallClock: cfg.WallClock,
		Logger:    cfg.Logger,
	})
	if err == nil {
		return source, nil
	}

	missing, ok := errors.AsType[*fs.PathError](err)
	if !ok || !errors.Is(err, fs.ErrNotExist) {
		return nil, configErrorf(field, "%v", err)
	}
	hint := "create one with 'kvctl cert create-key FILE' and copy it to every node"
	if cfg.TLSDir != "" {
		args := append([]string{cfg.Name}, cfg.hosts()...)
		command := shell.Command("kvctl cert create-node", args...)
		hint = fmt.Sprintf("run `%s` to create this node's certificate directory", command)
	}
	return nil, configErrorf(field, "%s does not exist: %s", missing.Path, hint)
}

// hosts returns the names and addresses at which clients and nodes reach this node. In Kubernetes, these include the name of
// the service.
func (c Config) hosts() []string {
	var hosts []string
	add := func(host string) {
		if host != "" && !slices.Contains(hosts, host) {
			hosts = append(hosts, host)
		}
	}

	advertised := []string{c.AdvertiseClient, c.AdvertisePeer, c.AdvertiseHTTP}
	for _, a := range parseAddrs(etcdAPI, c.AdvertiseEtcd) {
		advertised = append(advertised, a.addr)
	}
	for _, addr := range advertised {
		host, _, err := net.SplitHostPort(addr)
		host, _, _ = strings.Cut(host, "%") // strip the IPv6 zone
		if err == nil {
			add(host)
			add(kubernetesServiceName(c.Name, host))
		}
	}
	return hosts
}

// maxInterfaces bounds the addresses of network interfaces in a certificate, because some hosts have thousands.
const maxInterfaces = 32

// certificateHosts returns the names and addresses for a certificate that the node issues itself. Clients may use
// addresses other than the advertised ones, for example a tunnel's or a pod's.
func (c Config) certificateHosts() []string {
	hosts := append(c.hosts(), c.CertificateHosts...)
	for _, host := range c.hosts() {
		hosts = append(hosts, kubernetesAliases(host)...)
	}

	listenAddrs := []string{c.ListenClient, c.ListenHTTP}
	for _, l := range c.gatewayAddrs() {
		listenAddrs = append(listenAddrs, l.addr)
	}
	for _, addr := range listenAddrs {
		host, _, _ := net.SplitHostPort(addr) // Validate has checked it
		if !isAnyHost(host) {
			hosts = append(hosts, strings.Split(host, "%")[0])
			continue
		}

		interfaceAddrs, err := net.InterfaceAddrs()
		if err != nil {
			c.Logger.Warn("the certificate lacks this host's IP addresses: allow AF_NETLINK sockets, or set --certificate-hosts",
				"error", err)
		}
		for _, a := range interfaceAddrs[:min(len(interfaceAddrs), maxInterfaces)] {
			if ip, ok := a.(*net.IPNet); ok {
				hosts = append(hosts, ip.IP.String())
			}
		}
	}

	hosts = append(hosts, "localhost", "127.0.0.1", "::1")
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// kubernetesAliases returns the names under which a pod's DNS search list resolves NAME.NAMESPACE.svc[.DOMAIN].
func kubernetesAliases(host string) []string {
	labels := strings.Split(host, ".")
	// NAME is POD.SERVICE or SERVICE, so "svc" is at index 3 or 2.
	for i := min(3, len(labels)-1); i >= 2; i-- {
		if labels[i] == "svc" {
			qualified := strings.Join(labels[:i], ".")
			return []string{strings.Join(labels[:i-1], "."), qualified, qualified + ".svc", qualified + ".svc.cluster.local"}
		}
	}
	return nil
}

// kubernetesServiceName returns the name of the service that all nodes share, if host is the name of a pod:
// POD.SERVICE.NAMESPACE.svc. Otherwise it returns "".
func kubernetesServiceName(node, host string) string {
	service, isOurs := strings.CutPrefix(host, node+".")
	labels := strings.Split(service, ".")
	isService := len(labels) >= 3 && labels[2] == "svc"
	if !isOurs || !isService {
		return ""
	}
	return service
}

// newClientListener returns the listener for gRPC, and its credentials, which are nil without certificates.
func (n *Node) newClientListener() (net.Listener, credentials.TransportCredentials) {
	return n.newGRPCListener(n.ports.client, &n.plaintextConns, false /* http1 */)
}

// newHTTPListener returns the HTTP listener. It always accepts plaintext, for Kubernetes probes.
func (n *Node) newHTTPListener() net.Listener {
	if n.certificates == nil {
		return n.ports.http
	}
	port := secure.Port{
		TLS:             n.certificates.ConfigFromClients(secure.ProtoHTTP1),
		AllowsPlaintext: func() bool { return true },
	}
	return secure.Listen(n.ports.http, port, n.log)
}

func (n *Node) closeCertificates() {
	if n.certificates != nil {
		n.certificates.Close()
	}
}

// Reload reloads the certificates and reopens the audit log, as SIGHUP does. If the new files are unusable, the node
// keeps the previous ones, logs the error and returns it.
func (n *Node) Reload() error {
	err := n.auditLog.Load().Reopen()
	if n.certificates != nil {
		err = errors.Join(err, n.certificates.Reload())
	}
	if err != nil {
		n.log.Error("reload failed; keeping the previous configuration", "node", n.cfg.Name, "error", err)
		return fmt.Errorf("reload node %s: %w", n.cfg.Name, err)
	}
	n.log.Info("reload complete", "node", n.cfg.Name)
	return nil
}

// registerCertificateMetrics registers the metrics of the certificates, if there are any.
func (n *Node) registerCertificateMetrics() error {
	if n.certificates == nil {
		return nil
	}

	expires := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_certificate_expires_seconds",
		Help: "Time until the node's certificate expires.",
	}, func() float64 {
		return n.certificates.Expires().Sub(n.cfg.WallClock()).Seconds()
	})
	warning := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_certificate_warning",
		Help: "1 if the node's certificates need attention: they expire soon, or their replacements cannot be used.",
	}, func() float64 {
		if n.certificates.Warning() != nil {
			return 1
		}
		return 0
	})
	return errors.Join(n.cfg.Registry.Register(expires), n.cfg.Registry.Register(warning))
}

// certificateWarning returns what an operator should do about the certificates, or nil.
func (n *Node) certificateWarning() error {
	if n.certificates == nil {
		return nil
	}
	return errors.Join(n.certificates.Warning(), n.clusterKeyWarning())
}

// clusterKeyWarning returns a warning if the cluster key is world-accessible. Group access is allowed, because that is how
// Kubernetes shares a secret with a non-root process.
func (n *Node) clusterKeyWarning() error {
	name := n.cfg.ClusterKeyFile
	if name == "" {
		return nil
	}
	const others = 0o007
	if info, err := os.Stat(name); err == nil && info.Mode().Perm()&others != 0 {
		return fmt.Errorf("any local user can read %s and use it to impersonate any node or user: %s",
			name, shell.Command("chmod o=", name))
	}
	return nil
}
