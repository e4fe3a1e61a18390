package consul

import (
	"errors"
	"net/netip"

	"github.com/kvd-io/kvd/client"
)

// catalogTx changes the catalog in a transaction. It finds the keys of objects with the directory, and then reads them
// in the transaction. So if others change them meanwhile, the transaction is retried.
type catalogTx struct {
	*call
	tx       rangeTxn
	dir      *directory                 // see loadDirectory
	nodes    map[string]bool            // machines that this transaction has registered (true) or deleted (false)
	services map[idOnMachine]recordPath // written by this transaction
	checks   map[idOnMachine]recordPath // written by this transaction
}

func (c *call) catalogIn(tx rangeTxn) *catalogTx {
	return &catalogTx{call: c, tx: tx, nodes: make(map[string]bool), services: make(map[idOnMachine]recordPath), checks: make(map[idOnMachine]recordPath)}
}

// loadDirectory sets dir. Transactions without operations on the catalog do not need it.
func (t *catalogTx) loadDirectory() (err error) {
	if t.dir == nil {
		t.dir, err = t.freshDirectory()
	}
	return err
}

// hasNode reports whether services can be registered on a machine. A machine from which applications send requests needs
// no registration: its name is its address, or the ID of its node.
func (t *catalogTx) hasNode(name string) bool {
	if exists, known := t.nodes[name]; known {
		return exists
	}
	_, err := netip.ParseAddr(name)
	return err == nil || t.isNode(name) || t.dir.hasNode(name)
}

// readService reads a service, and returns its path. The service is nil if it does not exist. If the request has the
// service's name, readService also reads the key for that name, so that the transaction conflicts with a creation that the
// directory lacks.
func (t *catalogTx) readService(ref idOnMachine, name string) (*instance, recordPath, error) {
	p, ok := t.services[ref]
	if !ok {
		s, _ := t.dir.exactService(recordPath{machine: ref.machine, id: ref.id})
		p = s.recordPath
	}
	s, p, err := t.readServiceAt(p)
	if s != nil || err != nil || name == "" {
		return s, p, err
	}
	return t.readServiceAt(servicePath(name, ref.machine, ref.id))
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

// readCheck is like readService, for a check. serviceID is the one in the request.
func (t *catalogTx) readCheck(ref idOnMachine, serviceID string) (*checkRecord, recordPath, error) {
	p, written := t.checks[ref]
	if l, ok := t.dir.exactCheck(recordPath{machine: ref.machine, checkID: ref.id}); ok && !written {
		p = l.recordPath
	}
	r, p, err := t.readCheckAt(p)
	if r != nil || err != nil {
		return r, p, err
	}

	// Read the key at which the request would create the check.
	p = recordPath{machine: ref.machine}
	if serviceID != "" {
		var s *instance
		s, p, err = t.readService(idOnMachine{ref.machine, serviceID}, "")
		if s == nil {
			return nil, p, err
		}
	}
	p.checkID = ref.id
	return t.readCheckAt(p)
}

func (t *catalogTx) readCheckAt(p recordPath) (*checkRecord, recordPath, error) {
	if p.checkID == "" {
		return nil, p, nil
	}

	owner := p
	owner.checkID = ""
	cat, err := t.readCatalog(t.keyLayout.recordKey(owner), t.keyLayout.recordKey(p), t.keyLayout.recordKey(p)+aliveSuffix)
	if err != nil {
		return nil, p, err
	}

	checks := cat.checks[p.machine]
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

// put writes a record, unless the record is already the same: many applications repeat their registration.
func (t *catalogTx) put(p recordPath, v any) error {
	key, value := t.keyLayout.recordKey(p), encodeJSON(v)
	old, err := t.tx.Get(key)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	if full := t.checkCatalogSpace(); full != nil && err != nil {
		return full
	}
	if err == nil && string(old.Value) == string(value) {
		if allowed, err := t.mayWrite(key); allowed || err != nil {
			return err
		}
	}
	return t.tx.Put(key, value)
}

func (t *catalogTx) delete(keys span) error {
	kvs, err := readRangeIn(t.tx, keys)
	for _, kv := range kvs {
		if err == nil {
			err = t.tx.Delete(kv.Key)
		}
	}
	return err
}
