package dns

import (
	"context"
	"encoding/hex"
	"errors"
	"net/netip"
	"strings"

	"golang.org/x/net/dns/dnsmessage"
)

// For example, if the service web in the datacenter dc1 has one instance at 10.0.0.7:80, queries for web.service.consul
// return:
//
//	query   answer section                             additional section
//	A       A 10.0.0.7
//	SRV     SRV port 80 at 0a000007.addr.dc1.consul    A 10.0.0.7
//
// The target of an SRV record must be a name, so addTarget encodes the address in one.
//
// An instance's host may itself be a name, such as db.service.consul. The A query then returns a CNAME, followed by the
// addresses of db. toAddressRecords and lookUpAddresses call each other to follow such a chain. resolvedNames breaks
// cycles, and maxLookups bounds its length.

const (
	// maxLookups bounds the follow-up lookups for one reply, which occur when a service's host is the name of another service
	// or catalog node. Clients can resolve the rest themselves.
	maxLookups = 8
	// maxNameServers is the maximum number of NS records in an answer, as in Consul.
	maxNameServers = 3
	// nameServerService is the service whose instances are the nodes of the cluster.
	nameServerService = "consul"
)

// lookup finds the records for a reply.
type lookup struct {
	*Server
	*reply

	ctx           context.Context //nolint:containedctx // ends with the lookup
	name          dnsmessage.Name
	recordType    dnsmessage.Type
	resolvedNames map[string]bool // names whose addresses are in the reply, in lower case
	lookupCount   int             // see maxLookups
	targetFailed  bool            // the addresses of a CNAME or SRV target could not be read
}

// resolve fills in the response code and the records.
func (s *Server) resolve(ctx context.Context, r *reply) {
	query := r.questions[0]
	q, known := s.parseName(query.Name.String())
	if q.zone == "" || query.Class != dnsmessage.ClassINET {
		r.header.RCode = dnsmessage.RCodeRefused
		return
	}

	if !known {
		r.header.RCode = dnsmessage.RCodeNameError
	} else {
		l := &lookup{
			Server:        s,
			reply:         r,
			ctx:           ctx,
			name:          query.Name,
			recordType:    query.Type,
			resolvedNames: map[string]bool{strings.ToLower(query.Name.String()): true},
		}
		r.header.RCode = l.addAnswers(q)
	}

	r.header.Authoritative = r.header.RCode != dnsmessage.RCodeRefused
	if len(r.answers) == 0 && r.header.Authoritative {
		r.authority = []dnsmessage.Resource{soaRecord(q.zone)}
	}
}

// addAnswers adds the records for a question.
func (l *lookup) addAnswers(q question) dnsmessage.RCode {
	if q.isZoneApex {
		if l.wants(dnsmessage.TypeSOA) {
			l.answers = append(l.answers, soaRecord(q.zone))
		}
		if q.zone != consulZone || !l.wants(dnsmessage.TypeNS) {
			return dnsmessage.RCodeSuccess
		}
		q.service = nameServerService
	}
	if q.reverseAddr.IsValid() {
		return l.addPTR(q.reverseAddr)
	}

	hosts, err := l.findHosts(q)
	switch {
	case errors.Is(err, ErrRefused):
		return dnsmessage.RCodeRefused
	case err != nil:
		return dnsmessage.RCodeServerFailure
	case len(hosts) == 0 && strings.HasPrefix(q.service, "_"):
		// _tcp.service exists as an empty non-terminal above _web._tcp.service.
		return dnsmessage.RCodeSuccess
	case len(hosts) == 0 && q.service+q.nodeName != "":
		return dnsmessage.RCodeNameError
	case q.isZoneApex:
		l.addNameServers(hosts)
	case l.recordType == dnsmessage.TypeSRV && q.service != "":
		l.addInstances(hosts)
	default:
		l.answers = l.toAddressRecords(l.name, hosts, l.recordType)
		// Stub resolvers report a CNAME without addresses as "no such host", and do not retry.
		if l.targetFailed && l.recordType != dnsmessage.TypeCNAME {
			l.answers = nil
			return dnsmessage.RCodeServerFailure
		}
	}
	return dnsmessage.RCodeSuccess
}

// wants reports whether the query covers records of a type.
func (l *lookup) wants(kind dnsmessage.Type) bool {
	return l.recordType == kind || l.recordType == dnsmessage.TypeALL
}

// findHosts returns the hosts of the service, catalog node or address in a question. The result is empty if it does not exist.
func (l *lookup) findHosts(q question) ([]Instance, error) {
	switch {
	case q.addr.IsValid():
		return []Instance{{Host: q.addr.String()}}, nil
	case q.nodeName != "":
		host, err := l.catalog.NodeAddr(l.ctx, q.nodeName)
		if host == "" || err != nil {
			return nil, err
		}
		return []Instance{{Host: host}}, nil
	case q.service != "":
		return l.catalog.Service(l.ctx, q.service, q.tag)
	}
	return nil, nil
}

// addPTR adds the record with the name of the catalog node or service at an address.
func (l *lookup) addPTR(addr netip.Addr) dnsmessage.RCode {
	name, err := l.catalog.LookupAddr(l.ctx, addr)
	switch {
	case errors.Is(err, ErrRefused):
		return dnsmessage.RCodeRefused
	case err != nil:
		return dnsmessage.RCodeServerFailure
	}

	target, ok := toDNSName(name + "." + l.datacenter + "." + consulZone)
	if name == "" || !ok {
		return dnsmessage.RCodeNameError
	}
	if l.wants(dnsmessage.TypePTR) {
		l.addAnswer(dnsmessage.TypePTR, &dnsmessage.PTRResource{PTR: target})
	}
	return dnsmessage.RCodeSuccess
}

// addAnswer adds a record for the queried name.
func (l *lookup) addAnswer(kind dnsmessage.Type, body dnsmessage.ResourceBody) {
	l.answers = append(l.answers, dnsmessage.Resource{Header: recordHeader(l.name, kind), Body: body})
}

// addNameServers adds the nodes of the cluster as the name servers of the zone.
func (l *lookup) addNameServers(nodes []Instance) {
	shuffle(nodes)
	for _, n := range nodes[:min(len(nodes), maxNameServers)] {
		if target, ok := l.addTarget(n); ok {
			l.addAnswer(dnsmessage.TypeNS, &dnsmessage.NSResource{NS: target})
		}
	}
}

// addInstances adds the SRV records of a service. Instances with the same host and port become one record, because load
// balancers would otherwise send them twice the load. The order is always the same: a load balancer that accepts only
// some of the records takes all other servers out of service, and with a random order it would choose different ones
// each time.
func (l *lookup) addInstances(instances []Instance) {
	type hostPort struct {
		target string
		port   uint16
	}

	seen := make(map[hostPort]*dnsmessage.SRVResource)
	for _, inst := range instances {
		target, ok := l.addTarget(inst)
		if !ok {
			continue
		}
		endpoint := hostPort{strings.ToLower(target.String()), inst.Port}
		if old := seen[endpoint]; old != nil {
			old.Weight = max(old.Weight, inst.Weight)
			continue
		}

		seen[endpoint] = &dnsmessage.SRVResource{
			Priority: 1,
			Weight:   inst.Weight,
			Port:     inst.Port,
			Target:   target,
		}
		l.addAnswer(dnsmessage.TypeSRV, seen[endpoint])
	}
}

// addTarget returns the name to use as an instance's SRV or NS target, and adds its addresses to the additional section.
func (l *lookup) addTarget(i Instance) (dnsmessage.Name, bool) {
	host := i.hostFor(l.name)
	if addr, err := netip.ParseAddr(host); err == nil {
		host = hex.EncodeToString(addr.Unmap().AsSlice()) + ".addr." + l.datacenter + "." + consulZone
	}
	name, ok := toDNSName(host)
	if ok {
		l.additional = append(l.additional, l.lookUpAddresses(name, dnsmessage.TypeALL)...)
	}
	return name, ok
}

// lookUpAddresses returns the addresses of a name in the zone, once for each name.
func (l *lookup) lookUpAddresses(name dnsmessage.Name, kind dnsmessage.Type) []dnsmessage.Resource {
	text := strings.ToLower(name.String())
	q, known := l.parseName(text)
	if !known || q.zone != consulZone || l.resolvedNames[text] {
		return nil
	}
	l.resolvedNames[text] = true

	if q.service+q.nodeName != "" {
		if l.lookupCount == maxLookups {
			return nil
		}
		l.lookupCount++
	}

	hosts, err := l.findHosts(q)
	if err != nil && !errors.Is(err, ErrRefused) {
		l.targetFailed = true
	}
	return l.toAddressRecords(name, hosts, kind)
}

// toAddressRecords returns the address records of a name for some hosts. If no host has an address, the first one becomes a
// CNAME record, followed by its addresses: the resolvers of most systems do not look these up themselves.
func (l *lookup) toAddressRecords(name dnsmessage.Name, hosts []Instance, kind dnsmessage.Type) (records []dnsmessage.Resource) {
	switch kind {
	case dnsmessage.TypeA, dnsmessage.TypeAAAA, dnsmessage.TypeCNAME, dnsmessage.TypeALL:
	default:
		return nil
	}

	shuffle(hosts)
	seen := make(map[netip.Addr]bool)
	var alias dnsmessage.Name
	for _, h := range hosts {
		host := h.hostFor(name)
		if addr, err := netip.ParseAddr(host); err == nil {
			addr = addr.Unmap().WithZone("")
			r := addressRecord(name, addr)
			wanted := kind == r.Header.Type || kind == dnsmessage.TypeALL
			if wanted && !seen[addr] {
				seen[addr] = true
				records = append(records, r)
			}
		} else if target, ok := toDNSName(host); ok && alias.Length == 0 {
			alias = target
		}
	}
	if len(records) > 0 || alias.Length == 0 {
		return records
	}

	cname := dnsmessage.Resource{
		Header: recordHeader(name, dnsmessage.TypeCNAME),
		Body:   &dnsmessage.CNAMEResource{CNAME: alias},
	}
	return append([]dnsmessage.Resource{cname}, l.lookUpAddresses(alias, kind)...)
}

// hostFor returns the host of an instance, for the records of a name. Some applications register a service with the
// service's own DNS name as its host. The catalog node is used then, because a name must not lead to itself.
func (i Instance) hostFor(name dnsmessage.Name) string {
	for _, host := range []string{i.Host, i.NodeAddr} {
		if !strings.EqualFold(strings.TrimSuffix(host, ".")+".", name.String()) {
			return host
		}
	}
	return ""
}

// toDNSName returns a host as a DNS name. It returns false if DNS cannot represent it, for example because a label is
// longer than 63 bytes.
func toDNSName(host string) (dnsmessage.Name, bool) {
	name, err := dnsmessage.NewName(strings.TrimSuffix(host, ".") + ".")
	if err != nil || name.Length == 1 {
		return name, false
	}

	// Labels are validated only when a message is packed.
	message := dnsmessage.Message{Questions: []dnsmessage.Question{{Name: name}}}
	_, err = message.Pack()
	return name, err == nil
}

func addressRecord(name dnsmessage.Name, addr netip.Addr) dnsmessage.Resource {
	if addr.Is4() {
		return dnsmessage.Resource{
			Header: recordHeader(name, dnsmessage.TypeA),
			Body:   &dnsmessage.AResource{A: addr.As4()},
		}
	}
	return dnsmessage.Resource{
		Header: recordHeader(name, dnsmessage.TypeAAAA),
		Body:   &dnsmessage.AAAAResource{AAAA: addr.As16()},
	}
}

// recordHeader returns the header of a record with a TTL of 0: resolvers must not cache it, because the next answer can
// differ.
func recordHeader(name dnsmessage.Name, kind dnsmessage.Type) dnsmessage.ResourceHeader {
	return dnsmessage.ResourceHeader{Name: name, Type: kind, Class: dnsmessage.ClassINET}
}

// soaRecord returns the SOA record of a zone. Its TTLs are 0, which disables negative caching.
func soaRecord(zone string) dnsmessage.Resource {
	name := dnsmessage.MustNewName(zone + ".")
	return dnsmessage.Resource{Header: recordHeader(name, dnsmessage.TypeSOA), Body: &dnsmessage.SOAResource{
		NS:      dnsmessage.MustNewName("ns." + consulZone + "."),
		MBox:    dnsmessage.MustNewName("hostmaster." + consulZone + "."),
		Serial:  1,
		Refresh: 3600,
		Retry:   600,
		Expire:  86400,
	}}
}
