package consul

import (
	"errors"
	"net/netip"

	"github.com/kvd-io/kvd/client"
)

// catalogTx changes the catalog in a transaction. It looks up the keys of objects in the directory, and then reads them in
// the transaction, so a concurrent change causes a retry.
//
// A request identifies a service by its catalog node and ID, but the key also contains the service's name.
// readService finds the key as follows, and readCheck does the same for a check:
//
//  1. If this transaction has written the service, it uses that key.
//  2. Otherwise it uses the key in the directory, this node's cache of the catalog.
//  3. If that finds nothing, it reads the key that the request would create. Two transactions that create the same
//     service then conflict, although the directory had it for neither.
type catalogTx struct {
	*call
	tx       *client.Tx
	dir      *directory              // see loadDirectory
	nodes    map[string]bool         // catalog nodes that this transaction has registered (true) or deleted (false)
	services map[idOnNode]recordPath // written by this transaction
	checks   map[idOnNode]recordPath // written by this transaction
}

func (c *call) catalogIn(tx *client.Tx) *catalogTx {
	return &catalogTx{
		call:     c,
		tx:       tx,
		nodes:    make(map[string]bool),
		services: make(map[idOnNode]recordPath),
		checks:   make(map[idOnNode]recordPath),
	}
}

// loadDirectory sets dir. Transactions without operations on the catalog do not need it.
func (t *catalogTx) loadDirectory() (err error) {
	if t.dir == nil {
		t.dir, err = t.freshDirectory()
	}
	return err
}

// hasNode reports whether services can be registered on a catalog node. A node from which applications send requests needs
// no registration: its name is its address, or the ID of its node.
func (t *catalogTx) hasNode(name string) (bool, error) {
	if exists, known := t.nodes[name]; known {
		return exists, nil
	}
	if _, err := netip.ParseAddr(name); err == nil || t.isNode(name) {
		return true, nil
	}

	// Read the record, not the directory, so that the transaction conflicts with a deregistration.
	_, err := t.tx.Get(t.keyLayout.recordKey(recordPath{nodeName: name}))
	if errors.Is(err, client.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// requireNode returns an error unless services can be registered on a catalog node.
func (t *catalogTx) requireNode(name string) error {
	exists, err := t.hasNode(name)
	if err == nil && !exists {
		return serverError("Missing node registration")
	}
	return err
}

// readService returns a service and its path. The service is nil if it does not exist. If name is set, readService also
// reads the key for that name, so that the transaction conflicts with a registration that the directory has not seen yet.
func (t *catalogTx) readService(ref idOnNode, name string) (*instance, recordPath, error) {
	p, ok := t.services[ref]
	if !ok {
		s, _ := t.dir.exactService(recordPath{nodeName: ref.nodeName, id: ref.id})
		p = s.recordPath
	}
	s, p, err := t.readServiceAt(p)
	if s != nil || err != nil || name == "" {
		return s, p, err
	}
	return t.readServiceAt(servicePath(name, ref.nodeName, ref.id))
}

func (t *catalogTx) readServiceAt(p recordPath) (*instance, recordPath, error) {
	if p.id == "" {
		return nil, p, nil
	}
	cat, err := t.readCatalog(t.keyLayout.recordKey(p))
	if err != nil || len(cat.services) == 0 {
		return nil, p, err
	}
	return cat.services[0], p, nil
}

// readCheck is like readService, for a check. serviceID comes from the request.
func (t *catalogTx) readCheck(ref idOnNode, serviceID string) (*checkRecord, recordPath, error) {
	path, written := t.checks[ref]
	if stored, ok := t.dir.exactCheck(recordPath{nodeName: ref.nodeName, checkID: ref.id}); ok && !written {
		path = stored.recordPath
	}
	record, path, err := t.readCheckAt(path)
	if record != nil || err != nil {
		return record, path, err
	}

	// Read the key at which the request would create the check.
	path = recordPath{nodeName: ref.nodeName}
	if serviceID != "" {
		var s *instance
		s, path, err = t.readService(idOnNode{ref.nodeName, serviceID}, "" /* name */)
		if s == nil {
			return nil, path, err
		}
	}
	path.checkID = ref.id
	return t.readCheckAt(path)
}

func (t *catalogTx) readCheckAt(p recordPath) (*checkRecord, recordPath, error) {
	if p.checkID == "" {
		return nil, p, nil
	}

	owner := p
	owner.checkID = ""
	key := t.keyLayout.recordKey(p)
	cat, err := t.readCatalog(t.keyLayout.recordKey(owner), key, key+aliveSuffix)
	if err != nil {
		return nil, p, err
	}

	checks := cat.checks[p.nodeName]
	if p.id != "" && len(cat.services) > 0 {
		checks = cat.services[0].checks
	}
	if len(checks) == 0 {
		return nil, p, nil
	}
	return checks[0], p, nil
}

// readCatalog reads records. Their keys must be sorted.
func (t *catalogTx) readCatalog(keys ...string) (*catalog, error) {
	var kvs []client.KeyValue
	for _, key := range keys {
		kv, err := t.tx.Get(key)
		if err == nil {
			kvs = append(kvs, kv)
		} else if !errors.Is(err, client.ErrNotFound) {
			return nil, err
		}
	}
	return t.keyLayout.decodeCatalog(kvs), nil
}

// put writes a record unless it is unchanged, because many applications re-register periodically.
func (t *catalogTx) put(p recordPath, v any) error {
	key := t.keyLayout.recordKey(p)
	value := encodeJSON(v)
	old, err := t.tx.Get(key)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	exists := err == nil

	if err := t.checkCatalogSpace(); err != nil && !exists {
		return err
	}
	if exists && string(old.Value) == string(value) {
		// Skip the write only for a caller who is allowed to make it.
		if allowed, err := t.mayWrite(key); allowed || err != nil {
			return err
		}
	}
	return t.tx.Put(key, value, client.AllowReserved())
}

func (t *catalogTx) delete(keys span) error {
	for kv, err := range t.tx.Range(client.From(keys.from), client.To(keys.to), client.KeysOnly()) {
		if err != nil {
			return err
		}
		if err := t.tx.Delete(kv.Key); err != nil {
			return err
		}
	}
	return nil
}
