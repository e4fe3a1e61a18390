package consul

import (
	"encoding/json"
	"maps"
	"net"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// catalog is a part of the catalog, decoded for one response. Services are sorted by catalog node and then by ID in all
// responses, because some applications match entries of two lists by position.
type catalog struct {
	services []*instance
	nodes    map[string]*catalogNode   // registered catalog nodes, by name
	checks   map[string][]*checkRecord // checks of catalog nodes, by name
}

// instance is a service on a catalog node.
type instance struct {
	*service

	path   recordPath
	checks []*checkRecord
}

// decodeCatalog decodes records, which are sorted by key. It relies on that order to link them in a single pass. For
// example, for the instance web-1 of the service web on the catalog node m1 (see layout):
//
//	/m1//                    the catalog node
//	/m1//disk                a check of the catalog node
//	web/m1/web-1/            the instance
//	web/m1/web-1/ping        a check of the instance
//	web/m1/web-1/ping\x00t   the check's alive key
//
// The alive key is attached to a lease, and disappears when the check's TTL expires. A check with a TTL is therefore
// decoded as critical, and gets its stored status back only if its alive key follows.
func (l layout) decodeCatalog(kvs []client.KeyValue) *catalog {
	out := &catalog{
		nodes:  make(map[string]*catalogNode),
		checks: make(map[string][]*checkRecord),
	}
	// Remember the last check, because its alive key may follow it.
	var last *checkRecord
	var lastPath recordPath

	for _, kv := range kvs {
		path, alive, ok := l.parseRecordKey(kv.Key)
		if !ok {
			continue
		}

		switch {
		case alive:
			followsCheck := last != nil && lastPath == path
			if followsCheck && kv.Lease != 0 && last.expired() {
				last.Status = last.storedCheck.Status
				last.Output = last.storedCheck.Output
			}

		case path.checkID != "":
			last = new(checkRecord)
			lastPath = path
			// An invalid record, written without this API, is shown with empty fields.
			_ = json.Unmarshal(kv.Value, last)
			last.setFieldsFromKey(path, kv)
			out.addCheck(path, last)

		case path.id != "":
			s := new(service)
			_ = json.Unmarshal(kv.Value, s) // as above
			s.Tags = nonNil(s.Tags)
			s.Meta = nonNilMap(s.Meta)
			s.CreateIndex = kv.CreateRevision
			s.ModifyIndex = kv.ModRevision
			out.services = append(out.services, &instance{service: s, path: path})

		default:
			node := new(catalogNode)
			_ = json.Unmarshal(kv.Value, node) // as above
			node.CreateIndex = kv.CreateRevision
			node.ModifyIndex = kv.ModRevision
			out.nodes[path.nodeName] = node
		}
	}
	return out
}

// addCheck adds a check to its catalog node or service. It drops the check of a service that is missing.
func (cat *catalog) addCheck(path recordPath, record *checkRecord) {
	if path.id == "" {
		cat.checks[path.nodeName] = append(cat.checks[path.nodeName], record)
		return
	}
	if len(cat.services) == 0 {
		return
	}

	// A service's checks sort directly after it.
	s := cat.services[len(cat.services)-1]
	if s.path.id == path.id && s.path.nodeName == path.nodeName {
		record.ServiceID = s.ID
		record.ServiceName = s.Service
		record.ServiceTags = s.Tags
		s.checks = append(s.checks, record)
	}
}

// setFieldsFromKey sets the fields that are derived from the record's key. It also marks a check that needs a lease as
// critical; decodeCatalog restores the stored status if it finds the check's alive key.
func (r *checkRecord) setFieldsFromKey(p recordPath, kv client.KeyValue) {
	r.Node = p.nodeName
	r.CheckID = p.checkID
	r.ServiceTags = nonNil(r.ServiceTags)
	r.CreateIndex = kv.CreateRevision
	r.ModifyIndex = kv.ModRevision
	r.storedCheck = r.check

	if r.needsLease() && r.Status != probe.Critical {
		r.Status = probe.Critical
		r.Output = "TTL expired"
		if r.storedCheck.Output != "" {
			r.Output += " (last output before timeout follows): " + r.storedCheck.Output
		}
	}
}

// expired reports whether setFieldsFromKey has made the check critical.
func (r *checkRecord) expired() bool { return r.Status != r.storedCheck.Status }

// catalogNode returns the record of a catalog node. It synthesizes one if the node was not explicitly registered.
func (s *Server) catalogNode(cat *catalog, name string) *catalogNode {
	if node := cat.nodes[name]; node != nil {
		return node
	}

	identity := consulNode{name: name, addr: name}
	for _, n := range s.node.Map().GetNodes() {
		if n.Id == name {
			identity = consulNodeOf(n)
		}
	}

	tagged := map[string]string{"lan": identity.addr, "wan": identity.addr}
	if ip := net.ParseIP(identity.addr); ip != nil {
		kind := "ipv6"
		if ip.To4() != nil {
			kind = "ipv4"
		}
		tagged["lan_"+kind] = identity.addr
		tagged["wan_"+kind] = identity.addr
	}

	return &catalogNode{
		ID:              identity.id(),
		Node:            identity.name,
		Address:         identity.addr,
		Datacenter:      s.datacenter,
		TaggedAddresses: tagged,
		Meta:            map[string]string{"consul-network-segment": "", "consul-version": consulVersion},
		CreateIndex:     1,
		ModifyIndex:     1,
	}
}

// nodeLevelChecks returns the node-level checks. Unregistered catalog nodes and kvd nodes also get Consul's gossip check,
// which passes unless a record overrides it; see nodehealth.go.
func (s *Server) nodeLevelChecks(cat *catalog, name string) []*check {
	checks := []*check{}
	hasGossipCheck := cat.nodes[name] != nil && !s.isNode(name)
	for _, r := range cat.checks[name] {
		checks = append(checks, &r.check)
		hasGossipCheck = hasGossipCheck || r.CheckID == gossipCheckID
	}

	if !hasGossipCheck {
		gossip := &check{
			Node:        name,
			CheckID:     gossipCheckID,
			Name:        gossipCheckName,
			Status:      probe.Passing,
			Output:      "Agent alive and reachable",
			ServiceTags: []string{},
			CreateIndex: 1,
			ModifyIndex: 1,
		}
		checks = append([]*check{gossip}, checks...)
	}
	return checks
}

// serviceChecks returns the checks that determine a service's health: its own and its catalog node's.
func (s *Server) serviceChecks(cat *catalog, i *instance) []*check {
	checks := s.nodeLevelChecks(cat, i.path.nodeName)
	for _, r := range i.checks {
		checks = append(checks, &r.check)
	}
	return checks
}

// matchesService reports whether a service matches all ?tag= and ?node-meta= parameters.
func (c *call) matchesService(s *service, node *catalogNode) bool {
	for _, tag := range c.params["tag"] {
		if !slices.ContainsFunc(s.Tags, func(serviceTag string) bool { return strings.EqualFold(serviceTag, tag) }) {
			return false
		}
	}
	return c.matchesNodeMeta(node)
}

// matchesNodeMeta reports whether a catalog node matches all ?node-meta= parameters.
func (c *call) matchesNodeMeta(node *catalogNode) bool {
	for _, pair := range c.params["node-meta"] {
		key, value, _ := strings.Cut(pair, ":")
		if actual, ok := node.Meta[key]; !ok || actual != value {
			return false
		}
	}
	return true
}

// consulService is a service that Consul registers for its own servers. Some applications require it, so it lists the nodes
// of the cluster.
const consulService = "consul"

func (s *Server) addConsulService(cat *catalog) {
	for _, n := range s.node.Map().GetNodes() {
		svc := &service{
			ID:          consulService,
			Service:     consulService,
			Tags:        []string{},
			Meta:        map[string]string{},
			Port:        serverPort,
			Weights:     weights{Passing: 1, Warning: 1},
			CreateIndex: 1,
			ModifyIndex: 1,
		}
		path := servicePath(consulService, n.Id, consulService)
		cat.services = append(cat.services, &instance{path: path, service: svc})
	}
}

// respondForService reads the service named in the path and its catalog nodes, and builds the response with render. It supports
// blocking queries.
func (c *call) respondForService(render func(*catalog) any) (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing service name")
	}
	serviceKeys := prefixSpan(c.keyLayout.servicePrefix(c.pathSuffix))
	snap, err := c.blockingRead(serviceKeys.union(c.keyLayout.nodesSpan()))
	if err != nil {
		return nil, err
	}

	return c.shareResponse(snap, func() any {
		cat := c.keyLayout.decodeCatalog(snap.kvs)
		if strings.EqualFold(c.pathSuffix, consulService) {
			c.addConsulService(cat)
		}
		return render(cat)
	}), nil
}

// respondFromCatalog is like respondForService, for the whole catalog.
func (c *call) respondFromCatalog(render func(*catalog) any) (any, error) {
	snap, err := c.blockingRead(c.keyLayout.catalogSpan())
	if err != nil {
		return nil, err
	}
	return c.shareResponse(snap, func() any { return render(c.wholeCatalog(snap)) }), nil
}

func (c *call) wholeCatalog(snap snapshot) *catalog {
	cat := c.keyLayout.decodeCatalog(snap.kvs)
	c.addConsulService(cat)
	return cat
}

// nodeCatalog reads the catalog node with its services and checks. It takes their keys from the directory, so it has to
// read them at the revision of the directory.
func (c *call) nodeCatalog(name string) (*catalog, error) {
	// The directory may be ahead of the last write. Using its revision as the index could make later indexes go backwards.
	index, err := c.client.GetWithInfo(c.ctx, c.keyLayout.catalogSpan().from, client.Instant())
	if err != nil {
		return nil, err
	}
	d, err := c.directoryFor(c.ctx, c.login, index.Revision)
	if err != nil {
		return nil, err
	}

	services, checks, revision := d.recordsOnNode(name)
	keys := []string{c.keyLayout.recordKey(recordPath{nodeName: name})}
	for _, p := range services {
		keys = append(keys, c.keyLayout.recordKey(p))
	}
	for _, chk := range checks {
		key := c.keyLayout.recordKey(chk.recordPath)
		keys = append(keys, key, key+aliveSuffix)
	}

	found, err := c.client.Internal().GetEach(c.ctx, keys, revision, func(string) bool { return true })
	if err != nil {
		return nil, err
	}

	kvs := slices.SortedFunc(maps.Values(found), func(a, b client.KeyValue) int { return strings.Compare(a.Key, b.Key) })
	c.setIndex(index.Revision)
	return c.keyLayout.decodeCatalog(kvs), nil
}

// catalogEntry is an instance in the response of /v1/catalog/service.
type catalogEntry struct {
	ID                       string
	Node                     string
	Address                  string
	Datacenter               string
	TaggedAddresses          map[string]string
	NodeMeta                 map[string]string
	ServiceKind              string
	ServiceID                string
	ServiceName              string
	ServiceTags              []string
	ServiceAddress           string
	ServiceTaggedAddresses   map[string]serviceAddress
	ServiceWeights           weights
	ServiceMeta              map[string]string
	ServicePort              int
	ServiceSocketPath        string
	ServiceEnableTagOverride bool
	ServiceProxy             meshProxy
	ServiceConnect           meshConnect
	ServiceLocality          rawObject `json:",omitempty"`
	PeerName                 string    `json:"-" filter:"empty"`
	CreateIndex              uint64
	ModifyIndex              uint64
}

func newCatalogEntry(s *instance, node *catalogNode) *catalogEntry {
	return &catalogEntry{
		ID:                       node.ID,
		Node:                     node.Node,
		Address:                  node.Address,
		Datacenter:               node.Datacenter,
		TaggedAddresses:          node.TaggedAddresses,
		NodeMeta:                 node.Meta,
		ServiceID:                s.ID,
		ServiceName:              s.Service,
		ServiceTags:              s.Tags,
		ServiceAddress:           s.Address,
		ServiceTaggedAddresses:   nonNilMap(s.TaggedAddresses),
		ServiceWeights:           s.Weights,
		ServiceMeta:              s.Meta,
		ServicePort:              s.Port,
		ServiceSocketPath:        s.SocketPath,
		ServiceEnableTagOverride: s.EnableTagOverride,
		ServiceLocality:          s.Locality,
		CreateIndex:              s.CreateIndex,
		ModifyIndex:              s.ModifyIndex,
	}
}

// listService handles /v1/catalog/service/NAME.
func (c *call) listService() (any, error) {
	matches, err := parseFilter[catalogEntry](c)
	if err != nil {
		return nil, err
	}

	return c.respondForService(func(cat *catalog) any {
		entries := []*catalogEntry{}
		for _, s := range cat.services {
			node := c.catalogNode(cat, s.path.nodeName)
			if e := newCatalogEntry(s, node); c.matchesService(s.service, node) && matches(e) {
				entries = append(entries, e)
			}
		}
		return entries
	})
}

// listServices handles /v1/catalog/services: the names of all services, each with the tags of all its instances.
func (c *call) listServices() (any, error) {
	matches, err := parseFilter[catalogEntry](c)
	if err != nil {
		return nil, err
	}

	return c.respondFromCatalog(func(cat *catalog) any {
		tagsByService := map[string][]string{}
		for _, s := range cat.services {
			node := c.catalogNode(cat, s.path.nodeName)
			if !c.matchesNodeMeta(node) || !matches(newCatalogEntry(s, node)) {
				continue
			}
			tags := nonNil(tagsByService[s.Service])
			for _, tag := range s.Tags {
				if !slices.Contains(tags, tag) {
					tags = append(tags, tag)
				}
			}
			tagsByService[s.Service] = tags
		}
		return tagsByService
	})
}

// listNodes handles /v1/catalog/nodes.
func (c *call) listNodes() (any, error) {
	matches, err := parseFilter[catalogNode](c)
	if err != nil {
		return nil, err
	}

	return c.respondFromCatalog(func(cat *catalog) any {
		names := map[string]bool{}
		for _, s := range cat.services {
			names[s.path.nodeName] = true
		}
		for name := range cat.nodes {
			names[name] = true
		}
		for name := range cat.checks {
			names[name] = true
		}

		nodes := []*catalogNode{}
		for _, name := range slices.Sorted(maps.Keys(names)) {
			if node := c.catalogNode(cat, name); c.matchesNodeMeta(node) && matches(node) {
				nodes = append(nodes, node)
			}
		}
		return nodes
	})
}

// showNode handles /v1/catalog/node/NAME.
func (c *call) showNode() (any, error) {
	node, services, err := c.nodeWithServices()
	if node == nil || err != nil {
		return nil, err
	}
	byID := map[string]*service{}
	for _, s := range services {
		byID[s.ID] = s
	}
	return map[string]any{"Node": node, "Services": byID}, nil
}

// showNodeServices handles /v1/catalog/node-services/NAME.
func (c *call) showNodeServices() (any, error) {
	node, services, err := c.nodeWithServices()
	if node == nil || err != nil {
		return nil, err
	}
	return map[string]any{"Node": node, "Services": services}, nil
}

// nodeWithServices returns the catalog node named in the path, and its services. If there is no such node, it sends the
// response itself and returns nil.
func (c *call) nodeWithServices() (*catalogNode, []*service, error) {
	if c.pathSuffix == "" {
		return nil, nil, badRequest("Missing node name")
	}
	matches, err := parseFilter[service](c)
	if err != nil {
		return nil, nil, err
	}

	cat, err := c.readCatalogNode(c.pathSuffix)
	if err != nil {
		return nil, nil, err
	}
	if len(cat.services)+len(cat.nodes)+len(cat.checks) == 0 {
		return nil, nil, c.respond(200, nil)
	}

	services := []*service{}
	for _, s := range cat.services {
		s.Datacenter = c.datacenter
		if matches(s.service) {
			services = append(services, s.service)
		}
	}
	return c.catalogNode(cat, c.pathSuffix), services, nil
}

// readCatalogNode reads a catalog node with its services and checks. A blocking query returns after any catalog change, even on
// another catalog node.
func (c *call) readCatalogNode(name string) (*catalog, error) {
	if c.waitIndex == 0 {
		cat, err := c.nodeCatalog(name)
		if err == nil {
			c.addConsulService(cat)
			cat.keepOnlyNode(name)
		}
		return cat, err
	}

	snap, err := c.blockingRead(c.keyLayout.catalogSpan())
	if err != nil {
		return nil, err
	}
	cat := c.wholeCatalog(snap)
	cat.keepOnlyNode(name)
	return cat, nil
}

func (cat *catalog) keepOnlyNode(nodeName string) {
	cat.services = slices.DeleteFunc(cat.services, func(s *instance) bool { return s.path.nodeName != nodeName })
	maps.DeleteFunc(cat.nodes, func(name string, _ *catalogNode) bool { return name != nodeName })
	maps.DeleteFunc(cat.checks, func(name string, _ []*checkRecord) bool { return name != nodeName })
}

func (c *call) listDatacenters() (any, error) { return []string{c.datacenter}, nil }
