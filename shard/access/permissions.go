package access

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/slot"
)

// permissions is the union of some roles' grants, indexed so that a check is a binary search without allocations. It
// is immutable.
type permissions struct {
	grants []*kvdpb.Grant // sorted, without duplicates
	// clusterGrants holds the cluster-wide grants, such as view, indexed by kind.
	clusterGrants [kvdpb.Grant_KIND_BACKUP + 1]bool
	// keysByQueue holds the key ranges of the grants that are confined to a queue; see queuegrants.go.
	keysByQueue map[queueGrantKey]keyRanges
	// keysByKind holds the key ranges of the other grants, indexed by kind.
	keysByKind [kvdpb.Grant_KIND_CREATE + 1]keyRanges
	// writesOrLocks is set if a grant allows writes or locks on any key. A read-only cluster does not clear it.
	writesOrLocks bool
	readOnly      bool // the cluster is
}

// compilePermissions returns the permissions that the grants give. In a read-only cluster, only administrators may
// write, create and lock.
func compilePermissions(grants []*kvdpb.Grant, readOnly bool) *permissions {
	slices.SortFunc(grants, func(a, b *kvdpb.Grant) int {
		return cmp.Or(
			cmp.Compare(a.Kind, b.Kind),
			strings.Compare(string(a.Prefix), string(b.Prefix)),
			compareBools(a.Exact, b.Exact),
		)
	})
	grants = slices.CompactFunc(grants, sameGrant)

	p := &permissions{grants: grants, keysByQueue: make(map[queueGrantKey]keyRanges), readOnly: readOnly}
	var ranges [len(p.keysByKind)]keyRanges
	for _, g := range grants {
		mutates := g.Kind == kvdpb.Grant_KIND_WRITE || g.Kind == kvdpb.Grant_KIND_CREATE || g.Kind == kvdpb.Grant_KIND_LOCK
		p.writesOrLocks = p.writesOrLocks || mutates
		owner, isQueueGrant := queueOfGrant(g, grants)

		switch {
		case mutates && readOnly:
		case isQueueGrant:
			// The range of a grant on a whole queue includes its companion.
			for _, key := range []queueGrantKey{{owner, g.Kind}, {owner.Companion(), g.Kind}} {
				p.keysByQueue[key] = mergeKeyRanges(append(p.keysByQueue[key], keyRangeOf(g)))
			}
		case g.Kind.AppliesToKeys():
			ranges[g.Kind] = append(ranges[g.Kind], keyRangeOf(g))
		case uint(g.Kind) < uint(len(p.clusterGrants)):
			p.clusterGrants[g.Kind] = true
		}
	}

	// admin includes operate and backup, operate includes view, and backup reads all keys.
	admin := p.clusterGrants[kvdpb.Grant_KIND_ADMIN]
	if admin {
		p.clusterGrants[kvdpb.Grant_KIND_OPERATE] = true
		p.clusterGrants[kvdpb.Grant_KIND_BACKUP] = true
	}
	if p.clusterGrants[kvdpb.Grant_KIND_OPERATE] {
		p.clusterGrants[kvdpb.Grant_KIND_VIEW] = true
	}
	if p.clusterGrants[kvdpb.Grant_KIND_BACKUP] {
		ranges[kvdpb.Grant_KIND_READ] = allKeys()
	}

	if admin {
		p.writesOrLocks = true
		ranges[kvdpb.Grant_KIND_WRITE] = allKeys()
		ranges[kvdpb.Grant_KIND_LOCK] = allKeys()
	}

	for kind, list := range ranges {
		p.keysByKind[kind] = mergeKeyRanges(list)
	}
	return p
}

func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	default:
		return 1
	}
}

// keysFor returns the key ranges covered by a kind of grant, or nil for a cluster-wide kind.
func (p *permissions) keysFor(kind kvdpb.Grant_Kind) keyRanges {
	if uint(kind) < uint(len(p.keysByKind)) {
		return p.keysByKind[kind]
	}
	return nil
}

// keyRange is the half-open range [start, end). An empty end means no upper bound.
type keyRange struct{ start, end string }

func keyRangeOf(g *kvdpb.Grant) keyRange {
	if g.Exact {
		return keyRange{string(g.Prefix), string(g.Prefix) + "\x00"}
	}
	return keyRange{string(g.Prefix), string(slot.EndOfPrefix(g.Prefix))}
}

// keyRanges are sorted, with gaps between them. A range is therefore covered only if a single one of them contains it.
type keyRanges []keyRange

func allKeys() keyRanges { return keyRanges{{}} }

// mergeKeyRanges sorts a list, and merges the ranges that touch or overlap. It reuses the list's memory.
func mergeKeyRanges(list []keyRange) keyRanges {
	slices.SortFunc(list, func(a, b keyRange) int { return strings.Compare(a.start, b.start) })
	merged := list[:0]
	for _, next := range list {
		if len(merged) == 0 {
			merged = append(merged, next)
			continue
		}
		last := &merged[len(merged)-1]
		switch {
		case last.end == "": // it contains all the others
			return slices.Clip(merged)
		case next.start > last.end:
			merged = append(merged, next)
		case next.end == "" || next.end > last.end:
			last.end = next.end
		}
	}
	return slices.Clip(merged)
}

// candidate returns the only range that can contain the key: the last one that starts at or before it.
func (s keyRanges) candidate(key []byte) (keyRange, bool) {
	low, high := 0, len(s)
	for low < high {
		middle := int(uint(low+high) / 2)
		if s[middle].start <= string(key) {
			low = middle + 1
		} else {
			high = middle
		}
	}
	if low == 0 {
		return keyRange{}, false
	}
	return s[low-1], true
}

func (s keyRanges) covers(key []byte) bool {
	r, ok := s.candidate(key)
	if !ok {
		return false
	}
	return r.end == "" || string(key) < r.end
}

func (s keyRanges) coversRange(start, end []byte) bool {
	r, ok := s.candidate(start)
	if !ok {
		return false
	}
	if r.end == "" {
		return true
	}
	return len(end) > 0 && string(end) <= r.end
}

// overlaps reports whether any of the ranges intersects [start, end).
func (s keyRanges) overlaps(start, end []byte) bool {
	i := slices.IndexFunc(s, func(r keyRange) bool { return r.end == "" || r.end > string(start) })
	if i < 0 {
		return false
	}
	return len(end) == 0 || s[i].start < string(end)
}

// maxDescribedGrants is how many grants an error message lists.
const maxDescribedGrants = 5

// describe implements User.DescribeGrants.
func (p *permissions) describe(kind kvdpb.Grant_Kind, start, end []byte) string {
	if s := p.keysFor(kind); len(s) == 1 && s[0] == (keyRange{}) {
		return kind.DisplayName() + " on everything"
	}

	var inRange, others []string
	for _, g := range p.grants {
		if g.Kind != kind {
			continue
		}
		text := kvdpb.KeyText(g.Prefix)
		if g.Exact {
			text = "=" + text
		}
		granted := keyRangeOf(g)
		startsBeforeEnd := len(end) == 0 || granted.start < string(end)
		endsAfterStart := granted.end == "" || string(start) < granted.end
		if startsBeforeEnd && endsAfterStart {
			inRange = append(inRange, text)
		} else {
			others = append(others, text)
		}
	}

	texts := slices.Concat(inRange, others)
	if len(texts) == 0 {
		return "no permission to " + kind.DisplayName()
	}
	if more := len(texts) - maxDescribedGrants; more > 0 {
		texts = append(texts[:maxDescribedGrants], fmt.Sprintf("%d more", more))
	}
	return kind.DisplayName() + " on " + strings.Join(texts, ", ")
}
