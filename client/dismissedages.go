package client

import (
	"cmp"
	"hash/maphash"
	"slices"
	"sync"
)

// maxDismissedAges bounds the ages that a client remembers. A lost caller never claims its age.
const maxDismissedAges = 1024

// dismissedAges keeps the places of dismissed callers that come back without their age, as the Python and TypeScript clients of
// 1.3.0 do. Otherwise they would starve among latches that keep expiring. A gateway has one Client per user and host, within which
// only the keys tell callers apart, so two that need the same keys may swap their places.
type dismissedAges struct {
	mu   sync.Mutex
	ages []dismissedAge // in the order of dismissal
}

type dismissedAge struct{ keysHash, since uint64 }

var spanSeed = maphash.MakeSeed()

// hashOfSpans does not depend on their order.
func hashOfSpans(spans []span) (hash uint64) {
	for _, sp := range spans {
		hash += maphash.Bytes(spanSeed, sp.start)
	}
	return hash
}

func (d *dismissedAges) remember(spans []span, since uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.ages) == maxDismissedAges {
		d.ages = d.ages[1:]
	}
	d.ages = append(d.ages, dismissedAge{hashOfSpans(spans), since})
}

// claim returns the age for a request and forgets it: since, if the caller has sent that, or else a remembered one, or 0.
func (d *dismissedAges) claim(spans []span, since uint64) uint64 {
	hash := hashOfSpans(spans)
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.IndexFunc(d.ages, func(age dismissedAge) bool { return age.keysHash == hash && age.since == cmp.Or(since, age.since) })
	if i < 0 {
		return since
	}
	since = d.ages[i].since
	d.ages = slices.Delete(d.ages, i, i+1)
	return since
}
