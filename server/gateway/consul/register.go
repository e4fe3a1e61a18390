package consul

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// registration collects the writes that register a service or a check.
type registration struct {
	*call
	path         recordPath       // the service or catalog node being registered
	dir          *directory       // nil if the caller may not read the catalog
	dirComplete  bool             // see latestDirectory
	conditions   []client.Compare // verify that the kept records still match dir
	replaced     recordPath       // another service with the same ID, which is removed
	pendingOps   []client.Op
	unchangedOps []client.Op // no-op writes, skipped if dirComplete is set
	aliveKeys    []aliveKey  // to be put with new leases
	addsRecords  bool        // the catalog grows
	user         string      // see sealCheck; empty until it is looked up
}

// aliveKey is the key of a TTL check that is attached to its lease.
type aliveKey struct {
	key string
	ttl time.Duration
}

// newRegistration returns an empty registration. Callers that may write a service but not read the catalog can
// register, too. Their registration replaces the present state without comparing it.
func (c *call) newRegistration(p recordPath) (*registration, error) {
	dir, complete, err := c.latestDirectory()
	if errors.Is(err, client.ErrDenied) {
		dir, err = nil, nil
	}
	return &registration{
		call:        c,
		path:        p,
		dir:         dir,
		dirComplete: complete,
	}, err
}

// putService adds the service. As in Consul, it replaces a service with the same ID on the catalog node.
func (r *registration) putService(s *service) {
	write := client.OpPut(r.keyLayout.recordKey(r.path), encodeJSON(s), client.AllowReserved())
	if r.dir != nil {
		old, ok := r.dir.exactService(r.path)
		r.addsRecords = !ok
		if ok && old.recordPath != r.path {
			r.replaced = old.recordPath
			subtree := r.keyLayout.subtreeSpan(r.replaced)
			r.pendingOps = append(r.pendingOps, client.OpDeleteRange(client.From(subtree.from), client.To(subtree.to)))
		}

		// Many applications re-register periodically, so avoid rewriting an identical record.
		samePath := ok && old.recordPath == r.path
		if samePath && old.value == string(encodeJSON(s)) {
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
	path := r.path
	path.checkID = record.CheckID
	if record.Alias != nil && *record.Alias == (aliasTarget{path.nodeName, path.id}) {
		return badRequest("Invalid check: a check cannot be an alias of its own service or node")
	}

	var old *directoryCheck
	if r.dir != nil {
		if existing, ok := r.dir.exactCheck(path); ok && existing.recordPath == path {
			old = existing
		} else if ok { // the ID moves here from another service
			r.dropCheck(existing.recordPath)
		}
	}

	key := r.keyLayout.recordKey(path)
	r.addsRecords = r.addsRecords || old == nil
	if old != nil {
		record.Status = old.Status
		record.Output = old.Output
		r.conditions = append(r.conditions, client.IfModRevision(key, client.Equal, old.recordRevision))
	} else if record.runsOnNodes() && r.dir != nil && r.dir.countNodeChecks() >= maxNodeChecks {
		return badRequest("Invalid check: the limit of %d active checks is reached: remove some, or use TTL checks", maxNodeChecks)
	}

	if err := r.sealCheck(key, record); err != nil {
		return err
	}

	write := client.OpPut(key, encodeJSON(record), client.AllowReserved())
	oldLacksLease := old != nil && old.aliveLease == 0
	healthy := record.needsLease() && record.Status != probe.Critical
	switch {
	case old != nil && old.TTL == record.TTL:
		// The check keeps its lease, unless that has expired.
		restartsCountdown := record.DeregisterAfter != 0 && old.currentStatus() == probe.Critical // see resetRevision
		if !restartsCountdown && string(encodeJSON(old.checkRecord)) == string(encodeJSON(record)) {
			r.unchangedOps = append(r.unchangedOps, write)
			return nil
		}
	case healthy && !oldLacksLease:
		r.aliveKeys = append(r.aliveKeys, aliveKey{key: key + aliveSuffix, ttl: max(record.TTL, client.MinLeaseTTL)})
	case old != nil && old.aliveLease != 0:
		r.pendingOps = append(r.pendingOps, client.OpDelete(key+aliveSuffix))
	}

	r.pendingOps = append(r.pendingOps, write)
	return nil
}

// putAliveKeys grants the leases of the new TTL checks concurrently, and adds their keys. After an error, leases has those that were granted.
func (r *registration) putAliveKeys() (leases []uint64, _ error) {
	leases = make([]uint64, len(r.aliveKeys))
	var grants errgroup.Group
	grants.SetLimit(maxLeaseRequests)
	for i, alive := range r.aliveKeys {
		grants.Go(func() (err error) {
			leases[i], err = r.client.Grant(r.ctx, alive.ttl, client.ForLock(string(r.keyLayout)))
			return err
		})
	}
	if err := grants.Wait(); err != nil {
		return leases, err
	}

	for i, alive := range r.aliveKeys {
		r.pendingOps = append(r.pendingOps, client.OpPut(alive.key, nil /* value */, client.WithLease(leases[i]), client.AllowReserved()))
	}
	return leases, nil
}

// dropCheck removes a check, unless it is already deleted along with the replaced service.
func (r *registration) dropCheck(p recordPath) {
	if p.id != "" && r.replaced == servicePath(p.service, p.nodeName, p.id) {
		return
	}
	key := r.keyLayout.recordKey(p)
	r.pendingOps = append(r.pendingOps, client.OpDelete(key), client.OpDelete(key+aliveSuffix))
}

// dropOtherChecks removes the service's checks whose IDs are not in keep.
func (r *registration) dropOtherChecks(keep map[string]bool) {
	if r.dir == nil {
		return
	}
	_, checks, _ := r.dir.recordsOnNode(r.path.nodeName)
	for _, existing := range checks {
		sameService := existing.service == r.path.service && existing.id == r.path.id
		if sameService && !keep[existing.checkID] {
			r.dropCheck(existing.recordPath)
		}
	}
}

// commit writes everything in one transaction. If nothing has changed, it only checks the caller's write permission. After
// errOutdatedRecord, the registration must be retried.
func (r *registration) commit() error {
	if err := r.checkCatalogSpace(); err != nil && r.addsRecords {
		return err
	}

	// A caller without read permission cannot compare records either, so write them all unconditionally.
	if !r.dirComplete {
		r.pendingOps = append(r.pendingOps, r.unchangedOps...)
		r.conditions = nil
	}
	if len(r.pendingOps) == 0 {
		if allowed, err := r.mayWrite(r.keyLayout.recordKey(r.path)); allowed || err != nil {
			return err
		}
		r.pendingOps = r.unchangedOps
	}

	leases, err := r.putAliveKeys()
	if err != nil {
		r.revokeLeases(leases...)
		return err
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
		r.revokeLeases(leases...)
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
	return nil, retryWhileOutdated(func() error { return c.tryRegisterService(s, checks) })
}

// retryWhileOutdated retries write for as long as it fails with errOutdatedRecord.
func retryWhileOutdated(write func() error) error {
	for {
		if err := write(); !errors.Is(err, errOutdatedRecord) {
			return err
		}
	}
}

func (c *call) tryRegisterService(s *service, checks []*checkDefinition) error {
	caller := c.callerNode()
	reg, err := c.newRegistration(servicePath(s.Service, caller.name, s.ID))
	if err != nil {
		return err
	}
	reg.putService(s)

	if err := reg.putServiceChecks(s, checks, caller); err != nil {
		return err
	}
	return reg.commit()
}

// putServiceChecks adds the checks of a service. With ?replace-existing-checks, it removes the others.
func (r *registration) putServiceChecks(s *service, checks []*checkDefinition, caller consulNode) error {
	keep := map[string]bool{}
	for i, def := range checks {
		if def.isEmpty() {
			r.log.Warn("ignoring an empty health check in a service registration", "service", s.Service, "id", s.ID, "host", caller.name)
			continue
		}
		record, err := def.toRecord()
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
		if err := r.authorizeCheck(record, caller); err != nil {
			return err
		}
		if err := r.putCheck(record); err != nil {
			return err
		}
	}

	replace, err := r.boolParam("replace-existing-checks")
	if err != nil {
		return err
	}
	if replace {
		r.dropOtherChecks(keep)
	}
	return nil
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
	return nil, retryWhileOutdated(func() error { return c.tryRegisterCheck(&d) })
}

func (c *call) tryRegisterCheck(def *checkDefinition) error {
	record, err := def.toRecord()
	if err != nil {
		return err
	}
	if record.CheckID == "" {
		record.CheckID = def.Name
	}

	caller := c.callerNode()
	path := recordPath{nodeName: caller.name}
	if def.ServiceID != "" {
		s, err := c.findCallerService(def.ServiceID)
		if err != nil {
			return err
		}
		if s == nil {
			return notFound("ServiceID %q does not exist", def.ServiceID)
		}
		path = s.recordPath
	}

	reg, err := c.newRegistration(path)
	if err != nil {
		return err
	}
	if err := reg.authorizeCheck(record, caller); err != nil {
		return err
	}
	if path.id != "" {
		reg.conditions = append(reg.conditions, client.IfExists(c.keyLayout.recordKey(path)))
	}
	if err := reg.putCheck(record); err != nil {
		return err
	}
	return reg.commit()
}

// findCallerService returns the service with an ID on the caller's catalog node, or nil.
func (c *call) findCallerService(id string) (*directoryService, error) {
	d, _, err := c.latestDirectory()
	if err != nil {
		return nil, err
	}
	s, ok := d.exactService(recordPath{nodeName: c.callerNode().name, id: id})
	if !ok {
		return nil, nil
	}
	return &s, nil
}

// findCallerCheck returns the check with an ID on the caller's catalog node, or nil.
func (c *call) findCallerCheck(id string) (*directoryCheck, error) {
	d, _, err := c.latestDirectory()
	if err != nil {
		return nil, err
	}
	existing, _ := d.exactCheck(recordPath{nodeName: c.callerNode().name, checkID: id})
	return existing, nil
}

// authorizeCheck returns an error if nodes must not run a check for this caller. Otherwise it records the caller's host
// in the check.
func (r *registration) authorizeCheck(record *checkRecord, agent consulNode) error {
	if record.Alias != nil {
		if record.Alias.Machine == "" {
			record.Alias.Machine = agent.name
		}
		// An alias shows the health of another service, which only readers of the catalog may see.
		if !r.dirComplete {
			if _, err := r.freshDirectory(); err != nil {
				return err
			}
		}
	}

	switch {
	case record.Target == nil && record.Alias == nil:
		return nil
	case r.node.Rights() == kvdpb.AccessState_RIGHTS_ON && !r.node.Vouches():
		// The nodes would have to write as the caller, and only certificates let them act for users.
		return badRequest("Invalid check: if authentication is enabled, only nodes with certificates can run %s checks: "+
			"use a TTL check", record.Type)
	case record.Alias != nil:
		return nil
	case r.prober == nil:
		return badRequest("Invalid check: %s", nodeChecksOffText(record.Type))
	case r.request.Header.Get("X-Forwarded-For") != "":
		// The proxy may run on the node's host. Then any client behind it could make the node probe its own ports.
		return badRequest("Invalid check: the request came through a proxy, which hides the client's address: use a TTL check")
	}

	record.Machine = agent.addr
	return nil
}

// mayWrite reports whether the caller may write a key. If it returns false, the caller may still have permission:
// only an actual write shows that.
func (c *call) mayWrite(key string) (allowed bool, err error) {
	if c.node.Rights() != kvdpb.AccessState_RIGHTS_ON {
		return true, nil
	}

	if c.identity == nil {
		identity, err := c.client.Admin().WhoAmI(c.ctx)
		if err != nil {
			return false, err
		}
		c.identity = &identity
	}
	for _, grant := range c.identity.Rights {
		covers := strings.HasPrefix(key, grant.Prefix)
		if grant.Exact {
			covers = key == grant.Prefix
		}
		if grant.Kind == "write" && covers {
			return true, nil
		}
	}
	return false, nil
}
