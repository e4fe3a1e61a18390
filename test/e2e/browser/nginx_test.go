//go:build browser

package browser

import (
	"flag"
	"net/url"
	"strings"

	"github.com/kvd-io/kvd/test/harness/nginx"
)

var behindNginx = flag.Bool("nginx", false, "open all pages over TLS, through the manual's nginx configuration")

// reachableAt returns where the browser finds an address. With -nginx, each server gets its own proxy on first use.
func (c *chromium) reachableAt(address string) string {
	c.t.Helper()
	base, _, _ := strings.Cut(address, "#") // tests type fragments that are not valid in a URL
	u, err := url.Parse(base)
	noError(c.t, err)
	if !*behindNginx || u.Host == "" {
		return address
	}

	origin := u.Scheme + "://" + u.Host
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.proxies[origin] == "" {
		proxy, _ := nginx.StartFromManual(c.t, origin)
		c.proxies[origin] = proxy
		c.proxies[proxy] = proxy // for addresses that a test has read from a page
	}
	return c.proxies[origin] + strings.TrimPrefix(address, origin)
}
