package consul

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// registration collects the writes that register a service or a check.
type registration struct {
	*call
	path         recordPath       // the service or machine being registered
	dir          *directory       // nil: the caller may not read the catalog
	dirComplete  bool             // see latestDirectory
	conditions   []client.Compare // that the records which the registration keeps are still as in dir
	replaced     recordPath       // another service with the same ID, which is removed
	pendingOps   []client.Op
	unchangedOps []client.Op // writes without an effect, if dirComplete is set
	leases       []uint64    // granted for this registration, and revoked if it fails
	addsRecords  bool        // the catalog grows
	user         string      // see sealCheck; empty until it is looked up
}

// newRegistration returns an empty registration. Callers that may write a service but not read the catalog can
// register, too. Their registration replaces the present state without comparing it.
func (c *call) newRegistration(p recordPath) (*registration, error) {
	known, complete, err := c.latestDirectory()
	if errors.Is(err, client.ErrDenied) {
		known, err = nil, nil
	}
	return &registration{call: c, path: p, dir: known, dirComplete: complete}, err
}

// putService adds the service. As in Consul, it replaces a service with the same ID on the machine.
func (r *registration) putService(s *service) {
	write := client.OpPut(r.keyLayout.recordKey(r.path), encodeJSON(s))
	if r.dir != nil {
		old, ok := r.dir.exactService(r.path)
		r.addsRecords = !ok
		if ok && old.recordPath != r.path {
			r.replaced = old.recordPath
			subtree := r.keyLayout.subtreeSpan(r.replaced)
			r.pendingOps = append(r.pendingOps, client.OpDeleteRange(client.From(subtree.from), client.To(subtree.to)))
		}
		if ok && old.recordPath == r.path && old.value == string(encodeJSON(s)) { // many applications repeat their registration
			r.unchangedOps = append(r.unchangedOps, write)
			r.conditions = append(r.conditions, client.IfValue(r.keyLayout.recordKey(r.path), client.Equal, encodeJSON(s)))
			return
		}
	}
	r.pendingOps = append(r.pendingOps, write)
}

// putCheck adds a check. If the check exists already, it keeps its status, so an application that repeats its registration
// stays healthy.
func (r *registration) putCheck(record *checkRecord) error {
	p := r.path
	p.checkID = record.CheckID
	if record.Alias != nil && *record.Alias == (aliasTarget{p.machine, p.id}) {
		return badRequest("Invalid check: a check cannot be an alias of its own service or node")
	}

	var old *directoryCheck
	if r.dir != nil {
		if existing, ok := r.dir.exactCheck(p); ok && existing.recordPath == p {
			old = existing
		} else if ok { // the ID moves here from another service
			r.dropCheck(existing.recordPath)
		}
	}

	r.addsRecords = r.addsRecords || old == nil
	if old != nil {
		record.Status, record.Output = old.Status, old.Output
		r.conditions = append(r.conditions, client.IfModRevision(r.keyLayout.recordKey(p), client.Equal, old.recordRevision))
	} else if record.runsOnNodes() && r.dir != nil && r.dir.countNodeChecks() >= maxNodeChecks {
		return badRequest("Invalid check: the limit of %d active checks is reached: remove some, or use TTL checks", maxNodeChecks)
	}

	if err := r.sealCheck(r.keyLayout.recordKey(p), record); err != nil {
		return err
	}

	write := client.OpPut(r.keyLayout.recordKey(p), encodeJSON(record))
	healthy := record.needsLease() && record.Status != probe.Critical
	switch {
	case old != nil && old.TTL == record.TTL: // it keeps its lease, if that has not expired
		restartsCountdown := record.DeregisterAfter != 0 && old.currentStatus() == probe.Critical // see resetRevision
		if !restartsCountdown && string(encodeJSON(old.checkRecord)) == string(encodeJSON(record)) {
			r.unchangedOps = append(r.unchangedOps, write)
			return nil
		}
	case healthy && (old == nil || old.aliveLease != 0):
		lease, err := r.grantLease(record.TTL)
		if err != nil {
			return err
		}
		r.pendingOps = append(r.pendingOps, client.OpPut(r.keyLayout.recordKey(p)+aliveSuffix, nil, client.WithLease(lease)))
	case old != nil && old.aliveLease != 0:
		r.pendingOps = append(r.pendingOps, client.OpDelete(r.keyLayout.recordKey(p)+aliveSuffix))
	}

	r.pendingOps = append(r.pendingOps, write)
	return nil
}

func (r *registration) grantLease(ttl time.Duration) (uint64, error) {
	lease, err := r.client.Grant(r.ctx, max(ttl, client.MinLeaseTTL), client.ForLock(string(r.keyLayout)))
	if err == nil {
		r.leases = append(r.leases, lease)
	}
	return lease, err
}

// dropCheck removes a check, unless that happens already because its service is replaced.
func (r *registration) dropCheck(p recordPath) {
	if p.id != "" && r.replaced == servicePath(p.service, p.machine, p.id) {
		return
	}
	r.pendingOps = append(r.pendingOps, client.OpDelete(r.keyLayout.recordKey(p)), client.OpDelete(r.keyLayout.recordKey(p)+aliveSuffix))
}

// dropOtherChecks removes the service's checks whose IDs are not in keep.
func (r *registration) dropOtherChecks(keep map[string]bool) {
	if r.dir == nil {
		return
	}
	_, checks, _ := r.dir.recordsOnMachine(r.path.machine)
	for _, existing := range checks {
		if existing.service == r.path.service && existing.id == r.path.id && !keep[existing.checkID] {
			r.dropCheck(existing.recordPath)
		}
	}
}

// commit writes everything in one transaction. If nothing has changed, it only checks the caller's write permission. After
// errOutdatedRecord, the registration must be retried.
func (r *registration) commit() error {
	if err := r.checkCatalogSpace(); err != nil && r.addsRecords {
		r.revokeLeases(r.leases...)
		return err
	}

	if !r.dirComplete { // the caller may not compare records either
		r.pendingOps, r.conditions = append(r.pendingOps, r.unchangedOps...), nil
	}
	if len(r.pendingOps) == 0 {
		if allowed, err := r.mayWrite(r.keyLayout.recordKey(r.path)); allowed || err != nil {
			return err
		}
		r.pendingOps = r.unchangedOps
	}

	res, err := r.client.Txn(r.ctx, client.Txn{If: r.conditions, Then: r.pendingOps})
	r.recordWrite(res.Revision)
	if err == nil && res.Succeeded {
		return nil
	}

	if err == nil {
		err = errOutdatedRecord
	}
	if !errors.Is(err, client.ErrOutcomeUnknown) {
		r.revokeLeases(r.leases...)
	}
	return err
}

// registerService executes PUT /v1/agent/service/register.
func (c *call) registerService() (any, error) {
	var d serviceDefinition
	if err := c.decodeStrictBody(&d); err != nil {
		return nil, err
	}
	s, checks, err := d.toService()
	if err != nil {
		return nil, err
	}
	return nil, repeatWhileOutdated(func() error { return c.tryRegisterService(s, checks) })
}

// repeatWhileOutdated calls write again while others change the records first that it was going to change.
func repeatWhileOutdated(write func() error) error {
	for {
		if err := write(); !errors.Is(err, errOutdatedRecord) {
			return err
		}
	}
}

func (c *call) tryRegisterService(s *service, checks []*checkDefinition) error {
	m := c.callerMachine()
	r, err := c.newRegistration(servicePath(s.Service, m.name, s.ID))
	if err != nil {
		return err
	}
	r.putService(s)

	keep := map[string]bool{}
	for i, d := range checks {
		if d.isEmpty() {
			c.log.Warn("ignoring an empty health check in a service registration", "service", s.Service, "id", s.ID, "host", m.name)
			continue
		}
		record, err := d.toRecord()
		if err != nil {
			return err
		}

		if record.CheckID == "" {
			record.CheckID = "service:" + s.ID
			if len(checks) > 1 {
				record.CheckID = fmt.Sprintf("service:%s:%d", s.ID, i+1)
			}
		}
		if record.Name == "" {
			record.Name = fmt.Sprintf("Service '%s' check", s.Service)
		}

		keep[record.CheckID] = true
		err = c.authorizeCheck(record, m)
		if err == nil {
			err = r.putCheck(record)
		}
		if err != nil {
			return err
		}
	}

	if replace, err := c.boolParam("replace-existing-checks"); err != nil {
		return err
	} else if replace {
		r.dropOtherChecks(keep)
	}
	return r.commit()
}

// registerCheck executes PUT /v1/agent/check/register.
func (c *call) registerCheck() (any, error) {
	var d checkDefinition
	if err := c.decodeStrictBody(&d); err != nil {
		return nil, err
	}
	switch {
	case d.Name == "":
		return nil, badRequest("Missing check name")
	case d.Status != "" && !isValidStatus(d.Status):
		return nil, badRequest("Bad check status")
	}
	return nil, repeatWhileOutdated(func() error { return c.tryRegisterCheck(&d) })
}

func (c *call) tryRegisterCheck(d *checkDefinition) error {
	record, err := d.toRecord()
	if err != nil {
		return err
	}
	if record.CheckID == "" {
		record.CheckID = d.Name
	}

	m := c.callerMachine()
	p := recordPath{machine: m.name}
	if d.ServiceID != "" {
		s, err := c.findCallerService(d.ServiceID)
		if err != nil {
			return err
		}
		if s == nil {
			return notFound("ServiceID %q does not exist", d.ServiceID)
		}
		p = s.recordPath
	}
	if err := c.authorizeCheck(record, m); err != nil {
		return err
	}

	r, err := c.newRegistration(p)
	if err != nil {
		return err
	}
	if p.id != "" {
		r.conditions = append(r.conditions, client.IfExists(c.keyLayout.recordKey(p)))
	}
	if err := r.putCheck(record); err != nil {
		return err
	}
	return r.commit()
}

// findCallerService returns the service with an ID on the caller's machine, or nil.
func (c *call) findCallerService(id string) (*directoryService, error) {
	d, _, err := c.latestDirectory()
	if err != nil {
		return nil, err
	}
	s, ok := d.exactService(recordPath{machine: c.callerMachine().name, id: id})
	if !ok {
		return nil, nil
	}
	return &s, nil
}

// findCallerCheck returns the check with an ID on the caller's machine, or nil.
func (c *call) findCallerCheck(id string) (*directoryCheck, error) {
	d, _, err := c.latestDirectory()
	if err != nil {
		return nil, err
	}
	existing, _ := d.exactCheck(recordPath{machine: c.callerMachine().name, checkID: id})
	return existing, nil
}

// authorizeCheck returns an error if nodes must not run a check for this caller. Otherwise it adds the machine to r.
func (c *call) authorizeCheck(r *checkRecord, m machine) error {
	if r.Alias != nil {
		if r.Alias.Machine == "" {
			r.Alias.Machine = m.name
		}
		// An alias shows the health of another service, which only readers of the catalog may see.
		if _, err := c.freshDirectory(); err != nil {
			return err
		}
	}

	switch {
	case r.Target == nil && r.Alias == nil:
		return nil
	case c.node.Rights() == kvdpb.AccessState_RIGHTS_ON && !c.node.Vouches():
		// The nodes would have to write as the caller, and only certificates let them act for users.
		return badRequest("Invalid check: if authentication is enabled, only nodes with certificates can run %s checks: use a TTL check", r.Type)
	case r.Alias != nil:
		return nil
	case c.prober == nil:
		return badRequest("Invalid check: %s", nodeChecksOffText(r.Type))
	case c.request.Header.Get("X-Forwarded-For") != "":
		// The proxy may run on the node's host. Then any client behind it could make the node probe its own ports.
		return badRequest("Invalid check: the request came through a proxy, which hides the client's address: use a TTL check")
	}

	r.Machine = m.addr
	return nil
}

// mayWrite reports whether the caller may write a key. If it returns false, the caller may still have permission:
// only an actual write shows that.
func (c *call) mayWrite(key string) (allowed bool, err error) {
	if c.node.Rights() != kvdpb.AccessState_RIGHTS_ON {
		return true, nil
	}

	caller, err := c.client.Admin().WhoAmI(c.ctx)
	for _, r := range caller.Rights {
		if r.Kind == "write" && (r.Prefix == key || (!r.Exact && strings.HasPrefix(key, r.Prefix))) {
			return true, err
		}
	}
	return false, err
}
