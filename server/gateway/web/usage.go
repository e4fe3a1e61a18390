package web

import (
	"cmp"
	"context"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
)

// A page of a directory is measured in two passes. Suppose that it lists a/ with 10 keys, b/ with 20,000 and c/ with 10,
// all of them small:
//
//  1. sampleEntries scans in key order. It covers a/ and stops after maxSampleKeys keys of b/. Another scan starts at c/.
//     Now a/ and c/ are exact, and b/ is a lower bound.
//  2. measure counts the keys of b/, and scales the sampled bytes by 20,000 / maxSampleKeys. Now b/ is estimated.

// Shards keep no statistics per prefix, so sizes come from a scan. These limits keep browsing cheap on a large cluster.
const (
	// Beyond maxSampleKeys or maxSampleBytes, the size of a directory is extrapolated from its key count.
	maxSampleKeys  = 5000
	maxSampleBytes = 4 << 20
	// measureTimeout bounds the scans for one page. Entries that were not scanned in time are returned without usage.
	measureTimeout = 3 * time.Second
)

// accuracy says how reliable a usage is.
type accuracy string

const (
	accuracyExact      accuracy = "exact"
	accuracyEstimated  accuracy = "estimated" // the key count is exact
	accuracyLowerBound accuracy = "lower_bound"
)

// usage is the number of keys in an entry, and the size of their names and current values.
type usage struct {
	Keys     uint64   `json:"keys"`
	Bytes    uint64   `json:"bytes"`
	Accuracy accuracy `json:"accuracy"`
}

// showUsage responds with a page of a directory, including the usage of each entry.
func showUsage(ctx context.Context, c *call) error {
	limit, err := c.uintParam("limit", maxPageSize)
	if err != nil {
		return err
	}

	keys, err := c.client.Internal().Readable(ctx)
	if err != nil {
		return err
	}
	page, err := c.readDirectory(ctx, keys, cmp.Or(int(limit), defaultPageSize))
	if err != nil {
		return err
	}

	// Cancel instead of setting a deadline, because nodes count an exceeded deadline as a failed request.
	scanCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	timer := time.AfterFunc(measureTimeout, cancel)
	defer timer.Stop()
	if err := measure(scanCtx, keys, c.textParam("prefix"), page.Entries); err != nil && scanCtx.Err() == nil {
		return err
	}
	return c.respond(page)
}

// measure sets the usage of consecutive entries under a prefix. Partial results remain valid after an error. Large
// directories are counted last, so that they cannot starve the small ones.
func measure(ctx context.Context, keys *client.Readable, prefix string, entries []directoryEntry) error {
	rest := entries
	for len(rest) > 0 {
		done, err := sampleEntries(ctx, keys, prefix, rest)
		if err != nil {
			return err
		}
		rest = rest[done:]
	}

	for i := range entries {
		u := &entries[i].Usage
		if u.Accuracy != accuracyLowerBound {
			continue
		}
		count, err := keys.Count(ctx, client.Prefix(entries[i].name), client.IncludeReserved())
		if err != nil {
			return err
		}
		*u = usage{Keys: count, Bytes: u.Bytes * count / u.Keys, Accuracy: accuracyEstimated}
	}
	return nil
}

// sampleEntries measures entries in a single scan, which stops in the first directory that exceeds the sample limits. It
// returns the number of entries that it has covered.
func sampleEntries(ctx context.Context, keys *client.Readable, prefix string, entries []directoryEntry) (done int, err error) {
	for kv, err := range keys.Range(ctx, client.Prefix(prefix), client.From(entries[0].name), client.IncludeReserved()) {
		if err != nil {
			return done, err
		}

		// Entries that the scan has passed are complete.
		for kv.Key > entries[done].name && !entries[done].contains(kv.Key) {
			entries[done].Usage.Accuracy = accuracyExact
			done++
			if done == len(entries) {
				return done, nil
			}
		}
		if !entries[done].contains(kv.Key) {
			continue // created after the listing
		}

		u := &entries[done].Usage
		if u.Keys >= maxSampleKeys || u.Bytes >= maxSampleBytes {
			return done + 1, nil
		}
		u.Keys++
		u.Bytes += uint64(len(kv.Key) + len(kv.Value))
		u.Accuracy = accuracyLowerBound
	}

	for ; done < len(entries); done++ {
		entries[done].Usage.Accuracy = accuracyExact
	}
	return done, nil
}

func (e *directoryEntry) contains(key string) bool {
	if e.Folder {
		return strings.HasPrefix(key, e.name)
	}
	return key == e.name
}
