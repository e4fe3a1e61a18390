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

	isLatest := false
	for {
		stored, ok := d.exactCheck(p)
		switch {
		case ok && stored.Type == "ttl":
			revision, err := setStatus(c.ctx, c.client, c.keyLayout, stored, status, output)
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

// setStatus stores the status of a check. If the status is unchanged, it only renews the check's lease, which writes no
// key. It returns the revision of its write, or 0 if there was none. With errOutdatedRecord, nothing was written, and it
// returns a revision at which the conflicting change is visible.
func setStatus(
	ctx context.Context, c *client.Client, keys layout, stored *directoryCheck, status probe.Status, output string,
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
		Then: []client.Op{client.OpPut(key, encodeJSON(record))},
	}
	switch {
	case expires && lease == 0:
		// A new status gets a new lease. Otherwise a node whose directory still has the old status could renew it.
		var err error
		lease, err = c.Grant(ctx, max(stored.TTL, client.MinLeaseTTL), client.ForLock(string(keys)))
		if err != nil {
			return 0, err
		}
		t.Then = append(t.Then, client.OpPut(key+aliveSuffix, nil, client.WithLease(lease)))
	case !expires && stored.aliveLease != 0:
		t.Then = append(t.Then, client.OpDelete(key+aliveSuffix))
	}

	res, err := c.Txn(ctx, t)
	if err == nil && !res.Succeeded {
		err = errOutdatedRecord
	}

	// Revoke the lease that is no longer needed: the old one after a commit, or the new one after a failure.
	unused := stored.aliveLease
	if err != nil {
		unused = lease
	}
	hasUnusedLease := unused != 0 && lease != stored.aliveLease
	if hasUnusedLease && !errors.Is(err, client.ErrOutcomeUnknown) {
		_ = c.Revoke(ctx, unused) // if this fails, the lease expires
	}
	return res.Revision, err
}
