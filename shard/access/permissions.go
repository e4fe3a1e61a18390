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
	// clusterGrants has, by kind, the grants that apply to the cluster as a whole, such as view.
	clusterGrants [kvdpb.Grant_KIND_BACKUP + 1]bool
	// keysByKind has, by kind, the keys to which the other grants apply.
	keysByKind [kvdpb.Grant_KIND_CREATE + 1]keyRanges
	// writesOrLocks is set if a grant allows writes or locks on any key. A read-only cluster does not clear it.
	writesOrLocks bool
}

// compilePermissions returns the permissions that the grants give. In a read-only cluster, only administrators may
// write, create and lock.
func compilePermissions(grants []*kvdpb.Grant, readOnly bool) *permissions {
	slices.SortFunc(grants, func(a, b *kvdpb.Grant) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), strings.Compare(string(a.Prefix), string(b.Prefix)), compareBools(a.Exact, b.Exact))
	})
	grants = slices.CompactFunc(grants, sameGrant)

	p := &permissions{grants: grants}
	var ranges [len(p.keysByKind)]keyRanges
	for _, g := range grants {
		switch {
		case g.Kind.AppliesToKeys():
			ranges[g.Kind] = append(ranges[g.Kind], keyRangeOf(g))
		case uint(g.Kind) < uint(len(p.clusterGrants)):
			p.clusterGrants[g.Kind] = true
		}
	}

	// admin includes operate and backup, operate includes view, and backup reads all keys.
	admin := p.clusterGrants[kvdpb.Grant_KIND_ADMIN]
	p.clusterGrants[kvdpb.Grant_KIND_OPERATE] = p.clusterGrants[kvdpb.Grant_KIND_OPERATE] || admin
	p.clusterGrants[kvdpb.Grant_KIND_VIEW] = p.clusterGrants[kvdpb.Grant_KIND_VIEW] || p.clusterGrants[kvdpb.Grant_KIND_OPERATE]
	p.clusterGrants[kvdpb.Grant_KIND_BACKUP] = p.clusterGrants[kvdpb.Grant_KIND_BACKUP] || admin
	if p.clusterGrants[kvdpb.Grant_KIND_BACKUP] {
		ranges[kvdpb.Grant_KIND_READ] = allKeys()
	}

	p.writesOrLocks = admin || len(ranges[kvdpb.Grant_KIND_WRITE])+len(ranges[kvdpb.Grant_KIND_CREATE])+len(ranges[kvdpb.Grant_KIND_LOCK]) > 0
	if readOnly {
		ranges[kvdpb.Grant_KIND_WRITE] = nil
		ranges[kvdpb.Grant_KIND_CREATE] = nil
		ranges[kvdpb.Grant_KIND_LOCK] = nil
	}
	if admin {
		ranges[kvdpb.Grant_KIND_WRITE], ranges[kvdpb.Grant_KIND_LOCK] = allKeys(), allKeys()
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

// keysFor returns the keys on which a kind of grant is held: none if the kind applies to the cluster as a whole.
func (p *permissions) keysFor(kind kvdpb.Grant_Kind) keyRanges {
	if uint(kind) < uint(len(p.keysByKind)) {
		return p.keysByKind[kind]
	}
	return nil
}

// keyRange is the keys from start up to but not including end. An empty end stands for the end of the key space.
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
	for _, s := range list {
		if len(merged) == 0 {
			merged = append(merged, s)
			continue
		}
		last := &merged[len(merged)-1]
		switch {
		case last.end == "": // it contains all the others
			return slices.Clip(merged)
		case s.start > last.end:
			merged = append(merged, s)
		case s.end == "" || s.end > last.end:
			last.end = s.end
		}
	}
	return slices.Clip(merged)
}

// candidate returns the only range that can contain the key: the last one that starts at or before it.
func (s keyRanges) candidate(key []byte) (keyRange, bool) {
	low, high := 0, len(s)
	for low < high {
		if middle := int(uint(low+high) / 2); s[middle].start <= string(key) {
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
	in, ok := s.candidate(key)
	return ok && (in.end == "" || string(key) < in.end)
}

func (s keyRanges) coversRange(start, end []byte) bool {
	in, ok := s.candidate(start)
	return ok && (in.end == "" || (len(end) > 0 && string(end) <= in.end))
}

// overlaps reports whether any of the ranges has a key in common with the one from start to end.
func (s keyRanges) overlaps(start, end []byte) bool {
	i := slices.IndexFunc(s, func(in keyRange) bool { return in.end == "" || in.end > string(start) })
	return i >= 0 && (len(end) == 0 || s[i].start < string(end))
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
		if s := keyRangeOf(g); (len(end) == 0 || s.start < string(end)) && (s.end == "" || string(start) < s.end) {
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
