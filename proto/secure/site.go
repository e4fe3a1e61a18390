package secure

import (
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
)

// Site has the host names of an HTTP port, and protects the port against foreign web pages: any web page can make its
// visitor's browser send requests to all ports that the browser can reach, including those on loopback.
type Site struct {
	// OwnHosts are names of the port, in addition to its address and the names of its machine.
	OwnHosts []string
	// AllowedHosts are additional names, such as a proxy's. Pages from these hosts may also send requests to the port.
	// AllowedHostsSetting is the name of the setting for them, which errors recommend; empty: there is none.
	AllowedHosts        []string
	AllowedHostsSetting string
}

// BlockCrossOrigin accepts only requests of programs other than browsers, and of pages from this port. Browsers send the
// origin of a request in its header.
func (s Site) BlockCrossOrigin(next http.Handler) http.Handler {
	writes := http.NewCrossOriginProtection()
	writes.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, fmt.Sprintf("cross-origin request rejected: origin %q does not match host %q%s",
			r.Header.Get("Origin"), r.Host, s.advice(": if the node is behind a proxy, allow the origin's host name")), http.StatusForbidden)
	}))
	guarded := writes.Handler(next)

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Header.Get("Sec-Fetch-Site") {
		case "":
			if s.isProxied(r) {
				next.ServeHTTP(w, r)
				return
			}
			guarded.ServeHTTP(w, r)
		case "none", "same-origin":
			guarded.ServeHTTP(w, r)
		default:
			http.Error(w, "cross-site request rejected: open this URL directly in a new tab, or use kvctl", http.StatusForbidden)
		}
	})
}

// isProxied reports whether a request comes from a page of an allowed host, through a proxy that has replaced the Host
// header, as nginx does by default. If the header still has an allowed host, it has to match the page including the port,
// because other ports of that host may serve third-party pages.
func (s Site) isProxied(r *http.Request) bool {
	origin, err := url.Parse(r.Header.Get("Origin"))
	return err == nil && hasHost(s.AllowedHosts, origin.Hostname()) && !hasHost(s.AllowedHosts, hostOf(r))
}

// RequireLocalHost rejects requests whose Host header is not a name of this machine. It is for ports on loopback, and addr
// is their address. It prevents DNS rebinding: a web page that points its own host name to this address could otherwise read
// the responses.
func (s Site) RequireLocalHost(next http.Handler, addr net.Addr) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if host := hostOf(r); !isThisMachine(host) && !hasHost(s.OwnHosts, host) && !hasHost(s.AllowedHosts, host) {
			http.Error(w, fmt.Sprintf("host %q is not allowed on this loopback port: connect to %s%s", r.Host, addr, s.advice(", or allow the name")),
				http.StatusMisdirectedRequest)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// advice returns purpose followed by the setting for allowed names, or an empty string if there is no setting.
func (s Site) advice(purpose string) string {
	if s.AllowedHostsSetting == "" {
		return ""
	}
	return purpose + " with the node's setting " + s.AllowedHostsSetting
}

// hostOf returns the host that a request is for, in lower case and without the port.
func hostOf(r *http.Request) string {
	return strings.ToLower(strings.TrimSuffix((&url.URL{Host: r.Host}).Hostname(), ".")) // Hostname accepts a missing port
}

func hasHost(hosts []string, host string) bool {
	return slices.ContainsFunc(hosts, func(h string) bool { return strings.EqualFold(h, host) })
}

// isThisMachine reports whether host always means this machine. No foreign web page can have these names.
func isThisMachine(host string) bool {
	if host == "" || host == "localhost" || strings.HasSuffix(host, ".localhost") || net.ParseIP(host) != nil {
		return true
	}
	if strings.HasPrefix(host, "host.") && strings.HasSuffix(host, ".internal") {
		return true // containers reach their host as host.docker.internal, host.containers.internal and the like
	}

	hostname, err := os.Hostname()
	short, _, _ := strings.Cut(hostname, ".")
	return err == nil && (strings.EqualFold(host, hostname) || strings.EqualFold(host, short))
}
