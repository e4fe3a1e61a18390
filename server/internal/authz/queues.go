package authz

import (
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// A permission on a queue covers no range, because the keys of other queues can lie in between. Requests that name a queue
// skip those keys, and so require only its parts. Clients also read and watch a queue as a range, which is called a scan:
// that is allowed, but returns only the keys that the caller may read.

// MayAccessQueuePart reports whether the caller may read or write the keys that a queue has in one of its parts.
func (c *Caller) MayAccessQueuePart(kind kvdpb.Grant_Kind, prefix queue.Prefix, part string) bool {
	return c.unrestricted || (c.loginErr == nil && c.user.MayAccessQueuePart(kind, prefix, part))
}

// RequireQueueParts requires permission to read or write parts of a queue.
func (c *Caller) RequireQueueParts(kind kvdpb.Grant_Kind, prefix queue.Prefix, parts ...string) Permission {
	if err := c.ban.check(); err != nil && kind != ReadGrant {
		return Permission{denial: err}
	}
	for _, part := range parts {
		if !c.MayAccessQueuePart(kind, prefix, part) {
			from, to := prefix.Range(part)
			return c.readPermissionUnless(c.newRangeDenial(kind, []byte(from), []byte(to)))
		}
	}
	return c.readPermissionUnless(nil /* denial */)
}

// RequireScan requires permission to read all keys of a range, or those of one queue in it. The handler must apply ScanFilter.
func (c *Caller) RequireScan(start, end []byte) Permission {
	return c.readPermissionUnless(c.scanDenial(start, end))
}

// RequireSameScan is RequireScan for a scan that began with the ScanFilter of an earlier caller. If that did not filter, it
// requires the whole range.
func (c *Caller) RequireSameScan(earlier *Caller, start, end []byte) Permission {
	if earlier.ScanFilter(start, end) == nil {
		return c.RequireReadRange(start, end)
	}
	return c.RequireScan(start, end)
}

// MayScan reports whether the caller may read all keys of a range, or those of one queue in it.
func (c *Caller) MayScan(start, end []byte) bool {
	return c.MayAccessRange(ReadGrant, start, end) || (c.loginErr == nil && c.user.MayScanQueue(start, end))
}

// ScanFilter returns a function that reports whether a scan may return a key, or nil if it may return all keys.
func (c *Caller) ScanFilter(start, end []byte) func(key []byte) bool {
	if c.onlyCountsDenials || c.MayAccessRange(ReadGrant, start, end) {
		return nil
	}
	return func(key []byte) bool { return c.MayAccessKey(ReadGrant, key) }
}

// scanDenial returns why the caller may not scan a range, or nil if it may.
func (c *Caller) scanDenial(start, end []byte) *apierr.Error {
	if c.MayScan(start, end) {
		return nil
	}
	return c.newRangeDenial(ReadGrant, start, end)
}
