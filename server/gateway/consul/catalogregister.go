package consul

import (
	"github.com/kvd-io/kvd/client"
)

// catalogRegistration is a request to register a catalog node, with a service and checks. Unlike an agent registration, it can
// target any catalog node. Applications use it to sync other catalogs, and to report the health of external services.
type catalogRegistration struct {
	catalogNode // only ID, Node, Address and TaggedAddresses are in the request

	NodeMeta       map[string]string
	Token          string // ignored
	PeerName       noPeer
	SkipNodeUpdate bool
	Service        *serviceDefinition
	Check          *check
	Checks         []check
}

// registerInCatalog handles PUT /v1/catalog/register.
func (c *call) registerInCatalog() (any, error) {
	var req catalogRegistration
	if err := c.decodeStrictBody(&req); err != nil {
		return nil, err
	}
	if err := c.checkDatacenter(req.Datacenter); err != nil {
		return nil, err
	}
	switch {
	case req.Node == "":
		return nil, serverError("Must provide node")
	case req.Address == "" && !req.SkipNodeUpdate:
		return nil, serverError("Must provide address if SkipNodeUpdate is not set")
	}

	req.Meta = req.NodeMeta
	ops := []catalogOperation{&nodeOperation{Verb: "set", Node: req.catalogNode}}
	if req.Service != nil {
		ops = append(ops, &serviceOperation{Verb: "set", Node: req.Node, Service: *req.Service})
	}
	if req.Check != nil {
		req.Checks = append(req.Checks, *req.Check)
	}
	for _, chk := range req.Checks {
		chk.Node = req.Node
		ops = append(ops, &checkOperation{Verb: "set", Check: chk})
	}

	register := func(tx *client.Tx) error {
		catalog := c.catalogIn(tx)
		if err := catalog.loadDirectory(); err != nil {
			return err
		}
		plan := catalog.newReadPlan()
		for _, op := range ops {
			op.planReads(plan)
		}
		if err := plan.fetch(); err != nil {
			return err
		}

		pending := ops
		if req.SkipNodeUpdate {
			exists, err := catalog.hasNode(req.Node)
			if err != nil {
				return err
			}
			if exists {
				pending = ops[1:]
			}
		}
		for _, op := range pending {
			if _, err := catalog.executeOperation(op); err != nil {
				return err
			}
		}
		return nil
	}
	return true, c.responseWriter.Collect(c.ctx, func() error {
		revision, err := c.client.Transact(c.ctx, register)
		c.recordWrite(revision)
		return err
	})
}

// deregisterFromCatalog handles PUT /v1/catalog/deregister. It removes a check, a service, or else a catalog node with its
// services and checks.
func (c *call) deregisterFromCatalog() (any, error) {
	var req struct {
		Node, ServiceID, CheckID, Datacenter string
		PeerName                             noPeer

		Address, Token string // ignored
	}
	if err := c.decodeStrictBody(&req); err != nil {
		return nil, err
	}
	if err := c.checkDatacenter(req.Datacenter); err != nil {
		return nil, err
	}
	if req.Node == "" {
		return nil, serverError("Must provide node")
	}

	dir, err := c.freshDirectory()
	if err != nil {
		return nil, err
	}

	var spans []span
	switch {
	case req.ServiceID != "":
		if s, ok := dir.exactService(recordPath{nodeName: req.Node, id: req.ServiceID}); ok {
			spans = append(spans, c.keyLayout.subtreeSpan(s.recordPath))
		}
	case req.CheckID != "":
		if chk, ok := dir.exactCheck(recordPath{nodeName: req.Node, checkID: req.CheckID}); ok {
			spans = append(spans, suffixedKeySpan(c.keyLayout.recordKey(chk.recordPath)))
		}
	default:
		return true, c.deregisterNode(dir, req.Node)
	}
	return true, c.deleteSpans(spans...)
}

// deregisterNode deletes a catalog node with its services and checks. Keys are ordered by service name, so no range covers a
// service that was added to the catalog node after dir was read. A second pass deletes such services, unless one of them was
// written after the first pass.
func (c *call) deregisterNode(dir *directory, name string) error {
	revision, err := c.deleteSpansAs(c.ctx, c.client, dir.nodeSpans(name)...)
	if err != nil {
		return err
	}

	dir, err = c.currentDirectory()
	if err != nil {
		return err
	}
	services, _, _ := dir.recordsOnNode(name)
	if len(services) == 0 {
		return nil
	}
	return c.removeCatalogNode(c.ctx, c.client, dir, name, revision)
}
