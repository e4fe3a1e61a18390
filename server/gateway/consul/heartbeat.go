package consul

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// outputUpdateInterval is the age of a status from which a new output is written although the status is the same. Many
// programs put the time into their output, so otherwise each heartbeat would be a write. The first output of a critical
// check is written at once, because it explains the problem.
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

func (c *call) heartbeat(now probe.Status, output string) error {
	p := recordPath{machine: c.callerMachine().name, checkID: c.pathSuffix}
	// The current directory has nearly every check, and heartbeats are too many to wait for the latest one each time.
	d, err := c.currentDirectory()
	for isLatest := false; err == nil; isLatest = true {
		at, ok := d.exactCheck(p)
		switch {
		case ok && at.Type == "ttl":
			var revision uint64
			revision, err = setStatus(c.ctx, c.client, c.keyLayout, at, now, output)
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
	}
	return err
}

// errOutdatedRecord is returned if a record has changed since the directory read it.
var errOutdatedRecord = errors.New("the record was modified concurrently")

// setStatus stores the status of a check. While the status stays the same, it only renews the check's lease, which
// writes no key. It returns the revision of its write; 0: there was none. After errOutdatedRecord, nothing was written,
// and the revision is one at which the record had changed.
func setStatus(ctx context.Context, c *client.Client, keys layout, at *directoryCheck, now probe.Status, output string) (uint64, error) {
	output = output[:min(len(output), probe.MaxOutput)]
	expires := at.needsLease() && now != probe.Critical
	firstOutput := now == probe.Critical && at.Output == ""
	keepsOutput := output == at.Output || (!firstOutput && time.Since(client.TimeOf(at.recordRevision)) < outputUpdateInterval)
	same := now == at.Status && expires == (at.aliveLease != 0) && keepsOutput
	key := keys.recordKey(at.recordPath)
	if same { // nothing will be written whose condition could show that the record has changed
		res, err := c.GetWithInfo(ctx, key)
		switch {
		case errors.Is(err, client.ErrDenied): // the user may write the check, but not read it
		case err != nil:
			return 0, err
		case res.KV.ModRevision != at.recordRevision:
			return res.Revision, errOutdatedRecord
		}
		if !expires {
			return 0, nil
		}
	}
	lease := at.aliveLease
	if lease != 0 && expires && now == at.Status {
		_, err := c.KeepAlive(ctx, lease)
		switch {
		case errors.Is(err, client.ErrLeaseNotFound): // the lease has expired, or belongs to another user
			lease = 0
		case err != nil || same:
			return 0, err
		}
	} else {
		lease = 0
	}
	record := at.checkRecord
	record.Status, record.Output = now, output
	t := client.Txn{If: []client.Compare{client.IfModRevision(key, client.Equal, at.recordRevision)}, Then: []client.Op{client.OpPut(key, encodeJSON(record))}}
	switch {
	case expires && lease == 0:
		// A new status gets a new lease. Otherwise a node whose directory still has the old status could renew it.
		var err error
		lease, err = c.Grant(ctx, max(at.TTL, client.MinLeaseTTL), client.ForLock(string(keys)))
		if err != nil {
			return 0, err
		}
		t.Then = append(t.Then, client.OpPut(key+aliveSuffix, nil, client.WithLease(lease)))
	case !expires && at.aliveLease != 0:
		t.Then = append(t.Then, client.OpDelete(key+aliveSuffix))
	}
	res, err := c.Txn(ctx, t)
	if err == nil && !res.Succeeded {
		err = errOutdatedRecord
	}
	unused := at.aliveLease
	if err != nil {
		unused = lease
	}
	if unused != 0 && lease != at.aliveLease && !errors.Is(err, client.ErrOutcomeUnknown) {
		_ = c.Revoke(ctx, unused) // if this fails, the lease expires
	}
	return res.Revision, err
}
