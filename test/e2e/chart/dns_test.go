//go:build deploy

package chart

import (
	"net"
	"net/netip"

	"golang.org/x/net/dns/dnsmessage"
)

type serviceObject struct {
	Metadata metadata
	Spec     struct {
		Selector                 map[string]string
		PublishNotReadyAddresses bool
	}
}

func (s serviceObject) publishes(p *pod) bool {
	for name, value := range s.Spec.Selector {
		if p.Metadata.Labels[name] != value {
			return false
		}
	}
	return p.Metadata.Namespace == s.Metadata.Namespace && p.hasNetwork.Load() && (p.ready.Load() || s.Spec.PublishNotReadyAddresses)
}

// resolve treats every Service as headless.
func (c *controlPlane) resolve(name string) (addrs []netip.Addr) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, service := range c.services {
		domain := service.Metadata.Name + "." + service.Metadata.Namespace + ".svc.cluster.local."
		for _, p := range c.pods {
			if (name == domain || name == p.Spec.Hostname+"."+domain) && service.publishes(p) {
				addrs = append(addrs, p.ip)
			}
		}
	}
	return addrs
}

func (c *controlPlane) serveDNS(conn net.PacketConn) {
	buf := make([]byte, 1500)
	for {
		size, from, err := conn.ReadFrom(buf)
		if err != nil {
			return
		}
		var query dnsmessage.Message
		if query.Unpack(buf[:size]) != nil || len(query.Questions) != 1 {
			continue
		}

		question := query.Questions[0]
		response := dnsmessage.Message{
			Header:    dnsmessage.Header{ID: query.ID, Response: true, Authoritative: true},
			Questions: query.Questions,
		}
		addrs := c.resolve(question.Name.String())
		if len(addrs) == 0 {
			response.RCode = dnsmessage.RCodeNameError
		}
		for _, addr := range addrs {
			if question.Type == dnsmessage.TypeA {
				response.Answers = append(response.Answers, dnsmessage.Resource{
					Header: dnsmessage.ResourceHeader{Name: question.Name, Class: question.Class},
					Body:   &dnsmessage.AResource{A: addr.As4()},
				})
			}
		}

		if packet, err := response.Pack(); err == nil {
			conn.WriteTo(packet, from)
		}
	}
}
