package consul

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// Consul runs an agent on each host, which manages the local services. kvd has no agents, so the /v1/agent endpoints
// apply to the host that sent the request.

// listOwnServices handles /v1/agent/services.
func (c *call) listOwnServices() (any, error) {
	matches, err := parseFilter[service](c)
	if err != nil {
		return nil, err
	}
	cat, err := c.nodeCatalog(c.callerNode().name)
	if err != nil {
		return nil, err
	}

	services := map[string]*service{}
	for _, s := range cat.services {
		s.Datacenter = c.datacenter
		s.CreateIndex = 0
		s.ModifyIndex = 0 // Consul's agents send no indexes
		if matches(s.service) {
			services[s.ID] = s.service
		}
	}
	return services, nil
}

// listOwnChecks handles /v1/agent/checks.
func (c *call) listOwnChecks() (any, error) {
	matches, err := parseFilter[check](c)
	if err != nil {
		return nil, err
	}
	agent := c.callerNode()
	cat, err := c.nodeCatalog(agent.name)
	if err != nil {
		return nil, err
	}

	checksByID := map[string]*check{}
	add := func(checks []*checkRecord) {
		for _, r := range checks {
			if matches(&r.check) {
				checksByID[r.CheckID] = &r.check
			}
		}
	}
	add(cat.checks[agent.name])
	for _, s := range cat.services {
		add(s.checks)
	}
	return checksByID, nil
}

// readCallerService reads a service on the caller's catalog node by ID. It returns nil if there is no such service.
func (c *call) readCallerService(id string) (*catalog, *instance, error) {
	location, err := c.findCallerService(id)
	if location == nil || err != nil {
		return nil, nil, err
	}

	serviceKeys := c.keyLayout.subtreeSpan(location.recordPath)
	nodeKeys := c.keyLayout.subtreeSpan(recordPath{nodeName: location.nodeName})
	current, err := c.readKeys(serviceKeys.union(nodeKeys))
	if err != nil {
		return nil, nil, err
	}

	cat := c.keyLayout.decodeCatalog(current.kvs)
	if len(cat.services) == 0 {
		return nil, nil, nil
	}
	c.setIndex(current.revision)
	return cat, cat.services[0], nil
}

// showService handles /v1/agent/service/ID. With ?hash= it blocks until the service's hash changes.
func (c *call) showService() (any, error) {
	deadline := time.Now().Add(c.waitTimeout)
	for {
		location, err := c.findCallerService(c.pathSuffix)
		if err != nil {
			return nil, err
		}
		if location == nil {
			return nil, notFound("unknown service ID: %s", c.pathSuffix)
		}

		key := c.keyLayout.recordKey(location.recordPath)
		record := span{from: key, to: key + "\x00"} // without the checks, which the hash does not cover
		current, err := c.readKeys(record)
		if err != nil {
			return nil, err
		}
		services := c.keyLayout.decodeCatalog(current.kvs).services
		if len(services) == 0 {
			return nil, notFound("unknown service ID: %s", c.pathSuffix)
		}
		c.setIndex(current.revision)

		svc := services[0]
		svc.Datacenter = c.datacenter
		svc.CreateIndex = 0
		svc.ModifyIndex = 0

		sum := fnv.New64a()
		_, _ = sum.Write(encodeJSON(svc.service)) // it never fails
		svc.ContentHash = strconv.FormatUint(sum.Sum64(), 16)
		if c.params.Get("hash") != svc.ContentHash {
			c.responseWriter.Header().Set("X-Consul-ContentHash", svc.ContentHash)
			return svc.service, nil
		}

		_, changed, err := c.waitForChange(record, current.revision)
		if err != nil && !errors.Is(err, errHistoryUnavailable) {
			return nil, err
		}
		if !changed {
			c.responseWriter.Header().Set("X-Consul-ContentHash", svc.ContentHash)
			return svc.service, nil
		}
		c.waitTimeout = time.Until(deadline)
	}
}

// deregisterService executes PUT /v1/agent/service/deregister/ID.
func (c *call) deregisterService() (any, error) {
	s, err := c.findCallerService(c.pathSuffix)
	if err != nil {
		return nil, err
	}
	if s == nil {
		return nil, c.errUnknownService()
	}
	return nil, c.deleteSpans(c.keyLayout.subtreeSpan(s.recordPath))
}

// The messages of errUnknownService and errUnknownCheck begin with Consul's wording. They also name the catalog node, because
// its address may have changed since the registration.
func (c *call) errUnknownService() error {
	return notFound("Unknown service ID %q. Ensure that the service ID is passed, not the service name. The request came from host %s.",
		c.pathSuffix, c.callerNode().name)
}

func (c *call) errUnknownCheck() error {
	return notFound("Unknown check ID %q. Ensure that the check ID is passed, not the check name. The request came from host %s.",
		c.pathSuffix, c.callerNode().name)
}

// deregisterCheck executes PUT /v1/agent/check/deregister/ID.
func (c *call) deregisterCheck() (any, error) {
	stored, err := c.findCallerCheck(c.pathSuffix)
	if err != nil {
		return nil, err
	}
	if stored == nil {
		return nil, c.errUnknownCheck()
	}
	return nil, c.deleteSpans(suffixedKeySpan(c.keyLayout.recordKey(stored.recordPath)))
}

func (c *call) deleteSpans(spans ...span) error {
	_, err := c.deleteSpansAs(c.ctx, c.client, spans...)
	return err
}

// deleteSpansAs deletes spans with the permissions of caller. It needs several transactions if there are more spans than
// one can delete, and returns the revision of the last.
func (s *Server) deleteSpansAs(ctx context.Context, caller *client.Client, spans ...span) (revision uint64, _ error) {
	for part := range slices.Chunk(spans, client.MaxTxnRanges) {
		var t client.Txn
		for _, keys := range part {
			t.Then = append(t.Then, client.OpDeleteRange(client.From(keys.from), client.To(keys.to)))
		}
		res, err := caller.Txn(ctx, t)
		if err != nil {
			return 0, err
		}
		revision = res.Revision
		s.recordWrite(revision)
	}
	return revision, nil
}

const (
	// In maintenance mode, services and catalog nodes have a critical check with one of these IDs. The IDs and texts are
	// Consul's.
	nodeMaintenance        = "_node_maintenance"
	serviceMaintenance     = "_service_maintenance:"
	defaultMaintenanceNote = "Maintenance mode is enabled for this %s, but no reason was provided. This is a default message."
)

// maintainService executes PUT /v1/agent/service/maintenance/ID.
func (c *call) maintainService() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing service ID")
	}
	enable, err := c.enableParam()
	if err != nil {
		return nil, err
	}

	s, err := c.findCallerService(c.pathSuffix)
	if err != nil {
		return nil, err
	}
	if s == nil {
		return nil, c.errUnknownService()
	}

	p := s.recordPath
	p.checkID = serviceMaintenance + p.id
	return nil, c.setMaintenance(p, enable, "Service Maintenance Mode", "service")
}

// maintainNode executes PUT /v1/agent/maintenance.
func (c *call) maintainNode() (any, error) {
	enable, err := c.enableParam()
	if err != nil {
		return nil, err
	}
	path := recordPath{nodeName: c.callerNode().name, checkID: nodeMaintenance}
	return nil, c.setMaintenance(path, enable, "Node Maintenance Mode", "node")
}

func (c *call) enableParam() (bool, error) {
	if !c.params.Has("enable") {
		return false, badRequest("Missing value for enable")
	}
	enable, err := strconv.ParseBool(c.params.Get("enable"))
	if err != nil {
		return false, badRequest("Invalid value for enable: %q", c.params.Get("enable"))
	}
	return enable, nil
}

func (c *call) setMaintenance(path recordPath, enable bool, name, kind string) error {
	if !enable {
		return c.deleteSpans(suffixedKeySpan(c.keyLayout.recordKey(path)))
	}

	notes := c.params.Get("reason")
	if notes == "" {
		notes = fmt.Sprintf(defaultMaintenanceNote, kind)
	}
	record := &checkRecord{check: check{
		CheckID: path.checkID,
		Name:    name,
		Notes:   notes,
		Status:  probe.Critical,
		Type:    "maintenance",
	}}

	owner := servicePath(path.service, path.nodeName, path.id)
	reg, err := c.newRegistration(owner)
	if err != nil {
		return err
	}
	reg.pendingOps = []client.Op{client.OpPut(c.keyLayout.recordKey(path), encodeJSON(record), client.AllowReserved())}
	if path.id != "" {
		reg.conditions = []client.Compare{client.IfExists(c.keyLayout.recordKey(owner))}
	}

	err = reg.commit()
	if errors.Is(err, errOutdatedRecord) {
		return c.errUnknownService()
	}
	return err
}

// agentServiceHealth is a service in the response of /v1/agent/health/service.
type agentServiceHealth struct {
	AggregatedStatus string
	Service          *service
	Checks           []*check
}

// healthAndStatus returns the health of a service, and the HTTP status with which Consul reports it.
func (c *call) healthAndStatus(cat *catalog, s *instance) (agentServiceHealth, int) {
	s.Datacenter = c.datacenter
	checks := slices.DeleteFunc(c.serviceChecks(cat, s), func(k *check) bool { return k.CheckID == gossipCheckID })
	out := agentServiceHealth{Service: s.service, Checks: checks}

	status := string(worstStatus(out.Checks))
	for _, k := range out.Checks {
		if k.CheckID == nodeMaintenance || strings.HasPrefix(k.CheckID, serviceMaintenance) {
			status = "maintenance"
		}
	}
	out.AggregatedStatus = status

	switch status {
	case string(probe.Passing):
		return out, http.StatusOK
	case string(probe.Warning):
		return out, http.StatusTooManyRequests
	}
	return out, http.StatusServiceUnavailable
}

// showHealthByID handles /v1/agent/health/service/id/ID. Load balancers can use the HTTP status.
func (c *call) showHealthByID() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing serviceID")
	}
	cat, s, err := c.readCallerService(c.pathSuffix)
	if err != nil {
		return nil, err
	}

	if s == nil {
		text := fmt.Sprintf("ServiceId %s not found", c.pathSuffix)
		return c.respondWithHealth(http.StatusNotFound, text, agentServiceHealth{AggregatedStatus: string(probe.Critical)})
	}
	out, status := c.healthAndStatus(cat, s)
	return c.respondWithHealth(status, out.AggregatedStatus, out)
}

// showHealthByName handles /v1/agent/health/service/name/NAME. The HTTP status depends on the worst instance on
// the caller's catalog node.
func (c *call) showHealthByName() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing service Name")
	}
	cat, err := c.nodeCatalog(c.callerNode().name)
	if err != nil {
		return nil, err
	}

	status := http.StatusNotFound
	text := fmt.Sprintf("ServiceName %s Not Found", c.pathSuffix)
	instances := []agentServiceHealth{}
	for _, s := range cat.services {
		if !strings.EqualFold(s.Service, c.pathSuffix) {
			continue
		}
		out, instanceStatus := c.healthAndStatus(cat, s)
		instances = append(instances, out)
		if status == http.StatusNotFound || instanceStatus > status {
			status = instanceStatus
			text = out.AggregatedStatus
		}
	}
	return c.respondWithHealth(status, text, instances)
}

func (c *call) respondWithHealth(status int, text string, out any) (any, error) {
	if c.params.Get("format") == "text" || strings.HasPrefix(c.request.Header.Get("Accept"), "text/plain") {
		writeError(c.responseWriter, &httpError{status, text})
		return nil, nil
	}
	return nil, c.respond(status, out)
}
