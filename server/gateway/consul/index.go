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

// luaNumber matches an index in the format of applications in Lua: 9.0191969684275e+14. In a URL, "+" can stand for a
// space.
var luaNumber = regexp.MustCompile(`^[0-9](\.[0-9]+)?e[+ ]([0-9]{2})$`)

// parseIndex parses ?index=, the index that the caller received last.
func (c *call) parseIndex(text string) (err error) {
	found := luaNumber.FindStringSubmatch(text)
	if found == nil {
		c.waitIndex, err = strconv.ParseUint(text, 10, 64)
	} else {
		var n float64
		n, err = strconv.ParseFloat(strings.Replace(text, " ", "+", 1), 64)
		if n != math.Trunc(n) || n >= 1<<63 {
			err = strconv.ErrRange
		}
		exponent, _ := strconv.Atoi(found[2]) // two digits
		c.waitIndex, c.maxIndexRounding = uint64(n), gateway.MaxLuaRoundingError(exponent)
	}
	if err != nil {
		return badRequest("Invalid index")
	}
	return nil
}

// hasUnknownIndex reports whether the index in the request may not be one that this cluster has sent: applications in
// Lua round it, and one from another cluster can be too high.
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
	switch {
	case !c.hasUnknownIndex():
	case max(current, c.waitIndex)-min(current, c.waitIndex) <= c.maxIndexRounding:
		c.waitIndex, c.maxIndexRounding = current, 0
	case c.waitIndex > clusterRev:
		c.waitIndex, c.maxIndexRounding = clusterRev, 0
	}
}

// clusterRevision returns the revision of the cluster. It fails if the caller may not read the span.
func clusterRevision(ctx context.Context, kvc *client.Client, keys span) (uint64, error) {
	var info client.RangeInfo
	for _, err := range kvc.Range(ctx, client.From(keys.from), client.To(keys.to), client.Limit(1), client.KeysOnly(), client.Info(&info)) {
		if err != nil {
			return 0, err
		}
	}
	return info.Revision, nil
}
