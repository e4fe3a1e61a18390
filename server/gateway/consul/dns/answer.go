package dns

import (
	"context"
	"errors"
	"math/rand/v2"
	"sort"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/kvd-io/kvd/server/gateway"
)

// UDP message sizes.
const (
	// maxQueryBytes is the largest query that this server accepts.
	maxQueryBytes = 1232
	// maxPlainResponseBytes is the largest response for clients that do not announce a size with EDNS.
	maxPlainResponseBytes = 512
	// maxResponseBytes is the largest response for EDNS clients: the maximum UDP payload over IPv4.
	maxResponseBytes = 65507
	// minRecordBytes is the size of the smallest record, which is an IPv4 address.
	minRecordBytes = 16
)

// respond returns the response to a message, or nil if the message is not a query. size limits the response over TCP. It
// is 0 for UDP, where the client announces its own limit.
func (s *Server) respond(ctx context.Context, message []byte, size int) []byte {
	var p dnsmessage.Parser
	query, err := p.Start(message)
	if err != nil || query.Response {
		return nil
	}

	r := &reply{header: dnsmessage.Header{
		ID:               query.ID,
		Response:         true,
		OpCode:           query.OpCode,
		RecursionDesired: query.RecursionDesired,
	}}
	start := time.Now()
	defer func() { s.Metrics.Record(outcomeOf(r.header.RCode), start, true /* timed */) }()

	// Further questions are not decoded, because each takes 50 times its size.
	first, err := p.Question()
	if err != nil || !errors.Is(p.SkipQuestion(), dnsmessage.ErrSectionDone) {
		r.header.RCode = dnsmessage.RCodeFormatError
		return r.pack(0 /* answers */, 0 /* additional */)
	}
	r.questions = []dnsmessage.Question{first}
	if query.OpCode != 0 {
		r.header.RCode = dnsmessage.RCodeNotImplemented
		return r.pack(0 /* answers */, 0 /* additional */)
	}

	announced, hasEDNS := announcedSize(&p)
	r.supportsEDNS = hasEDNS
	if size == 0 {
		size = min(max(announced, maxPlainResponseBytes), maxResponseBytes)
	}
	s.resolve(ctx, r)
	return r.packWithin(size)
}

func outcomeOf(code dnsmessage.RCode) gateway.Outcome {
	switch code {
	case dnsmessage.RCodeSuccess:
		return gateway.OK
	case dnsmessage.RCodeServerFailure:
		return gateway.Failed
	default:
		return gateway.Rejected
	}
}

// announcedSize returns the size of UDP responses that a client accepts, and whether it supports EDNS at all.
func announcedSize(p *dnsmessage.Parser) (size int, hasEDNS bool) {
	if p.SkipAllAnswers() != nil || p.SkipAllAuthorities() != nil {
		return 0, false
	}

	for {
		h, err := p.AdditionalHeader()
		if err != nil {
			return 0, false
		}
		if h.Type == dnsmessage.TypeOPT {
			// An OPT record stores the payload size in its class field.
			return int(h.Class), true
		}
		if p.SkipAdditional() != nil {
			return 0, false
		}
	}
}

// reply is a message to a client.
type reply struct {
	header       dnsmessage.Header
	questions    []dnsmessage.Question
	answers      []dnsmessage.Resource
	authority    []dnsmessage.Resource
	additional   []dnsmessage.Resource // addresses of the names in answers
	supportsEDNS bool
}

// packWithin returns the message with as many records as fit into size.
func (r *reply) packWithin(size int) []byte {
	total := len(r.answers)
	answers, additional := r.countFitting(size)
	// A truncated response makes clients retry over TCP. Some cannot, and forwarders drop its records. That is worse than a
	// subset of the addresses, because any of them will do. SRV records are for load balancers, which need them all.
	endsWithAddress := answers > 0 && isAddress(r.answers[answers-1])
	r.header.Truncated = answers < total && !endsWithAddress
	if r.questions[0].Type == dnsmessage.TypeSRV {
		shuffle(r.answers[:answers])
	}
	return r.pack(answers, additional)
}

// countFitting returns how many answers and additional records fit into size.
func (r *reply) countFitting(size int) (answers, additional int) {
	answers = min(len(r.answers), size/minRecordBytes)
	additional = min(len(r.additional), size/minRecordBytes)
	fits := func(answers, additional int) bool { return len(r.pack(answers, additional)) <= size }
	if fits(answers, additional) {
		return answers, additional
	}

	// Clients can query the additional addresses themselves, so leave those out first.
	additional = largestFitting(additional, func(n int) bool { return fits(answers, n) })
	if additional == 0 {
		answers = largestFitting(answers, func(n int) bool { return fits(n, 0) })
	}
	return answers, additional
}

// shuffle puts a list into random order. Many clients use the first record, so this spreads them over all instances.
func shuffle[T any](list []T) {
	rand.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
}

// largestFitting returns the largest number up to limit for which fits is true, or 0. fits must be false for all larger
// numbers.
func largestFitting(limit int, fits func(n int) bool) int {
	return sort.Search(limit, func(n int) bool { return !fits(n + 1) })
}

func isAddress(r dnsmessage.Resource) bool {
	return r.Header.Type == dnsmessage.TypeA || r.Header.Type == dnsmessage.TypeAAAA
}

// pack encodes the reply with the given numbers of answers and additional records.
func (r *reply) pack(answers, additional int) []byte {
	m := dnsmessage.Message{
		Header:      r.header,
		Questions:   r.questions,
		Answers:     r.answers[:answers],
		Authorities: r.authority,
		Additionals: r.additional[:additional:additional],
	}
	if r.supportsEDNS {
		var opt dnsmessage.ResourceHeader
		_ = opt.SetEDNS0(maxQueryBytes, dnsmessage.RCodeSuccess, false /* dnssecOK */) // the root is a valid name
		m.Additionals = append(m.Additionals, dnsmessage.Resource{Header: opt, Body: &dnsmessage.OPTResource{}})
	}
	out, _ := m.Pack() // all names come from a message, or have been checked
	return out
}
