package consul

import (
	"strings"

	"github.com/kvd-io/kvd/client"
)

// This file lists what the operations of a transaction may read, so that all of it takes one round trip. A record that is missing
// here costs another one, and a needless one only costs bytes.

// readPlan collects these reads.
type readPlan struct {
	*catalogTx
	ahead *client.ReadAhead
	named map[idOnNode]recordPath // the services that earlier operations may have written
}

func (t *catalogTx) newReadPlan() *readPlan {
	return &readPlan{catalogTx: t, ahead: t.client.Internal().ReadAhead(t.tx), named: make(map[idOnNode]recordPath)}
}

func (p *readPlan) fetch() error { return p.responseWriter.Response.ReadAhead(keyCopies, p.ahead) }

func (t *txnAttempt) readAhead() error {
	p := t.newReadPlan()
	for i := range t.ops {
		if op := t.ops[i].onCatalog(); op != nil {
			if err := t.loadDirectory(); err != nil {
				return err
			}
			op.planReads(p)
		} else if kv := t.ops[i].KV; kv != nil {
			kv.planReads(p)
		}
	}
	return p.fetch()
}

func (op *kvOperation) planReads(p *readPlan) {
	key := p.keyLayout.kvKey(op.Key)
	switch tree := prefixSpan(key); op.Verb {
	case verbGetTree:
		p.ahead.Range(tree.from, tree.to, true /* needsValues */, 0 /* limit */)
		return
	case verbDeleteTree:
		p.ahead.Range(tree.from, tree.to, false /* needsValues */, tooManyRecords)
		return
	case "lock":
		p.ahead.Key(p.keyLayout.sessionKey(op.Session), true /* needsValue */)
	}

	// The value comes last, because the first read of a transaction always returns it.
	for _, suffix := range recordSuffixes[1:] {
		p.ahead.Key(key+suffix, true /* needsValue */)
	}
	p.ahead.Key(key, op.returnsValue())
}

func (p *readPlan) addRecord(path recordPath) {
	p.ahead.Key(p.keyLayout.recordKey(path), true /* needsValue */)
}

// addDeleted adds the read of catalogTx.delete.
func (p *readPlan) addDeleted(keys span) {
	p.ahead.Range(keys.from, keys.to, false /* needsValues */, 0 /* limit */)
}

// pathsOfService returns where a service may be stored when an operation looks for it.
func (p *readPlan) pathsOfService(ref idOnNode) (paths []recordPath) {
	if s, ok := p.dir.exactService(recordPath{nodeName: ref.nodeName, id: ref.id}); ok {
		paths = append(paths, s.recordPath)
	}
	if path, ok := p.named[ref]; ok {
		paths = append(paths, path)
	}
	return paths
}

func isDelete(verb string) bool { return strings.HasPrefix(verb, "delete") }

func (o *nodeOperation) planReads(p *readPlan) {
	p.addRecord(recordPath{nodeName: o.name(p.catalogTx)})
	if !isDelete(o.Verb) {
		return
	}
	for _, keys := range p.spansOfNode(o.Node.Node, p.named) {
		p.addDeleted(keys)
	}
}

func (o *serviceOperation) planReads(p *readPlan) {
	p.addRecord(recordPath{nodeName: o.Node})
	named := servicePath(o.Service.Service, o.Node, o.id().id)
	for _, path := range p.pathsOfService(o.id()) {
		p.addRecord(path)
		if isReplaced := o.Verb != "get" && path != named; isReplaced || isDelete(o.Verb) {
			p.addDeleted(p.keyLayout.subtreeSpan(path))
		}
	}
	if named.service != "" {
		p.addRecord(named)
		p.named[o.id()] = named
	}
}

func (o *checkOperation) planReads(p *readPlan) {
	ref := o.id()
	owners := append(p.pathsOfService(idOnNode{ref.nodeName, o.Check.ServiceID}), recordPath{nodeName: ref.nodeName})
	if stored, ok := p.dir.exactCheck(recordPath{nodeName: ref.nodeName, checkID: ref.id}); ok {
		owners = append(owners, stored.recordPath)
	}

	for _, path := range owners {
		path.checkID = ""
		p.addRecord(path)
		path.checkID = ref.id
		p.addRecord(path)
		p.ahead.Key(p.keyLayout.recordKey(path)+aliveSuffix, true /* needsValue */)
	}
}
