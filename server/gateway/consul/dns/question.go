package dns

import (
	"encoding/hex"
	"net/netip"
	"slices"
	"strings"
)

// The zones of this server: consulZone for services and catalog nodes, and the others for reverse lookups.
const (
	consulZone = "consul"
	ipv4Zone   = "in-addr.arpa"
	ipv6Zone   = "ip6.arpa"
)

// question is a parsed query name. At most one of service, nodeName, addr and reverseAddr is set. If none is, the name
// exists, but has no records of its own.
type question struct {
	zone        string     // empty if the name is outside this server's zones
	isZoneApex  bool       // the name is the zone itself
	service     string     // service to look up
	tag         string     // optional filter for service
	nodeName    string     // catalog node to look up
	addr        netip.Addr // address encoded in the name, as in 0a000007.addr.dc1.consul
	reverseAddr netip.Addr // address of a reverse lookup
}

// parseName parses a query name. known is false if the zone cannot have such a name. The names in the zone
// consul are
//
//	[TAG.]SERVICE.service     TAG may have dots
//	_SERVICE._TAG[.service]   as in RFC 2782; tcp is not a tag
//	NODE.node                 NODE may have dots
//	ADDRESS.addr              in hexadecimal digits
//
// followed by .consul, .DATACENTER.consul or .DATACENTER.dc.consul.
func (s *Server) parseName(name string) (q question, known bool) {
	name = strings.ToLower(strings.TrimSuffix(name, "."))

	for _, zone := range []string{consulZone, ipv4Zone, ipv6Zone} {
		rest, ok := strings.CutSuffix(name, zone)
		if !ok {
			continue
		}
		if rest == "" {
			return question{zone: zone, isZoneApex: true}, true
		}
		if !strings.HasSuffix(rest, ".") {
			continue // myconsul is another domain
		}

		labels := strings.Split(rest[:len(rest)-1], ".")
		if zone == consulZone {
			q, known = s.parseLabels(labels)
		} else {
			q, known = parseReverse(labels, zone)
		}
		q.zone = zone
		return q, known
	}
	return question{}, false
}

func (s *Server) parseLabels(labels []string) (q question, known bool) {
	labels = s.cutDatacenter(labels)
	last := len(labels) - 1
	if last < 0 {
		return q, true
	}

	kind, names := labels[last], labels[:last]
	if strings.HasPrefix(kind, "_") { // the RFC 2782 form, without .service
		kind = "service"
		names = labels
	}

	switch n := len(names); kind {
	case "service":
		return parseServiceLabels(names)

	case "node":
		q.nodeName = strings.Join(names, ".")
		return q, true

	case "addr":
		if n == 0 {
			return q, true
		}
		raw, err := hex.DecodeString(names[0])
		q.addr, known = netip.AddrFromSlice(raw)
		return q, known && err == nil && n == 1
	}
	return q, false
}

// parseServiceLabels parses the labels before ".service". Both v2.web and _web._v2 name the service web with the tag v2.
func parseServiceLabels(names []string) (q question, known bool) {
	n := len(names)
	if n == 0 {
		return q, true
	}

	if n == 2 && strings.HasPrefix(names[0], "_") && strings.HasPrefix(names[1], "_") {
		q.service = names[0][1:]
		if names[1] != "_tcp" {
			q.tag = names[1][1:]
		}
		return q, q.service != ""
	}

	q.service = names[n-1]
	q.tag = strings.Join(names[:n-1], ".")
	return q, true
}

// cutDatacenter strips the trailing datacenter labels if they name this server's datacenter.
func (s *Server) cutDatacenter(labels []string) []string {
	datacenter := strings.ToLower(s.datacenter)
	last := len(labels) - 1
	switch {
	case last > 0 && labels[last] == "dc" && labels[last-1] == datacenter:
		return labels[:last-1]
	case labels[last] == datacenter, last == 0 && labels[last] == "dc":
		return labels[:last]
	}
	return labels
}

// parseReverse parses a name such as 7.0.0.10.in-addr.arpa, the reverse lookup of 10.0.0.7. A shorter name, such as
// 10.in-addr.arpa, exists too, because the names of addresses lie below it.
func parseReverse(labels []string, zone string) (q question, known bool) {
	addrLabels := 4
	if zone == ipv6Zone {
		addrLabels = 32 // one for each hexadecimal digit
	}
	if len(labels) != addrLabels {
		return q, len(labels) < addrLabels
	}

	slices.Reverse(labels)
	if zone == ipv6Zone {
		raw, err := hex.DecodeString(strings.Join(labels, ""))
		q.reverseAddr, known = netip.AddrFromSlice(raw)
		return q, known && err == nil
	}
	addr, err := netip.ParseAddr(strings.Join(labels, "."))
	return question{reverseAddr: addr}, err == nil && addr.Is4()
}
