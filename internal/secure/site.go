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

// Site holds the host names of an HTTP port, and protects the port against cross-site requests. Any web page can make a
// browser send requests to every port that the browser can reach, including those on loopback.
type Site struct {
	// OwnHosts are names of the port, in addition to its address and the names of its host.
	OwnHosts []string
	// AllowedHosts are additional names, such as a proxy's. Pages from these hosts may also send requests to the port.
	// AllowedHostsSetting names the setting that configures them, if any, for use in error messages.
	AllowedHosts        []string
	AllowedHostsSetting string
}

// BlockCrossOrigin accepts only requests from non-browser clients and from pages served by this port. It relies on the
// origin headers that browsers send.
func (s Site) BlockCrossOrigin(next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	protection.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		advice := s.advice(": if the node is behind a proxy, allow the origin's host name")
		text := fmt.Sprintf("cross-origin request rejected: origin %q does not match host %q%s",
			r.Header.Get("Origin"), r.Host, advice)
		http.Error(w, text, http.StatusForbidden)
	}))
	guarded := protection.Handler(next)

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

// RequireLocalHost rejects requests whose Host header is not a name of this host. It is for ports on loopback, and addr
// is their address. It prevents DNS rebinding: a web page that points its own host name to this address could otherwise read
// the responses.
func (s Site) RequireLocalHost(next http.Handler, addr net.Addr) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host := hostOf(r)
		allowed := isThisMachine(host) || hasHost(s.OwnHosts, host) || hasHost(s.AllowedHosts, host)
		if !allowed {
			advice := s.advice(", or allow the name")
			text := fmt.Sprintf("host %q is not allowed on this loopback port: connect to %s%s", r.Host, addr, advice)
			http.Error(w, text, http.StatusMisdirectedRequest)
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
	// Unlike net.SplitHostPort, Hostname accepts a missing port.
	u := url.URL{Host: r.Host}
	return strings.ToLower(strings.TrimSuffix(u.Hostname(), "."))
}

func hasHost(hosts []string, host string) bool {
	return slices.ContainsFunc(hosts, func(h string) bool { return strings.EqualFold(h, host) })
}

// isThisMachine reports whether host is an IP address or a local name, which a third party cannot rebind through DNS.
func isThisMachine(host string) bool {
	isLocalhost := host == "localhost" || strings.HasSuffix(host, ".localhost")
	if host == "" || isLocalhost || net.ParseIP(host) != nil {
		return true
	}
	if strings.HasPrefix(host, "host.") && strings.HasSuffix(host, ".internal") {
		// Containers reach their host as host.docker.internal, host.containers.internal and the like.
		return true
	}

	hostname, err := os.Hostname()
	if err != nil {
		return false
	}
	short, _, _ := strings.Cut(hostname, ".")
	return strings.EqualFold(host, hostname) || strings.EqualFold(host, short)
}
