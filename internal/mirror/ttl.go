package mirror

import (
	"context"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// A stored TTL arrives with its key, and the mirror writes both in one operation. It keeps nothing in memory for such a key. The
// target's TTL is ttlGrace longer, so that the source's deletion normally arrives first. Without a running mirror, and after a
// promotion, the key expires by itself. TTLs that are leases are in leasecopies.go.
//
// A key never expires before its TTL has elapsed, but that may be before it expires in the source, whose lease clock stops
// while a shard has no leader. If the source is down for ten minutes, all of its deadlines move by that much, and the change
// feed does not show it. A slow background scan therefore compares the deadlines, and repairs those that no longer fit.

const (
	// A key or a copy of a lease outlives its original by ttlGrace, so that the mirror has time to notice a renewal. It is kept
	// while that margin is between minTTLGrace and maxTTLGrace.
	ttlGrace    = 30 * time.Second
	minTTLGrace = 15 * time.Second
	maxTTLGrace = time.Minute

	// A step of the scan reads scanStepKeys keys that need no repair, and ends after about scanStepTime. Changes are written for
	// at least that long between steps.
	scanStepKeys = 1000
	scanStepTime = time.Second
	// minScanInterval is the minimum time between the starts of two scans.
	minScanInterval = 10 * time.Second
)

// fits reports whether something that expires in the target at one time can stand in for what expires in the source at another.
func fits(target, source time.Time) bool {
	left := time.Until(target)
	if left > max(time.Until(source), 0)+maxTTLGrace {
		return false
	}
	nearMaxTTL := left > client.MaxLeaseTTL-maxTTLGrace
	return target.Sub(source) >= minTTLGrace || nearMaxTTL
}

// hasStoredTTL reports whether a key expires by a TTL that is stored with it, and not with a lease.
func hasStoredTTL(kv *client.KeyValue) bool { return kv.Expiry != nil && !kv.Expiry.Leased }

// storesTTL reports whether the target stores the TTL of a source key with that key. kv may predate the grant of its lease.
func (m *mirror) storesTTL(kv *client.KeyValue) bool {
	return hasStoredTTL(kv) && m.leases.source[kv.Lease].ID == 0
}

// targetExpiry returns the TTL to write with a source key, or nil if it has none or needs a lease.
func (m *mirror) targetExpiry(kv *client.KeyValue) *client.Expiry {
	if !m.storesTTL(kv) {
		return nil
	}
	return &client.Expiry{TTL: kv.Expiry.TTL, At: time.Now().Add(kv.Expiry.Left() + ttlGrace), Owner: kv.Expiry.Owner}
}

// noteKey must be called with each source key or deletion before it is compared or written.
func (m *mirror) noteKey(kv *client.KeyValue) {
	if hasStoredTTL(kv) {
		m.scan.needed = true
	}
}

// hasMetadata reports whether the target's key has the right version, and the right TTL or lease.
func (m *mirror) hasMetadata(want, have *client.KeyValue) bool {
	m.noteKey(want)
	sameVersion := have.Version == want.Version
	if m.storesTTL(want) {
		// A renewal must keep the target's key for as long as the source's.
		return sameVersion && hasStoredTTL(have) && fits(have.Expiry.At, want.Expiry.At) && have.Expiry.TTL >= want.Expiry.TTL
	}

	m.leases.adoptCopy(want, have.Lease)
	sameLease := have.Lease == m.targetLease(want) && (have.Lease == 0) == (want.Lease == 0)
	return sameVersion && sameLease
}

// ttlScan is the state of the background scan.
type ttlScan struct {
	needed   bool        // the source may have stored TTLs, so another scan must follow
	ranges   []scanRange // what the current scan has yet to read
	nextScan time.Time
	nextStep time.Time
}

// scanRange is a range of source keys.
type scanRange struct {
	partition *partition // only for its keys: Resume may have replaced it
	options   []client.RangeOption
	from      string // where to continue; empty at the start
}

// scanTTLs takes a step of the scan if one is due. No changes may be pending.
func (m *mirror) scanTTLs(ctx context.Context) error {
	s, began := &m.scan, time.Now()
	if len(s.ranges) == 0 && s.needed && !began.Before(s.nextScan) {
		s.needed = false
		s.nextScan = began.Add(minScanInterval)
		s.ranges = m.scanRanges()
	}
	if len(s.ranges) == 0 || began.Before(s.nextStep) {
		return nil
	}

	for budget := scanStepKeys; len(s.ranges) > 0 && budget > 0 && time.Since(began) < scanStepTime; {
		r := &s.ranges[0]
		opts := append(slices.Clip(r.options), client.KeysOnly(), client.Limit(scanStepKeys), client.AtRevision(m.receivedUpTo))
		if r.from != "" {
			opts = append(opts, client.From(r.from))
		}
		page, err := m.source.RangePage(ctx, opts...)
		if err != nil {
			return err
		}

		misfits, err := m.findMisfits(ctx, r.partition, page.KVs)
		if err != nil {
			return err
		}
		if err := m.repairKeys(ctx, misfits); err != nil {
			return err
		}

		if len(misfits) == 0 {
			budget -= len(page.KVs)
		}
		if !page.More {
			s.ranges = s.ranges[1:]
		} else if len(page.KVs) > 0 {
			r.from = page.KVs[len(page.KVs)-1].Key + "\x00"
		}
	}
	s.nextStep = time.Now().Add(scanStepTime)
	return nil
}

// scanRanges returns the ranges in which keys with TTLs are mirrored.
func (m *mirror) scanRanges() (ranges []scanRange) {
	for _, p := range m.partitions {
		if p.skipLeased {
			continue
		}
		for _, options := range p.ranges(p.sourceTag) {
			ranges = append(ranges, scanRange{partition: p, options: options})
		}
	}
	return ranges
}

// findMisfits returns the source keys in a page that have a stored TTL, and are missing or have the wrong TTL in the target.
func (m *mirror) findMisfits(ctx context.Context, p *partition, page []client.KeyValue) (keys []string, err error) {
	wanted := slices.DeleteFunc(slices.Clone(page), func(kv client.KeyValue) bool { return !hasStoredTTL(&kv) })
	if len(wanted) == 0 {
		return nil, nil
	}
	m.scan.needed = true

	first, last := p.targetKey(wanted[0].Key), p.targetKey(wanted[len(wanted)-1].Key)
	target := make(map[string]client.KeyValue, len(wanted))
	for kv, err := range m.target.Range(ctx, client.From(first), client.To(last+"\x00"), client.IncludeReserved(), client.KeysOnly()) {
		if err != nil {
			return nil, err
		}
		target[kv.Key] = kv
	}

	for _, want := range wanted {
		have, exists := target[p.targetKey(want.Key)]
		if !exists || !m.hasMetadata(&want, &have) {
			keys = append(keys, want.Key)
		}
	}
	return keys, nil
}
