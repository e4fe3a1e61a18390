package consul

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// An application reports the status of a TTL check in heartbeats, and the check becomes critical if they stop. The status
// and output are stored in the check's record. Unless the check is critical, it also has an alive key, attached to a lease
// with the check's TTL. What a heartbeat does depends on what it changes:
//
//	change                  record     lease
//	none                    unchanged  renewed
//	output only             written    renewed
//	to passing or warning   written    replaced by a new one
//	to critical             written    revoked
//
// A change of only the output counts as none until the record is outputUpdateInterval old, unless the check is critical and
// has no output yet.
//
// The previous state comes from the directory, this node's cache of the catalog, which may be stale. setStatus therefore
// checks the record's revision. If that has changed, heartbeat lets the directory catch up and retries.

// outputUpdateInterval is how old an unchanged status must be before a new output is written. Many applications put the
// time into their output, so otherwise each heartbeat would be a write. The first output of a critical check is written
// immediately, because it explains the problem.
const outputUpdateInterval = 5 * time.Minute

// passCheck, warnCheck and failCheck execute PUT /v1/agent/check/pass/ID and so on.
func (c *call) passCheck() (any, error) { return nil, c.heartbeat(probe.Passing, c.params.Get("note")) }
func (c *call) warnCheck() (any, error) { return nil, c.heartbeat(probe.Warning, c.params.Get("note")) }
func (c *call) failCheck() (any, error) {
	return nil, c.heartbeat(probe.Critical, c.params.Get("note"))
}

// updateCheck executes PUT /v1/agent/check/update/ID.
func (c *call) updateCheck() (any, error) {
	var in struct {
		Status probe.Status
		Output string
	}
	if err := c.decodeStrictBody(&in); err != nil {
		return nil, err
	}
	if !isValidStatus(in.Status) {
		return nil, badRequest("Invalid check status: '%s'", in.Status)
	}
	return nil, c.heartbeat(in.Status, in.Output)
}

func (c *call) heartbeat(status probe.Status, output string) error {
	p := recordPath{nodeName: c.callerNode().name, checkID: c.pathSuffix}

	// Try the local directory first. It almost always has the check, and catching up on every heartbeat would be too costly.
	d, err := c.currentDirectory()
	if err != nil {
		return err
	}

	var spare spareLease
	defer spare.revoke(c.ctx, c.client)

	isLatest := false
	for {
		stored, ok := d.exactCheck(p)
		switch {
		case ok && stored.Type == "ttl":
			revision, err := setStatus(c.ctx, c.client, c.keyLayout, stored, status, output, &spare)
			c.recordWrite(revision)
			if !errors.Is(err, errOutdatedRecord) {
				return err
			}
		case isLatest && ok:
			return serverError("CheckID %q does not have associated TTL", c.pathSuffix)
		case isLatest:
			return c.errUnknownCheck()
		}

		d, _, err = c.latestDirectory()
		if err != nil {
			return err
		}
		isLatest = true
	}
}

// errOutdatedRecord is returned if a record has changed since the directory read it.
var errOutdatedRecord = errors.New("the record was modified concurrently")

// spareLease is a lease that setStatus has granted, but not yet attached to a key. A retry reuses it: with a grant between
// its read and its write, it would keep losing to registrations, which need none.
type spareLease struct {
	id      uint64 // 0 if there is none
	ttl     time.Duration
	staleAt time.Time // a later use would shorten the check's TTL by more than a tenth
}

// prepare grants a lease with a TTL, unless s has a recent one.
func (s *spareLease) prepare(ctx context.Context, c *client.Client, keys layout, ttl time.Duration) error {
	if s.id != 0 && s.ttl == ttl && time.Now().Before(s.staleAt) {
		return nil
	}

	s.revoke(ctx, c)
	id, err := c.Grant(ctx, ttl, client.ForLock(string(keys)))
	if err != nil {
		return err
	}
	*s = spareLease{id: id, ttl: ttl, staleAt: time.Now().Add(ttl / 10)}
	return nil
}

func (s *spareLease) revoke(ctx context.Context, c *client.Client) {
	if s.id != 0 {
		_ = c.Revoke(ctx, s.id) // if this fails, the lease expires
		s.id = 0
	}
}

// setStatus stores the status of a check. If the status is unchanged, it only renews the check's lease, which writes no
// key. It returns the revision of its write, or 0 if there was none. With errOutdatedRecord, nothing was written, and it
// returns a revision at which the conflicting change is visible. The caller revokes spare after its last attempt.
func setStatus(
	ctx context.Context, c *client.Client, keys layout, stored *directoryCheck, status probe.Status, output string, spare *spareLease,
) (uint64, error) {
	output = output[:min(len(output), probe.MaxOutput)]
	expires := stored.needsLease() && status != probe.Critical
	firstOutput := status == probe.Critical && stored.Output == ""
	outputCanWait := !firstOutput && time.Since(client.TimeOf(stored.recordRevision)) < outputUpdateInterval
	keepsOutput := output == stored.Output || outputCanWait
	hasLease := stored.aliveLease != 0
	unchanged := status == stored.Status && expires == hasLease && keepsOutput
	key := keys.recordKey(stored.recordPath)

	// There will be no conditional write to detect a changed record, so read it.
	if unchanged {
		res, err := c.GetWithInfo(ctx, key)
		switch {
		case errors.Is(err, client.ErrDenied): // the user may write the check, but not read it
		case err != nil:
			return 0, err
		case res.KV.ModRevision != stored.recordRevision:
			return res.Revision, errOutdatedRecord
		}
		if !expires {
			return 0, nil
		}
	}

	// Renew the current lease if the status stays the same.
	lease := stored.aliveLease
	if hasLease && expires && status == stored.Status {
		_, err := c.KeepAlive(ctx, lease)
		switch {
		case errors.Is(err, client.ErrLeaseNotFound): // the lease has expired, or belongs to another user
			lease = 0
		case err != nil || unchanged:
			return 0, err
		}
	} else {
		lease = 0
	}

	record := stored.checkRecord
	record.Status = status
	record.Output = output
	t := client.Txn{
		If:   []client.Compare{client.IfModRevision(key, client.Equal, stored.recordRevision)},
		Then: []client.Op{client.OpPut(key, encodeJSON(record), client.AllowReserved())},
	}
	attachesLease := expires && lease == 0
	switch {
	case attachesLease:
		// A new status gets a new lease. Otherwise a node whose directory still has the old status could renew it.
		if err := spare.prepare(ctx, c, keys, max(stored.TTL, client.MinLeaseTTL)); err != nil {
			return 0, err
		}
		lease = spare.id
		t.Then = append(t.Then, client.OpPut(key+aliveSuffix, nil, client.WithLease(lease), client.AllowReserved()))
	case !expires && stored.aliveLease != 0:
		t.Then = append(t.Then, client.OpDelete(key+aliveSuffix))
	}

	res, err := c.Txn(ctx, t)
	if err == nil && !res.Succeeded {
		err = errOutdatedRecord
	}

	mayHaveCommitted := err == nil || errors.Is(err, client.ErrOutcomeUnknown)
	if attachesLease && mayHaveCommitted {
		spare.id = 0
	}
	if err == nil && hasLease && lease != stored.aliveLease {
		_ = c.Revoke(ctx, stored.aliveLease) // if this fails, the lease expires
	}
	return res.Revision, err
}
