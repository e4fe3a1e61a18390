package consul

import (
	"slices"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/internal/memory"
	"github.com/kvd-io/kvd/server/gateway/consul/filter"
	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// healthEntry is an instance in the response of /v1/health/service.
type healthEntry struct {
	Node    *catalogNode
	Service *healthService
	Checks  []*check
}

// healthService is a service with its mesh fields, which Consul always sends here.
type healthService struct {
	service

	Proxy   meshProxy
	Connect meshConnect
}

// showHealth handles /v1/health/service/NAME.
func (c *call) showHealth() (any, error) {
	matches, err := parseFilter[healthEntry](c)
	if err != nil {
		return nil, err
	}
	onlyPassing, err := c.boolParam("passing")
	if err != nil {
		return nil, badRequest("Invalid value for ?passing")
	}

	return c.respondForService(func(cat *catalog) any {
		entries := []*healthEntry{}
		for _, s := range cat.services {
			e := &healthEntry{
				Node:    c.catalogNode(cat, s.path.nodeName),
				Service: &healthService{service: *s.service},
				Checks:  c.serviceChecks(cat, s),
			}
			if onlyPassing && worstStatus(e.Checks) != probe.Passing {
				continue
			}
			if c.matchesService(s.service, e.Node) && matches(e) {
				entries = append(entries, e)
			}
		}
		return entries
	})
}

// worstStatus returns the worst status of checks.
func worstStatus(checks []*check) probe.Status {
	worst := probe.Passing
	for _, k := range checks {
		worst = worseStatus(worst, k.Status)
	}
	return worst
}

// worseStatus returns the worse of two statuses. An empty a is ignored, and an unknown b counts as critical.
func worseStatus(a, b probe.Status) probe.Status {
	switch {
	case a == probe.Critical || !isValidStatus(b):
		return probe.Critical
	case b == probe.Passing && a != "":
		return a
	}
	return b
}

// listChecks handles /v1/health/checks/NAME: the checks of a service, without its catalog nodes' checks.
func (c *call) listChecks() (any, error) {
	matches, err := parseFilter[check](c)
	if err != nil {
		return nil, err
	}
	return c.respondForService(func(cat *catalog) any {
		return c.checksIn(cat, func(k *check) bool { return k.ServiceID != "" && matches(k) })
	})
}

// listState handles /v1/health/state/STATE.
func (c *call) listState() (any, error) {
	state := probe.Status(c.pathSuffix)
	if state == "" {
		return nil, badRequest("Missing check state")
	}
	matches, err := parseFilter[check](c)
	if err != nil {
		return nil, err
	}

	return c.respondFromCatalog(func(cat *catalog) any {
		return c.checksIn(cat, func(k *check) bool {
			inState := state == "any" || k.Status == state
			return inState && matches(k)
		})
	})
}

// listNodeChecks handles /v1/health/node/NAME.
func (c *call) listNodeChecks() (any, error) {
	if c.pathSuffix == "" {
		return nil, badRequest("Missing node name")
	}
	matches, err := parseFilter[check](c)
	if err != nil {
		return nil, err
	}

	cat, err := c.readCatalogNode(c.pathSuffix)
	if err != nil {
		return nil, err
	}
	if len(cat.services)+len(cat.nodes)+len(cat.checks) == 0 {
		return []*check{}, nil
	}
	return c.checksIn(cat, matches), nil
}

// checksIn returns the matching checks, sorted by catalog node.
func (c *call) checksIn(cat *catalog, matches func(*check) bool) []*check {
	matching := []*check{}
	add := func(checks []*check) {
		for _, k := range checks {
			if matches(k) && c.matchesNodeMeta(c.catalogNode(cat, k.Node)) {
				matching = append(matching, k)
			}
		}
	}

	seen := map[string]bool{}
	for name := range cat.checks {
		seen[name] = true
		add(c.nodeLevelChecks(cat, name))
	}
	for _, s := range cat.services {
		if name := s.path.nodeName; !seen[name] {
			seen[name] = true
			add(c.nodeLevelChecks(cat, name))
		}
		for _, r := range s.checks {
			add([]*check{&r.check})
		}
	}

	slices.SortStableFunc(matching, func(a, b *check) int { return strings.Compare(a.Node, b.Node) })
	return matching
}

// parseFilter returns the condition in ?filter=. Without one, all entries match.
func parseFilter[T any](c *call) (func(*T) bool, error) {
	text := c.params.Get("filter")
	if text == "" {
		return func(*T) bool { return true }, nil
	}

	f, err := filter.Parse[T](text)
	if err != nil {
		return nil, badRequest("Failed to create boolean expression evaluator: %v", err)
	}
	chargedBytes := max(f.Bytes()-memory.FreeBytes, 0)
	if !c.filterMemory.TryResize(chargedBytes) {
		return nil, memory.ErrOverloaded
	}
	return f.Match, nil
}

// boolParam parses a boolean query parameter. A bare "?passing" means "?passing=true".
func (c *call) boolParam(name string) (bool, error) {
	if !c.params.Has(name) {
		return false, nil
	}
	text := c.params.Get(name)
	if text == "" {
		return true, nil
	}
	v, err := strconv.ParseBool(text)
	if err != nil {
		return false, badRequest("Invalid value for %s: %q", name, text)
	}
	return v, nil
}
