package consul

import (
	"cmp"
	"encoding/json"
	"fmt"

	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// catalogOperation is an operation of /v1/txn on a catalog node, a service or a check. All three have the same verbs.
type catalogOperation interface {
	// describe returns the verb, the kind and name of the object for error messages, and the index that the caller
	// expects.
	describe() (verb, kind, name string, index uint64)
	// planReads adds what the other methods may read.
	planReads(p *readPlan)
	// readCurrent returns the current state of the object, or nil if it does not exist.
	readCurrent(t *catalogTx) (*txnResult, error)
	put(t *catalogTx) error
	remove(t *catalogTx) error
}

// executeOperation executes an operation and returns its result, or nil if it has none. An httpError rejects the
// operation.
func (t *catalogTx) executeOperation(op catalogOperation) (*txnResult, error) {
	if err := t.loadDirectory(); err != nil {
		return nil, err
	}

	verb, kind, name, index := op.describe()
	old, err := op.readCurrent(t)
	if err != nil {
		return nil, err
	}
	var modified, created uint64
	if old != nil {
		modified, created = *old.modified, *old.created
	}

	switch verb {
	case "get":
		if old == nil {
			return nil, serverError("%s doesn't exist", name)
		}
		return old, nil

	case "set", "cas":
		if verb == "cas" && !matchesIndex(index, old != nil, modified) {
			return nil, serverError("failed to set %s, index is stale", name)
		}
		if err := op.put(t); err != nil {
			return nil, err
		}
		result, err := op.readCurrent(t)
		if err == nil {
			*result.created = created
		}
		return result, err

	case "delete-cas":
		if index != modified || modified == 0 {
			return nil, serverError("failed to delete %s, index is stale", name)
		}
		return nil, op.remove(t)

	case "delete":
		if old == nil {
			return nil, nil
		}
		return nil, op.remove(t)
	}
	return nil, serverError("unknown %s operation: %s", kind, verb)
}

type nodeOperation struct {
	Verb string
	Node catalogNode
}

func (o *nodeOperation) describe() (verb, kind, name string, index uint64) {
	return o.Verb, "node", fmt.Sprintf("node %q", o.Node.Node), o.Node.ModifyIndex
}

// name returns the name of the catalog node, which a request may identify by its ID instead.
func (o *nodeOperation) name(t *catalogTx) string {
	if o.Node.Node != "" {
		return o.Node.Node
	}
	return t.dir.nodeWithID(o.Node.ID)
}

func (o *nodeOperation) readCurrent(t *catalogTx) (*txnResult, error) {
	name := o.name(t)
	cat, err := t.readCatalog(t.keyLayout.recordKey(recordPath{nodeName: name}))
	if err != nil {
		return nil, err
	}

	services, checks, _ := t.dir.recordsOnNode(name)
	isKnown := cat.nodes[name] != nil || t.isNode(name)
	hasRecords := len(services)+len(checks) > 0
	if !isKnown && !hasRecords {
		return nil, nil
	}
	node := t.catalogNode(cat, name)
	return &txnResult{Node: node, created: &node.CreateIndex, modified: &node.ModifyIndex}, nil
}

func (o *nodeOperation) put(t *catalogTx) error {
	node := o.Node
	if node.Node == "" {
		return serverError("Must provide node")
	}
	if err := checkMeta(node.Meta); err != nil {
		return serverError("Invalid node metadata: %v", err)
	}

	node.Datacenter = t.datacenter
	node.Meta = nonNilMap(node.Meta)
	node.TaggedAddresses = nonNilMap(node.TaggedAddresses)
	node.CreateIndex = 0
	node.ModifyIndex = 0
	t.nodes[node.Node] = true
	return t.put(recordPath{nodeName: node.Node}, node)
}

// remove deletes a catalog node with its services and checks.
func (o *nodeOperation) remove(t *catalogTx) error {
	name := o.Node.Node
	for _, keys := range t.spansOfNode(name, t.services) {
		if err := t.delete(keys); err != nil {
			return err
		}
	}
	t.nodes[name] = false
	return nil
}

// spansOfNode returns the keys of a catalog node, including those of the written services that are on it.
func (t *catalogTx) spansOfNode(name string, written map[idOnNode]recordPath) []span {
	spans := t.dir.nodeSpans(name)
	for id, p := range written {
		if id.nodeName == name {
			spans = append(spans, t.keyLayout.subtreeSpan(p))
		}
	}
	return spans
}

type serviceOperation struct {
	Verb    string
	Node    string
	Service serviceDefinition
}

func (o *serviceOperation) id() idOnNode {
	return idOnNode{o.Node, cmp.Or(o.Service.ID, o.Service.Service)}
}

func (o *serviceOperation) describe() (verb, kind, name string, index uint64) {
	return o.Verb, "service", fmt.Sprintf("service %q on node %q", o.id().id, o.Node), o.Service.ModifyIndex
}

func (o *serviceOperation) readCurrent(t *catalogTx) (*txnResult, error) {
	s, _, err := t.readService(o.id(), o.Service.Service)
	if s == nil || err != nil {
		return nil, err
	}
	current := &healthService{service: *s.service}
	return &txnResult{Service: current, created: &current.CreateIndex, modified: &current.ModifyIndex}, nil
}

func (o *serviceOperation) put(t *catalogTx) error {
	o.Service.Name = o.Service.Service
	s, _, err := o.Service.toService()
	if err != nil {
		return err
	}
	if err := t.requireNode(o.Node); err != nil {
		return err
	}

	p := servicePath(s.Service, o.Node, s.ID)
	old, oldPath, err := t.readService(o.id(), o.Service.Service)
	if err != nil {
		return err
	}
	// IDs are unique on a catalog node, so replace a service that has the same ID under another name.
	if old != nil && oldPath != p {
		if err := t.delete(t.keyLayout.subtreeSpan(oldPath)); err != nil {
			return err
		}
	}

	t.services[o.id()] = p
	return t.put(p, s)
}

func (o *serviceOperation) remove(t *catalogTx) error {
	s, p, err := t.readService(o.id(), o.Service.Service)
	if s == nil {
		return err
	}
	return t.delete(t.keyLayout.subtreeSpan(p))
}

type checkOperation struct {
	Verb  string
	Check check
}

func (o *checkOperation) id() idOnNode {
	return idOnNode{o.Check.Node, cmp.Or(o.Check.CheckID, o.Check.Name)}
}

func (o *checkOperation) describe() (verb, kind, name string, index uint64) {
	return o.Verb, "check", fmt.Sprintf("check %q on node %q", o.id().id, o.Check.Node), o.Check.ModifyIndex
}

func (o *checkOperation) readCurrent(t *catalogTx) (*txnResult, error) {
	r, _, err := t.readCheck(o.id(), o.Check.ServiceID)
	if r == nil || err != nil {
		return nil, err
	}
	if len(r.ServiceTags) == 0 {
		r.ServiceTags = nil // Consul sends null here
	}
	return &txnResult{Check: &r.check, created: &r.CreateIndex, modified: &r.ModifyIndex}, nil
}

func (o *checkOperation) put(t *catalogTx) error {
	chk := o.Check
	chk.CheckID = o.id().id
	chk.Status = cmp.Or(chk.Status, probe.Critical)
	chk.CreateIndex = 0
	chk.ModifyIndex = 0
	switch {
	case chk.CheckID == "":
		return serverError("Must provide a name or an ID for a check")
	case !isValidStatus(chk.Status):
		return serverError("Invalid check status: '%s'", chk.Status)
	}
	if err := t.requireNode(chk.Node); err != nil {
		return err
	}

	path := recordPath{nodeName: chk.Node}
	if chk.ServiceID != "" {
		s, ownerPath, err := t.readService(idOnNode{chk.Node, chk.ServiceID}, "" /* name */)
		if err != nil {
			return err
		}
		if s == nil {
			return serverError("Missing service registration")
		}
		path = ownerPath
	}
	path.checkID = chk.CheckID

	record, oldPath, err := t.readCheck(o.id(), o.Check.ServiceID)
	switch {
	case err != nil:
		return err
	case record == nil:
		record = new(checkRecord)
	case oldPath != path:
		if err := o.remove(t); err != nil {
			return err
		}
		record = new(checkRecord)
	}

	chk.Type = cmp.Or(chk.Type, typeOf(chk.Definition), record.Type)
	record.check = chk // Target, TTL and the other stored fields do not change
	t.checks[o.id()] = path
	return t.put(path, record)
}

func (o *checkOperation) remove(t *catalogTx) error {
	r, p, err := t.readCheck(o.id(), o.Check.ServiceID)
	if r == nil {
		return err
	}
	key := t.keyLayout.recordKey(p)
	return cmp.Or(t.tx.Delete(key), t.tx.Delete(key+aliveSuffix))
}

// typeOf returns the check type that a definition implies, or "" if it is unknown.
func typeOf(definition rawObject) string {
	var targets struct{ HTTP, TCP, UDP, GRPC, OSService string }
	_ = json.Unmarshal(definition, &targets) // the definition may be any object

	switch {
	case targets.HTTP != "":
		return "http"
	case targets.TCP != "":
		return "tcp"
	case targets.UDP != "":
		return "udp"
	case targets.GRPC != "":
		return "grpc"
	case targets.OSService != "":
		return "os_service"
	}
	return ""
}
