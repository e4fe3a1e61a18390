package dns

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"testing"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

// randomHost returns an address, or the name of a service, of a catalog node or of something else.
func randomHost(rnd *rand.Rand) string {
	switch rnd.IntN(8) {
	case 0, 1:
		return fmt.Sprintf("s%d.service.consul", rnd.IntN(6))
	case 2:
		return fmt.Sprintf("M%d.node.dc1.dc.consul.", rnd.IntN(4))
	case 3:
		return []string{"", ".", "a..b", "host.example", "none.service.consul", "service.consul", "consul", strings.Repeat("long.", 49)}[rnd.IntN(8)]
	case 4:
		return netip.AddrFrom16([16]byte{0xfd, 15: byte(rnd.IntN(50))}).String()
	}
	return netip.AddrFrom4([4]byte{10, 0, byte(rnd.IntN(3)), byte(rnd.IntN(100))}).String()
}

func randomCatalog(rnd *rand.Rand) catalog {
	c := catalog{services: make(map[string][]Instance), nodeAddrs: make(map[string]string)}
	for i := range 4 {
		c.nodeAddrs[fmt.Sprint("m", i)] = randomHost(rnd)
	}
	for i := range 6 {
		key := fmt.Sprintf("s%d ", i)
		for range rnd.IntN(1 << rnd.IntN(9)) {
			c.services[key] = append(c.services[key], Instance{randomHost(rnd), randomHost(rnd), uint16(rnd.IntN(3)), uint16(rnd.IntN(3))})
		}
	}
	return c
}

// TestRandomCatalogs makes random queries to random catalogs, whose services and catalog nodes refer to each other. A
// response has no record twice, reaches each record from the name in the query, and leaves out records only if it is
// full.
func TestRandomCatalogs(t *testing.T) {
	rnd := seeded.Rand(t)
	kinds := []dnsmessage.Type{dnsmessage.TypeA, dnsmessage.TypeAAAA, dnsmessage.TypeSRV, dnsmessage.TypeALL, dnsmessage.TypeCNAME, dnsmessage.TypeNS}
	for range 2000 {
		c := randomCatalog(rnd)
		q := query{recordType: kinds[rnd.IntN(len(kinds))], ednsSize: rnd.IntN(2) * rnd.IntN(1<<16), tcp: rnd.IntN(4) == 0}
		q.name = fmt.Sprintf("s%d.service.consul.", rnd.IntN(7))
		if rnd.IntN(4) == 0 {
			q.name = fmt.Sprintf("m%d.node.consul.", rnd.IntN(5))
		}

		m, size := queryServer(t, c, q)
		maxSize := max(q.ednsSize, 512)
		if q.tcp {
			maxSize = maxMessageBytes
		}
		if size > maxSize {
			t.Fatalf("%+v: the answer has %d bytes", q, size)
		}

		seen, reached := map[string]bool{}, map[string]bool{q.name: true}
		for i, r := range append(m.Answers, m.Additionals...) {
			if text := r.Header.Name.String() + r.Body.GoString(); seen[text] {
				t.Fatalf("%+v: the answer has %s twice", q, text)
			} else {
				seen[text] = true
			}
			if i < len(m.Answers) && !reached[r.Header.Name.String()] {
				t.Fatalf("%+v: nothing leads to %s", q, r.Header.Name)
			}
			if alias, ok := r.Body.(*dnsmessage.CNAMEResource); ok {
				if strings.EqualFold(alias.CNAME.String(), r.Header.Name.String()) {
					t.Fatalf("%+v: %s leads to itself", q, alias.CNAME)
				}
				reached[alias.CNAME.String()] = true
			}
		}

		const largest = 300 // records are smaller
		if len(reached) > 1 || size > maxSize-largest {
			continue // which of several aliases a response follows is random
		}
		q.tcp = true
		if full, _ := queryServer(t, c, q); len(full.Answers) != len(m.Answers) || m.Truncated {
			t.Fatalf("%+v: %d of %d answers in %d bytes, truncated is %t", q, len(m.Answers), len(full.Answers), size, m.Truncated)
		}
	}
}

// FuzzRespond: any input leads to no response, or to one that the client accepts.
func FuzzRespond(f *testing.F) {
	for name, kind := range map[string]dnsmessage.Type{
		"_web._tcp.consul.": dnsmessage.TypeSRV, "shop.service.dc1.dc.consul.": dnsmessage.TypeA, "n1.node.consul.": dnsmessage.TypeALL,
		"7.0.0.10.in-addr.arpa.": dnsmessage.TypePTR, "consul.": dnsmessage.TypeNS, "many.service.consul.": dnsmessage.TypeAAAA,
	} {
		q := dnsmessage.Message{Questions: []dnsmessage.Question{{Name: dnsmessage.MustNewName(name), Type: kind, Class: dnsmessage.ClassINET}}}
		data, err := q.Pack()
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Add([]byte{})

	s := New("dc1", exampleCatalog)
	f.Fuzz(func(t *testing.T, message []byte) {
		out := s.respond(t.Context(), message, 0)
		if out == nil {
			return
		}
		var m dnsmessage.Message
		if err := m.Unpack(out); err != nil || len(out) > maxResponseBytes {
			t.Errorf("an answer has %d bytes: %v", len(out), err)
		}
	})
}
