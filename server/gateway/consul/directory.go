package consul

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/server/gateway"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// directory is a copy of the catalog that a watch keeps up to date. The Consul agent API needs it, because its requests
// name a check or a service only by ID, whereas the keys of the catalog begin with the service's name. Callers never
// receive its contents: they read the records with their own permissions.
//
// The catalog holds services, health checks, and the Consul nodes on which they run. The watch lags behind
// it, so each caller chooses how far the directory must catch up:
//
//   - currentDirectory waits for the writes through this node, which recordWrite tracks.
//   - freshDirectory reads the current revision and waits for that, so it includes the writes through other nodes.
//   - latestDirectory is freshDirectory if the caller may read the catalog, and otherwise currentDirectory.
//
// A directory whose watch has failed is never resumed. The next caller of directoryFor loads a new one.
type directory struct {
	keyLayout       layout
	progressRequest client.ProgressRequester

	mu       sync.Mutex // guards the following fields
	revision uint64     // last revision applied; 0 during the initial load
	services nodeIndex[directoryService]
	checks   nodeIndex[*directoryCheck]
	nodes    map[string]*catalogNode // registered catalog nodes, by name
	changed  notify.Signal           // notifies of a new revision or err
	err      error                   // why the watch has ended
}

// directoryService is a service in a directory.
type directoryService struct {
	recordPath
	value string     // the record
	addr  netip.Addr // invalid if the service or its catalog node has a host name
}

// directoryCheck is a check in a directory. It is never changed, only replaced.
type directoryCheck struct {
	recordPath
	checkRecord

	recordRevision uint64
	aliveLease     uint64 // lease of the check's alive key; 0 if it has expired
	// resetRevision is the revision of the last registration or recovery, which restarts the DeregisterAfter countdown.
	resetRevision uint64
}

// currentStatus returns the status, which is critical if the lease has expired.
func (l *directoryCheck) currentStatus() probe.Status {
	if l.needsLease() && l.aliveLease == 0 {
		return probe.Critical
	}
	return l.Status
}

// followCatalog keeps the directory up to date until ctx is done or the watch fails.
func (d *directory) followCatalog(ctx context.Context, c *client.Client, consumer *memory.Consumer) {
	charged := directoryMemory{consumer.For(""), make(map[string]int)}
	defer charged.reservation.Release()

	keys := d.keyLayout.catalogSpan()
	err := client.ErrClosed
	updates := c.Watch(ctx, client.From(keys.from), client.To(keys.to),
		client.Initial(), client.WithProgressRequester(&d.progressRequest))
	for u, watchErr := range updates {
		if watchErr != nil {
			err = watchErr
			break
		}
		charged.apply(u.Events)
		d.applyChanges(u)
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.err = err
	d.changed.Notify()
}

func (d *directory) applyChanges(u client.Update) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, e := range u.Events {
		p, alive, ok := d.keyLayout.parseRecordKey(e.KV.Key)
		if !ok {
			continue
		}

		switch {
		case p.checkID != "":
			d.changeCheck(p, alive, e)
		case p.id != "":
			d.changeService(p, e)
		case e.Deleted:
			delete(d.nodes, p.nodeName)
		default:
			node := new(catalogNode)
			_ = json.Unmarshal(e.KV.Value, node) // empty if the record was written without this API and is invalid
			d.nodes[p.nodeName] = node
		}
	}

	d.revision = max(d.revision, u.Revision)
	d.changed.Notify()
}

// changeService applies a change of a service's key. mu is held.
func (d *directory) changeService(p recordPath, e *client.Event) {
	if e.Deleted {
		// Another service may have taken over the ID.
		if old, _ := d.services.get(p.nodeName, p.id); old.recordPath == p {
			d.services.remove(p.nodeName, p.id)
		}
		return
	}

	var s struct{ Address string }
	_ = json.Unmarshal(e.KV.Value, &s) // an invalid record counts as empty
	addr, _ := netip.ParseAddr(cmp.Or(s.Address, p.nodeName))
	d.services.set(p.nodeName, p.id, directoryService{recordPath: p, value: string(e.KV.Value), addr: addr.Unmap()})
}

// changeCheck applies a change to a check's record or alive key. mu is held.
func (d *directory) changeCheck(p recordPath, alive bool, e *client.Event) {
	updated := &directoryCheck{recordPath: p}
	if old, ok := d.checks.get(p.nodeName, p.checkID); ok && old.recordPath == p {
		*updated = *old
	} else if e.Deleted { // the ID belongs to a check of another service now
		return
	}

	switch {
	case alive:
		updated.aliveLease = e.KV.Lease
		if e.Deleted {
			updated.aliveLease = 0
		}
	case e.Deleted:
		d.checks.remove(p.nodeName, p.checkID)
		return
	default:
		old := updated.check
		updated.checkRecord = checkRecord{}
		updated.recordRevision = e.KV.ModRevision
		_ = json.Unmarshal(e.KV.Value, &updated.checkRecord) // an invalid record counts as empty

		// A registration keeps the output or clears it, so a new output comes from a probe or a heartbeat.
		reportsFailure := updated.Status == probe.Critical && updated.Output != "" && updated.Output != old.Output
		if !reportsFailure {
			updated.resetRevision = e.KV.ModRevision
		}
	}
	d.checks.set(p.nodeName, p.checkID, updated)
}

// awaitRevision waits until the directory has all changes up to a revision.
func (d *directory) awaitRevision(ctx context.Context, revision uint64) error {
	for {
		changed := d.changed.Wait()
		d.mu.Lock()
		known := d.revision
		err := d.err
		d.mu.Unlock()

		switch {
		case err != nil:
			return err
		case known != 0 && known >= revision:
			return nil
		case revision != 0:
			d.progressRequest.UpTo(revision)
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (d *directory) hasEnded() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.err != nil
}

// recordsOnNode returns the services and checks on a catalog node, sorted by ID, and the revision of this list.
func (d *directory) recordsOnNode(nodeName string) (services []recordPath, checks []*directoryCheck, revision uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()

	servicesByID := d.services.byNode[nodeName]
	for _, id := range slices.Sorted(maps.Keys(servicesByID)) {
		services = append(services, servicesByID[id].recordPath)
	}
	checksByID := d.checks.byNode[nodeName]
	for _, id := range slices.Sorted(maps.Keys(checksByID)) {
		checks = append(checks, checksByID[id])
	}
	return services, checks, d.revision
}

// directoryCache holds the directory that all requests share.
type directoryCache struct {
	mu                sync.Mutex // guards current and lastWriteRevision
	current           *directory
	goroutines        sync.WaitGroup
	lastWriteRevision uint64 // revision of the last change to the catalog through this node
}

// currentDirectory returns the directory with all changes that were made through this node.
func (c *call) currentDirectory() (*directory, error) {
	return c.directoryFor(c.ctx, c.login, 0 /* revision */)
}

// directoryFor returns the directory once it has caught up with revision and with all writes through this node. If none is
// running, it starts one that reads with the given login, and that later callers share. If that login loses its
// permissions, the next caller starts a new directory.
func (s *Server) directoryFor(ctx context.Context, login gateway.Login, revision uint64) (*directory, error) {
	for {
		s.directories.mu.Lock()
		d := s.directories.current
		lastWrite := s.directories.lastWriteRevision
		started := false
		if d == nil || d.hasEnded() {
			var err error
			d, err = s.newDirectory(login)
			if err != nil {
				s.directories.mu.Unlock()
				return nil, err
			}
			s.directories.current = d
			started = true
		}
		s.directories.mu.Unlock()

		// Retry only if another caller's directory has failed, because it may work with this caller's login.
		err := d.awaitRevision(ctx, max(lastWrite, revision))
		if err == nil || started || ctx.Err() != nil {
			return d, err
		}
	}
}

// newDirectory starts a directory that reads with a login.
func (s *Server) newDirectory(login gateway.Login) (*directory, error) {
	kvc, release, err := s.clients.Acquire(login)
	if err != nil {
		return nil, err
	}

	d := &directory{keyLayout: s.keyLayout, nodes: make(map[string]*catalogNode)}
	s.directories.goroutines.Go(func() {
		defer release(false /* rejected */)
		d.followCatalog(s.stopCtx, kvc, s.catalogMemory)
	})
	return d, nil
}

// freshDirectory returns the directory with all changes before this call, through any node.
func (c *call) freshDirectory() (*directory, error) {
	res, err := c.client.GetWithInfo(c.ctx, c.keyLayout.catalogSpan().from)
	if err != nil {
		return nil, err
	}
	return c.directoryFor(c.ctx, c.login, res.Revision)
}

// latestDirectory is like freshDirectory, but falls back to currentDirectory if the caller may not read the catalog. In
// that case complete is false, because changes made through other nodes may be missing.
func (c *call) latestDirectory() (d *directory, complete bool, err error) {
	d, err = c.freshDirectory()
	if errors.Is(err, client.ErrDenied) {
		d, err = c.currentDirectory()
		return d, false, err
	}
	return d, true, err
}

// recordWrite ensures that later requests to this node observe a catalog change.
func (s *Server) recordWrite(revision uint64) {
	s.directories.mu.Lock()
	defer s.directories.mu.Unlock()
	s.directories.lastWriteRevision = max(s.directories.lastWriteRevision, revision)
}

// exactService returns the service with the catalog node and ID in p.
func (d *directory) exactService(p recordPath) (directoryService, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.services.get(p.nodeName, p.id)
}

// exactCheck returns the check with the catalog node and checkID in p.
func (d *directory) exactCheck(p recordPath) (*directoryCheck, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.checks.get(p.nodeName, p.checkID)
}

// isEmpty reports whether no service and no check is registered.
func (d *directory) isEmpty() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.services.byNode)+len(d.checks.byNode) == 0
}

// nodeSpans returns the keys of a catalog node with its services and checks. The spans also cover later instances of these
// services on the catalog node.
func (d *directory) nodeSpans(nodeName string) (spans []span) {
	services, _, _ := d.recordsOnNode(nodeName)
	seen := make(map[string]bool)
	for _, p := range append(services, recordPath{nodeName: nodeName}) {
		if !seen[p.service] {
			seen[p.service] = true
			spans = append(spans, prefixSpan(d.keyLayout.servicePrefix(p.service)+escapeKeyPart(nodeName)+"/"))
		}
	}
	return spans
}

// namedNodes returns the catalog nodes with services or checks, but only those that have a name instead of an address.
// It reports for each whether the catalog node itself is registered at the revision.
func (d *directory) namedNodes() (registered map[string]bool, revision uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()

	registered = make(map[string]bool)
	add := func(name string) {
		if _, err := netip.ParseAddr(name); err != nil {
			registered[name] = d.nodes[name] != nil
		}
	}

	for name := range d.services.byNode {
		add(name)
	}
	for name := range d.checks.byNode {
		add(name)
	}
	return registered, d.revision
}

// addressesByNode returns the addresses of all catalog nodes by name. A node that was not registered itself has its
// address as its name.
func (d *directory) addressesByNode() map[string]string {
	d.mu.Lock()
	defer d.mu.Unlock()

	addrs := make(map[string]string)
	for name := range d.services.byNode {
		addrs[name] = name
	}
	for name := range d.checks.byNode {
		addrs[name] = name
	}
	for name, node := range d.nodes {
		addrs[name] = node.Address
	}
	return addrs
}

// serviceAt returns the alphabetically first service name at an address, or "" if there is none.
func (d *directory) serviceAt(addr netip.Addr) (name string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, services := range d.services.byNode {
		for _, s := range services {
			sortsFirst := name == "" || s.service < name
			if s.addr == addr && sortsFirst {
				name = s.service
			}
		}
	}
	return name
}

// hasNode reports whether a catalog node itself was registered, and not only its services or checks.
func (d *directory) hasNode(name string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, ok := d.nodes[name]
	return ok
}

// nodeWithID returns the name of the registered catalog node with an ID, or "" if there is none.
func (d *directory) nodeWithID(id string) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	for name, node := range d.nodes {
		if node.ID == id && id != "" {
			return name
		}
	}
	return ""
}

// runnableChecks returns the checks for which the checkRunner has work.
func (d *directory) runnableChecks() (runnable []*directoryCheck) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, checks := range d.checks.byNode {
		for _, chk := range checks {
			if chk.needsCheckRunner() {
				runnable = append(runnable, chk)
			}
		}
	}
	return runnable
}

// nodeIndex finds values by catalog node and ID. IDs are unique on a catalog node only. The zero value is ready for use.
type nodeIndex[T any] struct {
	byNode map[string]map[string]T // catalog node -> ID -> value
}

func (s *nodeIndex[T]) set(nodeName, id string, value T) {
	if s.byNode == nil {
		s.byNode = make(map[string]map[string]T)
	}
	if s.byNode[nodeName] == nil {
		s.byNode[nodeName] = make(map[string]T)
	}
	s.byNode[nodeName][id] = value
}

func (s *nodeIndex[T]) remove(nodeName, id string) {
	delete(s.byNode[nodeName], id)
	if len(s.byNode[nodeName]) == 0 {
		delete(s.byNode, nodeName)
	}
}

func (s *nodeIndex[T]) get(nodeName, id string) (value T, ok bool) {
	value, ok = s.byNode[nodeName][id]
	return value, ok
}
