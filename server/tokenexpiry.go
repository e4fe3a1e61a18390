package server

import (
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// maxNamedTokens bounds how many expiring tokens a node's status names.
const maxNamedTokens = 5

func (n *Node) expiringTokens() []*kvdpb.Token {
	if !n.dataOpen.Load() {
		return nil
	}
	return n.shardNode.KnownAccess().ExpiringTokens(n.cfg.WallClock())
}

// tokenWarnings describes the tokens that are about to expire. Only administrators may list tokens, so other callers learn
// just their number, which is also a metric.
func (n *Node) tokenWarnings(forAdmin bool) (warnings []*kvdpb.NodeWarning) {
	warn := func(user, format string, args ...any) {
		warnings = append(warnings, &kvdpb.NodeWarning{Alert: kvdpb.AlertTokenExpires, User: user, Text: fmt.Sprintf(format, args...)})
	}

	tokens := n.expiringTokens()
	var named []*kvdpb.Token
	if forAdmin {
		named = tokens[:min(len(tokens), maxNamedTokens)]
	}
	for _, t := range named {
		warn(t.User, "token %s of user %s expires at %s", t.Id, t.User, time.UnixMilli(int64(t.EndsMs)).UTC().Format(time.RFC3339))
	}

	const advice = "an administrator can run 'kvctl token list'"
	switch {
	case len(named) == len(tokens):
	case len(tokens) == 1:
		warn("" /* user */, "a token expires soon: %s", advice)
	default:
		warn("" /* user */, "%d tokens expire soon: %s", len(tokens), advice)
	}
	return warnings
}

func (n *Node) expiringTokensMetric() prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_tokens_expiring",
		Help: "Tokens of enabled users that expire soon.",
	}, func() float64 { return float64(len(n.expiringTokens())) })
}
