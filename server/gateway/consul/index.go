package consul

import (
	"context"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/revision"
	"github.com/kvd-io/kvd/server/gateway"
)

// luaNumber matches an index as Lua formats it: 9.0191969684275e+14. An unescaped "+" in a URL decodes to a space.
var luaNumber = regexp.MustCompile(`^[0-9](\.[0-9]+)?e[+ ]([0-9]{2})$`)

// parseIndex parses ?index=, the index that the caller received last.
func (c *call) parseIndex(text string) (err error) {
	match := luaNumber.FindStringSubmatch(text)
	if match == nil {
		c.waitIndex, err = strconv.ParseUint(text, 10, 64)
	} else {
		var n float64
		n, err = strconv.ParseFloat(strings.Replace(text, " ", "+", 1), 64)
		if n != math.Trunc(n) || n >= 1<<63 {
			err = strconv.ErrRange
		}
		exponent, _ := strconv.Atoi(match[2]) // two digits
		c.waitIndex = uint64(n)
		c.maxIndexRounding = gateway.MaxLuaRoundingError(exponent)
	}

	if err != nil {
		return badRequest("Invalid index")
	}
	return nil
}

// hasUnknownIndex reports whether the request's index may differ from any that this cluster has sent. Lua applications
// round it, and an index from another cluster can be too high.
func (c *call) hasUnknownIndex() bool {
	return c.maxIndexRounding > 0 || c.waitIndex > revision.FromTime(time.Now())
}

// replaceUnknownIndex replaces the index in the request, if needed, by one that this cluster can compare. current is
// the index that a response would have now, and clusterRev is the revision of the cluster.
//
//   - If Lua rounds the current index to the one that was sent, the caller has received the current one. Without this
//     correction, the index of a key, which is the revision of its last change, would always look newer. If the key has
//     changed twice within a millisecond, the caller may get the second change only when its wait is over.
//   - The cluster may not have reached the index: it was restored from a backup, or the caller has the index from
//     another cluster. Then the caller waits for changes from now on. The response has a lower index, and Consul's
//     clients start over when they receive one.
func (c *call) replaceUnknownIndex(current, clusterRev uint64) {
	if !c.hasUnknownIndex() {
		return
	}

	distance := max(current, c.waitIndex) - min(current, c.waitIndex)
	switch {
	case distance <= c.maxIndexRounding:
		c.waitIndex = current
		c.maxIndexRounding = 0
	case c.waitIndex > clusterRev:
		c.waitIndex = clusterRev
		c.maxIndexRounding = 0
	}
}

// clusterRevision returns the revision of the cluster. It fails if the caller may not read the span.
func clusterRevision(ctx context.Context, kvc *client.Client, keys span) (uint64, error) {
	var info client.RangeInfo
	results := kvc.Range(ctx, client.From(keys.from), client.To(keys.to), client.Limit(1), client.KeysOnly(), client.Info(&info))
	for _, err := range results {
		if err != nil {
			return 0, err
		}
	}
	return info.Revision, nil
}
