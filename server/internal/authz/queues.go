package authz

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/queue"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/shard/access"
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

// QueueConsumer returns which queues the caller may consume. It is meaningful only after RequireSomeQueue has succeeded.
func (c *Caller) QueueConsumer() access.QueueConsumer {
	if c.unrestricted || c.onlyCountsDenials || c.user == nil {
		return access.QueueConsumer{}
	}
	return c.user.QueueConsumer()
}

// RequireSomeQueue requires a grant for at least one of the selected queues, whether or not that exists. The handler must apply
// QueueConsumer.
func (c *Caller) RequireSomeQueue(s queue.Selector) Permission {
	return c.readPermissionUnless(c.selectorDenial(s))
}

func (c *Caller) selectorDenial(s queue.Selector) *apierr.Error {
	if c.unrestricted || c.loginErr != nil {
		return c.loginErr
	}
	for range c.user.QueueConsumer().KeyRanges(s) {
		return nil
	}

	description := fmt.Sprintf("%s may not consume any queue under %q", c.user.Name, s.NamePrefix)
	if c.user == c.rules.Anonymous() {
		return c.newLoginRequiredError(description + ": ")
	}
	grant := queue.Root + s.NamePrefix
	if queue.IsPrefix(grant) { // that would be the permission for one queue
		grant = strings.TrimRight(grant, "/")
	}
	command := c.grantCommand("read,write", grant)
	if !strings.ContainsAny(s.NamePrefix, "{}") { // a name without a tag is stored in braces
		command += " && " + c.grantCommand("read,write", queue.Root+"{"+s.NamePrefix)
	}
	return apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s%s%s", description, adminAdvice, command)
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
