package consul

import (
	"cmp"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// aliasTarget identifies the service whose status an alias check mirrors, or the catalog node itself if ID is empty.
// Machine is the name of the catalog node. The field names are stored as JSON keys.
type aliasTarget struct{ Machine, ID string }

// statusFrom returns the status of an alias check, and a text that explains it.
func (a aliasTarget) statusFrom(health map[aliasTarget]probe.Status) (status probe.Status, output string) {
	nodeStatus := cmp.Or(health[aliasTarget{Machine: a.Machine}], probe.Passing)
	status = worseStatus(probe.Passing, nodeStatus)
	if a.ID == "" {
		return status, fmt.Sprintf("node %s is %s", a.Machine, status)
	}

	serviceStatus, ok := health[a]
	if !ok {
		return probe.Critical, fmt.Sprintf("service %s is not registered on %s", a.ID, a.Machine)
	}
	status = worseStatus(status, serviceStatus)
	return status, fmt.Sprintf("service %s on %s is %s", a.ID, a.Machine, status)
}

// updateAlias saves the new status of an alias check.
func (k *checkRunner) updateAlias(chk *directoryCheck, state *checkState, status probe.Status, output string) {
	k.mu.Lock()
	state.dueTime = time.Now().Add(minInterval)
	k.mu.Unlock()
	if login, ok := k.authorize(chk, state); ok {
		k.saveStatus(login, chk, status, output)
	}
}

// worstStatuses returns the worst status among the checks of each service, and of each catalog node.
func (d *directory) worstStatuses() map[aliasTarget]probe.Status {
	d.mu.Lock()
	defer d.mu.Unlock()

	statuses := make(map[aliasTarget]probe.Status)
	for nodeName, services := range d.services.byNode {
		for id := range services {
			statuses[aliasTarget{nodeName, id}] = probe.Passing
		}
	}

	for nodeName, checks := range d.checks.byNode {
		for _, chk := range checks {
			// Skip node-level aliases. One that mirrors a service on the same catalog node would depend on itself.
			if chk.id == "" && chk.Alias != nil {
				continue
			}
			target := aliasTarget{nodeName, chk.id}
			statuses[target] = worseStatus(statuses[target], chk.currentStatus())
		}
	}
	return statuses
}
